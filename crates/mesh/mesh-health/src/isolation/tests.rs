//! Tests of which nodes of a cell are isolated.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::ReceivedReport;

fn machine(number: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, number], 80))
}

fn verdict(passes: bool) -> Verdict {
    if passes {
        Verdict::Healthy
    } else {
        Verdict::Unhealthy
    }
}

/// The findings of a node that reaches each machine or not, once a peer has asked about them.
fn findings(reaches: &[bool]) -> Findings {
    let dialed = (0..).zip(reaches);
    let dialed = dialed.map(|(number, reaches)| (machine(number), verdict(*reaches)));
    let dialed = BTreeMap::from_iter(dialed);
    let remote = Vec::from_iter(dialed.keys().copied());
    let failed = remote.iter().copied();
    let failed = failed.filter(|address| dialed[address] == Verdict::Unhealthy);
    Findings {
        silent: silent_machines(&remote, &failed.collect()),
        dialed,
        clock: None,
    }
}

/// The findings of `cell[index]` as its peers decode them.
fn gossiped(cell: &[Findings], index: usize, now: Instant) -> Findings {
    let mut peer = PeerReports::default();
    for (key, report) in cell[index].reports(cell).iter() {
        let report = Report::decode(&report.encode()).unwrap();
        let received = now;
        peer.clusters
            .insert(key.clone(), ReceivedReport { report, received });
    }
    Findings::of_peer(&peer, now)
}

fn judge(cell: &[Findings]) -> Vec<Option<Isolation>> {
    let now = Instant::now();
    let judge = |index: usize| {
        let others = (0..cell.len()).filter(|other| *other != index);
        let peers = Vec::from_iter(others.map(|other| gossiped(cell, other, now)));
        let mut detector = IsolationDetector::default();
        assert_eq!(detector.judge(&cell[index], &peers, now), None);
        detector.judge(&cell[index], &peers, now + CONFIRM_TIME)
    };
    (0..cell.len()).map(judge).collect()
}

#[test]
fn a_node_is_isolated_only_while_a_peer_shows_that_it_reaches_the_machines() {
    let (cut, working) = (findings(&[false; 2]), findings(&[true; 2]));
    let isolated = judge(&[cut.clone(), working.clone()]);
    assert_eq!(isolated, [Some(Isolation::Network), None]);
    assert_eq!(judge(&[cut.clone(), Findings::default()]), [None; 2]);
    assert_eq!(judge(&[cut.clone(), cut, working]), [None; 3]);
}

#[test]
fn two_nodes_that_reach_only_their_own_addresses_stay_ready() {
    let node = |own: [u8; 2], other: [u8; 2]| Findings {
        silent: other.map(machine).into(),
        dialed: own.map(|number| (machine(number), Verdict::Healthy)).into(),
        clock: None,
    };
    assert_eq!(
        judge(&[node([1, 2], [3, 4]), node([3, 4], [1, 2])]),
        [None; 2]
    );
}

#[test]
fn one_machine_with_many_endpoints_is_not_enough() {
    let remote = [80, 81].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
    assert_eq!(silent_machines(&remote, &remote.into()), BTreeSet::new());
}

#[test]
fn an_interruption_restarts_the_confirmation() {
    let (own, peers) = (findings(&[false; 2]), [findings(&[true; 2])]);
    let (mut detector, start) = (IsolationDetector::default(), Instant::now());
    detector.judge(&own, &peers, start);
    detector.judge(&own, &[], start + CONFIRM_TIME / 2);
    assert_eq!(detector.judge(&own, &peers, start + CONFIRM_TIME), None);
}

#[test]
fn a_cell_without_a_fault_gossips_nothing() {
    let node = Findings {
        clock: Some(Verdict::Healthy),
        ..Findings::default()
    };
    assert!(node.reports(std::slice::from_ref(&node)).is_empty());
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn only_a_minority_that_reaches_nothing_is_isolated(
        machines in 0..5usize,
        nodes in prop::collection::vec((any::<bool>(), any::<[bool; 5]>()), 1..9),
    ) {
        let rows = nodes.iter().map(|(is_connected, links)| links.map(|link| link && *is_connected));
        let rows = Vec::from_iter(rows.map(|row| row[..machines].to_vec()));
        let reached = Vec::from_iter(rows.iter().map(|row| row.iter().filter(|link| **link).count()));
        let serving = reached.iter().filter(|count| **count >= 2).count();
        let cell = Vec::from_iter(rows.iter().map(|row| findings(row)));
        for (reached, isolation) in reached.iter().zip(judge(&cell)) {
            prop_assert_eq!(isolation.is_some(), *reached == 0 && serving * 2 >= cell.len());
        }
    }

    #[test]
    fn only_a_minority_of_wrong_clocks_is_isolated(
        clocks in prop::collection::vec(any::<Option<bool>>(), 1..9),
    ) {
        let node = |clock: &Option<bool>| Findings { clock: clock.map(verdict), ..Findings::default() };
        let count = |is_right| clocks.iter().filter(|clock| **clock == Some(is_right)).count();
        for (clock, isolation) in clocks.iter().zip(judge(&Vec::from_iter(clocks.iter().map(node)))) {
            let is_isolated = *clock == Some(false) && count(true) >= count(false);
            prop_assert_eq!(isolation, is_isolated.then_some(Isolation::Clock));
        }
    }
}
