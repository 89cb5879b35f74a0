//! From gossip and reports to the nodes that the state machine judges.

use mesh_report::report::{Counters, Traffic};

use super::*;
use crate::base::state::hold::{Failure, Hold, Quarantine};
use crate::config::staging::testing::{in_first_stage, name, preparing};

fn live(node: &str, generation: u64) -> Gossiped {
    Gossiped {
        node: Node {
            name: name(node),
            labels: BTreeMap::new(),
            is_leader: false,
            is_excused: false,
            report: None,
        },
        generation,
        status: v1::NodeStatus {
            state: v1::ConfigState::Synced.into(),
            ..Default::default()
        },
    }
}

/// Observes `n1` with a report of its revision and its count of requests, or outside the sample.
fn observe(observer: &mut Observer, reported: Option<(u64, u64)>) -> rollout::Report {
    let report = |(revision, requests)| Report {
        config_revision: ConfigRevision(revision),
        counters: Counters {
            total: Traffic {
                requests,
                ..Traffic::default()
            },
            ..Counters::default()
        },
        ..Report::default()
    };
    let sample = Sample {
        nodes: vec![live("n1", 1)],
        requested: BTreeSet::new(),
        reports: BTreeMap::from_iter(reported.map(|it| (name("n1"), report(it)))),
    };
    let mut nodes = observer.observe(sample, &preparing(7), CachedConfig::default());
    nodes.remove(0).report.unwrap()
}

#[test]
fn traffic_outside_the_sample_is_not_attributed_to_a_version() {
    let mut observer = Observer::default();
    let steps = [
        Some((6, 100)),
        Some((6, 110)),
        None,
        Some((7, 500)),
        Some((7, 505)),
    ];
    let observed = steps.map(|it| observe(&mut observer, it));
    assert_eq!(
        observed.each_ref().map(|it| it.traffic.total.requests),
        [100, 110, 110, 110, 115]
    );
    assert_eq!(
        observed.map(|it| it.has_applied),
        [false, false, false, true, true]
    );
}

#[test]
fn a_large_mesh_is_sampled_with_its_staged_and_restarted_nodes() {
    let rollout = in_first_stage(preparing(7));
    let mesh = |last_generation| {
        let others = (0..200).map(|index| live(&format!("a{index:03}"), 1));
        Vec::from_iter(others.chain([live("n1", 1), live("z", last_generation)]))
    };
    let mut observer = Observer::default();
    let requested = observer.choose(&mesh(1), &rollout);
    assert_eq!(requested.len(), 1 + WAITING_SAMPLE_MAX);
    assert!(requested.contains(&name("n1")) && !requested.contains(&name("z")));

    let sample = Sample {
        nodes: mesh(1),
        requested: requested.clone(),
        reports: BTreeMap::new(),
    };
    for node in observer.observe(sample, &rollout, CachedConfig::default()) {
        assert_eq!(node.report.is_none(), requested.contains(&node.name));
    }
    assert!(observer.choose(&mesh(2), &rollout).contains(&name("z")));
}

#[test]
fn only_a_quarantine_of_the_staged_version_counts_against_it() {
    let quarantine = |revision| {
        Hold::Quarantined(Quarantine {
            revision: ConfigRevision(revision),
            failure: Failure::WorkerPanicked,
            retries: 0,
        })
    };
    let counts = |hold: Hold| is_caused_by(&hold.refusal(ConfigRevision(6)).fault, 7);
    assert!(counts(quarantine(7)) && !counts(quarantine(6)));
    assert!(
        ![6, 7]
            .into_iter()
            .any(|it| counts(Hold::Pinned(ConfigRevision(it))))
    );
}
