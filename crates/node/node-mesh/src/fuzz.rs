//! Fuzz targets for the reports of other nodes. Each panics if its invariant is violated.

use crate::reports::wire::check_report;

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[("report", check_report)];

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
