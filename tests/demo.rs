//! Runs `skein demo --smoke`.

use crate::harness::skein;

#[test]
fn the_smoke_test_passes() {
    let result = skein(&["demo", "--smoke"]).ok();
    assert!(
        result
            .stderr
            .contains("writes resume after the leader is killed"),
        "{}",
        result.stderr
    );
    assert!(
        result.stderr.contains("smoke test passed"),
        "{}",
        result.stderr
    );
}
