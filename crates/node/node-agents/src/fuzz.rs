//! Fuzz targets for the feed and the relay. Each panics if its invariant is violated.

use crate::cells::wire::check_update_round_trip;
use crate::wire::check_record_round_trip;

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("feed_record", check_record_round_trip),
    ("relay_update", check_update_round_trip),
];

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
