//! What the doctor reports after an outage has been repaired.

use super::examine;
use super::problem_tests::{flow, with_failing_probe, worst_outcome};
use crate::view::Outcome;

#[test]
fn a_cluster_that_serves_again_keeps_its_problem_but_does_not_fail_the_doctor() {
    let outcome = |newest, healthy| {
        let flows = [flow("api", &[newest, (11, 10), (16, 0)])];
        let mut facts = with_failing_probe(&flows, healthy);
        let key = ("no-healthy-endpoint".to_owned(), "Cluster/api".to_owned());
        facts.began.insert(key.clone(), 0);
        assert_eq!(examine(&facts).problems[0].key(), key);
        worst_outcome(&facts)
    };
    assert_eq!(outcome((4, 0), 1), Some(Outcome::Warning));
    assert_eq!(outcome((4, 4), 1), Some(Outcome::Failure));
    assert_eq!(outcome((4, 0), 0), Some(Outcome::Failure));
}
