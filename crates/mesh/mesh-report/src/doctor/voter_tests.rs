//! The failure tolerance, the problems and `--can-stop` agree on which voters work.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::tests::healthy;
use super::*;
use crate::report::{Crashes, Dial, DialTarget, Disk, Port};
use crate::view::Outcome;
use crate::voter::VoterState;

fn with_voters(voters: usize) -> Facts {
    let facts = healthy();
    let node = |number| NodeFacts {
        name: format!("n{number}"),
        ..facts.nodes[0].clone()
    };
    Facts {
        voters,
        nodes: (1..=voters).map(node).collect(),
        ..healthy()
    }
}

fn add_disk(node: &mut NodeFacts, holds_data: Option<bool>, free_mib: u64) {
    node.checkup.get_or_insert_default().disks.push(Disk {
        holds_data,
        free_bytes: free_mib << 20,
        total_bytes: 100 << 30,
        needed_bytes: 64 << 20,
        ..Disk::default()
    });
}

fn fail_dial(facts: &mut Facts, from: usize, to: usize) {
    let (port, node) = (Port::Peer, facts.nodes[to].name.clone());
    let checkup = facts.nodes[from].checkup.get_or_insert_default();
    checkup.dials.push(Dial {
        target: DialTarget { port, node },
        address: String::new(),
        error: Some("timed out".to_owned()),
        is_refused: false,
        is_unserved: false,
        round_trip_ms: None,
    });
}

fn can_stop(facts: &Facts, name: &str) -> bool {
    let findings = examine_stop(facts, &[], name);
    findings.iter().all(|it| it.outcome == Outcome::Ok)
}

fn states(facts: &Facts) -> Vec<VoterState> {
    let states = facts.voter_states().into_iter();
    states.map(|(_, state)| state).collect()
}

fn codes(facts: &Facts) -> Vec<String> {
    let problems = examine(facts).problems.into_iter();
    problems.map(|it| it.code).collect()
}

#[test]
fn a_full_data_directory_fails_its_voter_under_one_code() {
    let mut facts = healthy();
    add_disk(&mut facts.nodes[1], Some(true), 63);
    assert_eq!(states(&facts)[1], VoterState::DiskFull);
    assert_eq!(codes(&facts), ["quorum-at-risk", "disk-full"]);
    assert!(!can_stop(&facts, "n3") && can_stop(&facts, "n2"));
}

#[test]
fn a_missed_report_refuses_a_stop_but_is_not_a_failure() {
    let mut facts = healthy();
    facts.nodes[1].missing = Some("timed out".to_owned());
    assert_eq!(codes(&facts), ["node-unexamined"]);
    let findings = examine(&facts).findings;
    assert!(findings.iter().all(|it| it.outcome != Outcome::Failure));
    assert!(!can_stop(&facts, "n3"));

    // It does not hide what was known before.
    (facts.nodes[1].checkup, facts.nodes[1].voter.is_disk_full) = (None, true);
    assert_eq!(states(&facts)[1], VoterState::DiskFull);
    assert!(codes(&facts).iter().any(|it| it == "quorum-at-risk"));
}

#[test]
fn a_low_disk_and_a_full_one_without_the_data_fail_no_voter() {
    let mut facts = healthy();
    add_disk(&mut facts.nodes[1], Some(true), 64);
    add_disk(&mut facts.nodes[1], Some(false), 0);
    add_disk(&mut facts.nodes[2], Some(false), 0);
    assert_eq!(facts.failure_tolerance(), 1);
    assert!(can_stop(&facts, "n1"));
}

#[test]
fn the_first_disk_of_an_older_node_holds_its_data() {
    for (free_mib, tolerance) in [([0, 5_000], 0), ([5_000, 0], 1)] {
        let mut facts = healthy();
        for free in free_mib {
            add_disk(&mut facts.nodes[1], None, free);
        }
        assert_eq!(facts.failure_tolerance(), tolerance);
    }
}

#[test]
fn a_blocked_peer_port_fails_only_its_own_voter() {
    let mut facts = with_voters(5);
    for from in [0, 2, 3, 4] {
        fail_dial(&mut facts, from, 1);
    }
    assert_eq!(states(&facts)[1], VoterState::UnreachableFrom("n1".into()));
    assert_eq!(facts.failure_tolerance(), 1);
}

/// Adds one piece of evidence against a voter, or against its link to `other`.
fn harm(facts: &mut Facts, kind: u8, index: usize, other: usize) {
    let node = &mut facts.nodes[index];
    match kind {
        0 => node.is_down = true,
        1 => node.probe = None,
        2 => node.missing = Some("timed out".to_owned()),
        3 => node.voter.is_absent = true,
        4 => node.voter.startup = Some("it loads".to_owned()),
        5 => node.voter.raft = VoterState::Lagging,
        6 => node.voter.is_client_port_blocked = true,
        7 => add_disk(node, Some(true), 0),
        8 => node
            .probe
            .iter_mut()
            .for_each(|it| it.vitals.is_out_of_raft = true),
        9 => {
            node.crashes = Some(Crashes {
                count: 5,
                ..Crashes::default()
            });
        }
        _ => fail_dial(
            facts,
            index,
            if other == index {
                (index + 1) % facts.voters
            } else {
                other
            },
        ),
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(1_000) })]

    #[test]
    fn a_tolerance_of_one_lets_any_voter_stop_and_zero_lets_no_working_one(
        voters in 2..=7_usize,
        harms in prop::collection::vec((0..14_u8, 0..7_usize, 0..7_usize), 0..5),
    ) {
        let mut facts = with_voters(voters);
        for (kind, index, other) in &harms {
            harm(&mut facts, *kind, index % voters, other % voters);
        }
        let (tolerance, states) = (facts.failure_tolerance(), states(&facts));
        for (node, state) in facts.nodes.iter().zip(&states) {
            if tolerance > 0 || state.is_working() {
                prop_assert_eq!(can_stop(&facts, &node.name), tolerance > 0, "{:?}", states);
            }
        }
        let is_at_risk = codes(&facts).iter().any(|it| it == "quorum-at-risk");
        let is_usable = |it: &&VoterState| matches!(it, VoterState::Working | VoterState::Unresponsive(_));
        let has_spare = states.iter().filter(is_usable).count() > voters / 2 + 1;
        prop_assert_eq!(is_at_risk, !has_spare && voters >= 3);
        // Each piece of evidence counts, and costs at most one voter.
        let failed = states.iter().filter(|it| !it.is_working()).count();
        prop_assert!((harms.len().min(1)..=harms.len()).contains(&failed), "{:?}", states);
    }
}
