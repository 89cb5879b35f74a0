//! From gossip and reports to the nodes that the state machine judges.

use mesh_report::report::{self, Counters};
use node_base::state::hold::{Failure, Hold, Quarantine};
use node_config::staging::testing::{in_first_stage, name, preparing};

use super::*;
use crate::status::board;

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

fn counters(span_ms: u64) -> Counters {
    Counters {
        span_ms,
        ..Counters::default()
    }
}

/// Observes `n1`, the first node of version 7, with a report or outside the sample.
fn observe(observer: &mut Observer, report: Option<Report>) -> rollout::Report {
    let sample = Sample {
        instances: BTreeMap::new(),
        nodes: vec![live("n1", 1)],
        requested: BTreeSet::new(),
        reports: BTreeMap::from_iter(report.map(|it| (name("n1"), it))),
    };
    let mut nodes = observer.observe(
        sample,
        &in_first_stage(preparing(7)),
        CachedConfig::default(),
    );
    nodes.remove(0).report.unwrap()
}

#[test]
fn traffic_outside_the_sample_or_across_versions_is_not_attributed() {
    let mut observer = Observer::default();
    let report = |(revision, uptime_ms)| Report {
        config_revision: ConfigRevision(revision),
        counters: counters(uptime_ms),
        ..Report::default()
    };
    let steps = [
        Some((6, 100)),
        Some((6, 110)),
        None,
        Some((6, 400)),
        Some((7, 500)),
        Some((7, 505)),
    ];
    let spans = steps.map(|it| Some(observe(&mut observer, it.map(report)).traffic?.span_ms));
    assert_eq!(spans, [None, Some(10), None, None, None, Some(5)]);
}

#[test]
fn the_baseline_leaves_out_a_reverted_version_and_the_staged_one() {
    let mut reverted = in_first_stage(preparing(5));
    (reverted.state, reverted.reverted_in) = (rollout::State::Reverted, Some(6));
    let revisions = [(4, 4), (4, 5), (5, 5), (5, 6), (6, 6), (6, 7), (7, 7)];
    let history = revisions.map(|(first, last)| report::Interval {
        first_revision: ConfigRevision(first),
        last_revision: ConfigRevision(last),
        counters: counters(first * 10 + last),
    });
    let report = Report {
        history: history.into(),
        ..Report::default()
    };
    let observed = observe(&mut Observer::new([reverted].into_iter()), Some(report));
    assert_eq!(
        Vec::from_iter(observed.history.iter().map(|it| it.span_ms)),
        [44, 66]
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
        instances: BTreeMap::new(),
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
    let counts = |hold: Hold| {
        let mut refusal = board::refusal(&hold.refusal(ConfigRevision(6)));
        refusal.fault = "9 failures, in other words".to_owned();
        is_caused_by(&refusal, 7)
    };
    assert!(counts(quarantine(7)) && !counts(quarantine(6)));
    assert!(
        ![6, 7]
            .into_iter()
            .any(|it| counts(Hold::Pinned(ConfigRevision(it))))
    );
}

/// 0.6 takes the first number of a hold for the failed version, unless the text starts with `pinned`.
#[test]
fn the_sentences_of_holds_stay_those_of_0_6() {
    let seven = ConfigRevision(7);
    let quarantine = Hold::Quarantined(Quarantine {
        revision: seven,
        failure: Failure::WorkerHung,
        retries: 2,
    });
    for (refused, text) in [
        (
            Hold::Pinned(seven).refusal(seven),
            "pinned to version 7; run `skein config unpin` on this node to follow the mesh again",
        ),
        (
            Hold::Pinned(seven).refusal(ConfigRevision(6)),
            "pinned to version 7, which is not on disk; run `skein config unpin` on this node, or \
             pin another version",
        ),
        (
            quarantine.refusal(ConfigRevision(6)),
            "version 7 is quarantined after repeated failures (a worker hung); roll it back or \
             apply a fix, or retry it with `skein config unpin` on this node",
        ),
        (
            hold::worker_crash(seven),
            "a worker crashed at version 7; see this node's log",
        ),
    ] {
        assert_eq!(refused.fault, text);
        let from_text = ConfigReason::decode("", 0, text);
        assert_eq!(from_text.code(), refused.reason);
        assert_eq!(from_text.failed_version(), refused.failed_version);
    }
}
