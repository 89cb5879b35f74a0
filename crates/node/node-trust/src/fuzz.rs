//! Fuzz targets for the file of data keys. Each panics if its invariant is violated.

use crate::secrets::data_keys::check_round_trip;

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[("data_keys", check_round_trip)];

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
