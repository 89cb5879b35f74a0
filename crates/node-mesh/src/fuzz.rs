//! Fuzz targets for the reports of other nodes. Each panics if its invariant is violated.

use crate::reports::wire::check_report;

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[("report", check_report)];

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn replays_the_fuzz_corpus() {
    replay::replay(TARGETS);
}
