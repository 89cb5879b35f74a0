//! Runs `skein demo --smoke`. Its rate limit and roll-out depend on the pace of its traffic.

use crate::harness::{run_alone, skein};

#[test]
fn the_smoke_test_passes() {
    run_alone();
    let result = skein(&["demo", "--smoke"]).ok();
    for step in [
        "a mesh-wide rate limit of 5 admits",
        "writes resume after the leader is killed",
        "a route to a dead cluster harms one node, and is reverted",
        "the dashboard shows the roll-out",
        "smoke test passed",
    ] {
        assert!(result.stderr.contains(step), "{}", result.stderr);
    }
}

#[test]
fn the_smoke_test_of_the_shop_passes() {
    run_alone();
    let result = skein(&["demo", "--services", "--smoke"]).ok();
    for step in [
        "each service knows its caller",
        "payments accepts cart and denies web",
        "the canary gets",
        "new settings reach catalog's instances without a failed call",
        "settings that crash catalog are reverted",
        "an instance stops without a failed call",
        "smoke test passed",
    ] {
        assert!(result.stderr.contains(step), "{}", result.stderr);
    }
}
