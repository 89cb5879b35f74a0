//! The judgement on a simulated network, in steps of one second. Node 0 leads.

use std::time::Duration;

use model::NodeId;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

use super::evidence::Evidence;
use super::judge::{Inputs, Judge, Problems};
use crate::{Leader, Member, RaftStatus, Role, Timings, VoterProblem};

#[derive(Debug, Default)]
struct Faults {
    /// The calls that fail, as caller and target.
    cuts: Vec<(u64, u64)>,
    /// How many seconds of entries node 1 lacks.
    lag: u64,
    corrupt: Option<u64>,
}

impl Faults {
    fn passes(&self, from: u64, to: u64) -> bool {
        !self.cuts.contains(&(from, to))
    }

    fn status(&self, size: u64, id: u64, second: u64) -> RaftStatus {
        let member = |id| Member {
            id: NodeId(id),
            name: String::new(),
            peer_addr: String::new(),
            client_addr: String::new(),
        };
        let leader = Leader {
            id: NodeId(0),
            peer_addr: String::new(),
        };
        let followers = (0..size).filter(|to| self.passes(0, *to)).count() as u64;
        let index = |second: u64| second * 100_000;
        let matched = |id| index(second.saturating_sub(if id == 1 { self.lag } else { 0 }));
        RaftStatus {
            role: if id == 0 {
                Role::Leader
            } else {
                Role::Follower
            },
            leader: self.passes(0, id).then_some(leader),
            quorum: self.passes(0, id) && followers > size / 2,
            term: 1,
            committed: index(second),
            voters: (0..size).map(member).collect(),
            matched: (1..size).map(|id| (NodeId(id), matched(id))).collect(),
            ..RaftStatus::not_open(NodeId(id), None)
        }
    }
}

fn probe(from: &Evidence, to: &Evidence, passes: bool, now: Instant) {
    from.update(NodeId(to.own.borrow().node_id), |peer| {
        peer.is_failing = !passes;
        peer.reached_at = passes.then_some(now).or(peer.reached_at);
    });
    for (sender, receiver) in [(from, to), (to, from)].into_iter().filter(|_| passes) {
        let mut metadata = MetadataMap::new();
        sender.attach(&mut metadata);
        receiver.receive(&metadata, now);
        let own = sender.own.borrow().clone();
        let peers = receiver.peers.borrow();
        assert_eq!(peers[&NodeId(own.node_id)].observed, Some((own, now)));
    }
}

/// What each node reports after five healthy seconds, and seven with `faults`.
fn simulate(size: u64, faults: &Faults) -> Vec<Problems> {
    let (start, none) = (Instant::now(), Faults::default());
    let mut nodes = Vec::from_iter((0..size).map(|id| (id, Judge::default(), Evidence::default())));
    let mut reports = Vec::new();
    for second in 0..12 {
        let now = start + Duration::from_secs(second);
        let faults = if second < 5 { &none } else { faults };
        let age = |id| Duration::from_secs(if faults.passes(0, id) { 0 } else { second - 4 });
        reports.clear();
        for (id, judge, evidence) in &mut nodes {
            let (problems, own) = judge.judge(&Inputs {
                status: &faults.status(size, *id, second),
                peers: &evidence.peers.borrow(),
                ack_ages: (1..size).map(|id| (NodeId(id), age(id))).collect(),
                has_caught_up: true,
                is_corrupt: faults.corrupt == Some(*id),
                timings: Timings::default(),
                now,
            });
            match second {
                0 => assert_eq!(problems.len() as u64, size - 1, "there is no evidence yet"),
                4 => assert_eq!(problems, Problems::new()),
                _ => {}
            }
            evidence.own.send_replace(own);
            reports.push(problems);
        }
        for from in &nodes {
            for to in nodes.iter().filter(|to| to.0 != from.0) {
                probe(&from.2, &to.2, faults.passes(from.0, to.0), now);
            }
        }
    }
    reports
}

#[test]
fn every_member_names_the_same_voter_and_cause() {
    let cut = |cuts: &[(u64, u64)]| Faults {
        cuts: cuts.to_vec(),
        ..Faults::default()
    };
    for (faults, voter, problem) in [
        (cut(&[(0, 1), (2, 1)]), 1, VoterProblem::Silent),
        (
            cut(&[(1, 0), (1, 2)]),
            1,
            VoterProblem::CannotReach(NodeId(0)),
        ),
        (cut(&[(1, 2)]), 2, VoterProblem::UnreachableFrom(NodeId(1))),
        (
            cut(&[(1, 0), (2, 0)]),
            0,
            VoterProblem::UnreachableFrom(NodeId(1)),
        ),
        (Faults { lag: 7, ..cut(&[]) }, 1, VoterProblem::Lagging),
        (
            Faults {
                corrupt: Some(2),
                ..cut(&[])
            },
            2,
            VoterProblem::Corrupt,
        ),
    ] {
        let expected = Problems::from([(NodeId(voter), problem)]);
        assert_eq!(simulate(3, &faults), vec![expected; 3], "{faults:?}");
    }
}

#[test]
fn a_busy_voter_may_be_many_entries_behind() {
    let faults = Faults {
        lag: 4,
        ..Faults::default()
    };
    assert_eq!(simulate(3, &faults), vec![Problems::new(); 3]);
}

#[test]
fn the_voters_that_any_member_counts_get_the_log_and_reach_each_other() {
    for seed in 0..200 {
        let mut rng = StdRng::seed_from_u64(seed);
        let (size, mut faults) = (rng.random_range(2..=7), Faults::default());
        for _ in 0..rng.random_range(1..3 * size) {
            let from = rng.random_range(0..size);
            faults
                .cuts
                .push((from, (from + rng.random_range(1..size)) % size));
        }
        for problems in simulate(size, &faults) {
            let counted = || (0..size).filter(|id| !problems.contains_key(&NodeId(*id)));
            let works = |to| counted().chain([0]).all(|from| faults.passes(from, to));
            assert!(
                counted().all(works),
                "seed {seed}: {problems:?} with {faults:?}"
            );
        }
    }
}
