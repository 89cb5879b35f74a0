//! The demo's own story, which checks itself.

use crate::harness::skein;

#[test]
fn the_story_goes_as_it_should() {
    let result = skein(&["demo", "--smoke"]).ok();
    assert!(
        result
            .stderr
            .contains("first write after the leader's death"),
        "{}",
        result.stderr
    );
    assert!(
        result.stderr.contains("the story went as it should"),
        "{}",
        result.stderr
    );
}
