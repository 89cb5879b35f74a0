//! What the doctor reports after an outage has been repaired.

use super::examine;
use super::problem_tests::{flow, with_failing_probe, worst_outcome};
use crate::view::{Outcome, ResourceChange, VersionSummary};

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
    assert_eq!(outcome((1000, 999), 1), Some(Outcome::Failure));
    assert_eq!(outcome((4, 0), 0), Some(Outcome::Failure));
}

#[test]
fn neither_a_rollback_nor_a_version_that_it_has_undone_is_blamed() {
    // Version N is committed at second N, and `restored` belongs to version 5.
    let blamed = |since_ms: u64, restored: Option<u64>| {
        let mut facts = with_failing_probe(&[], 1);
        let key = ("endpoints-down".to_owned(), "Cluster/api".to_owned());
        facts.began.insert(key, since_ms);
        for (version, restored) in [(5, restored), (4, None), (3, None)] {
            facts.changes.push(VersionSummary {
                version,
                time_ms: version * 1_000,
                restored,
                changes: vec![ResourceChange {
                    resource: "Cluster/default/api".to_owned(),
                    ..ResourceChange::default()
                }],
                ..VersionSummary::default()
            });
        }
        let problem = examine(&facts).problems.remove(0);
        problem.change.map(|it| it.version)
    };
    assert_eq!(blamed(4_500, None), Some(4));
    assert_eq!(blamed(4_500, Some(3)), None, "it was rolled back");
    assert_eq!(blamed(3_500, Some(3)), Some(3), "the rollback kept it");
    assert_eq!(blamed(62_000, None), Some(5));
    assert_eq!(blamed(62_000, Some(3)), None, "it is a rollback");
}
