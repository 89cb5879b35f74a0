//! Runs `skein demo --services --smoke`, whose roll-out depends on the pace of its traffic.
//!
//! `packaging/check` runs the demo without `--services`, from the installed package.

mod terminal;

use crate::harness::{run_alone, skein};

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
