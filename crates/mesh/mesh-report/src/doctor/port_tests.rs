//! What dials and fresh responses show about a server.

use super::tests::healthy;
use super::*;
use crate::report::{Dial, Port};
use crate::view::Outcome;

/// Three servers in these zones.
fn mesh(zones: [&str; 3]) -> Facts {
    let mut facts = healthy();
    for (node, zone) in facts.nodes.iter_mut().zip(zones) {
        node.zone = zone.to_owned();
    }
    facts
}

/// Carries out the plan. A dial is refused if `fails` returns true for its caller, target and port.
fn dial(mut facts: Facts, fails: impl Fn(&str, &str, Port) -> bool) -> Facts {
    let mut plan = plan_dials(&facts.nodes, 0);
    for node in &mut facts.nodes {
        let Some(checkup) = &mut node.checkup else {
            continue;
        };
        for target in plan.remove(&node.name).unwrap_or_default() {
            let is_refused = fails(&node.name, &target.node, target.port);
            checkup.dials.push(Dial {
                target,
                address: String::new(),
                error: is_refused.then(|| "refused".to_owned()),
                is_refused,
                is_unserved: false,
                round_trip_ms: None,
            });
        }
    }
    facts
}

fn nodes_with_findings(facts: &Facts) -> Vec<String> {
    let findings = ports::check(facts).into_findings();
    findings.into_iter().filter_map(|it| it.node).collect()
}

/// The blocked servers if these paths to client ports are closed. `doctor` must name the same.
fn blocked(facts: Facts, is_closed: impl Fn(&str, &str) -> bool) -> Vec<String> {
    let fails = |from: &str, to: &str, port| port == Port::Client && is_closed(from, to);
    let facts = dial(facts, fails);
    let blocked = Vec::from_iter(blocked_servers(&facts.nodes));
    assert_eq!(nodes_with_findings(&facts), blocked);
    blocked
}

#[test]
fn a_client_port_that_no_server_reaches_is_blocked() {
    for zones in [["", "", ""], ["a", "b", "c"], ["a", "a", "b"]] {
        assert_eq!(blocked(mesh(zones), |_, to| to == "n2"), ["n2"]);
        assert_eq!(blocked(mesh(zones), |_, to| to != "n3"), ["n1", "n2"]);
    }
}

#[test]
fn the_doctor_fails_if_no_client_port_is_reached_but_the_voters_still_count() {
    let closed = |facts| dial(facts, |_, _, port| port == Port::Client);
    let facts = closed(mesh([""; 3]));
    assert_eq!(nodes_with_findings(&facts), ["n1", "n2", "n3"]);
    assert_eq!(
        ports::check(&facts).into_findings()[0].outcome,
        Outcome::Failure
    );
    assert!(blocked_servers(&facts.nodes).is_empty());

    let passes = |change: fn(&mut [NodeFacts])| {
        let mut facts = mesh([""; 3]);
        change(&mut facts.nodes);
        nodes_with_findings(&closed(facts)).is_empty()
    };
    assert!(passes(|nodes| {
        for node in nodes {
            node.has_loopback_client_port = true;
        }
    }));
    assert!(!passes(|nodes| nodes[0].has_loopback_client_port = true));
}

#[test]
fn a_client_port_that_only_connects_is_blocked_unless_its_server_is_restarting() {
    let unserved = |mut facts: Facts, name: Option<&str>| {
        facts.nodes[0].has_instances = true;
        let fails =
            |_: &str, to: &str, port| port == Port::Client && name.is_none_or(|it| it == to);
        let mut facts = dial(facts, fails);
        let checkups = facts.nodes.iter_mut().flat_map(|it| &mut it.checkup);
        for dial in checkups.flat_map(|it| &mut it.dials) {
            dial.is_unserved = std::mem::take(&mut dial.is_refused);
        }
        let blocked = Vec::from_iter(blocked_servers(&facts.nodes));
        assert_eq!(nodes_with_findings(&facts), blocked);
        blocked
    };
    let mut facts = mesh([""; 3]);
    assert_eq!(unserved(facts.clone(), Some("n2")), ["n2"]);
    assert_eq!(unserved(facts.clone(), None), ["n1", "n2", "n3"]);
    (facts.nodes[1].probe, facts.nodes[1].checkup) = (None, None);
    assert_eq!(unserved(facts, Some("n2")), [""; 0]);
}

#[test]
fn client_ports_may_be_closed_to_one_server_or_between_zones() {
    let none = [""; 0];
    assert_eq!(blocked(mesh([""; 3]), |from, _| from == "n1"), none);
    let crosses_zones = |from: &str, to: &str| from == "n3" || to == "n3";
    assert_eq!(blocked(mesh(["a", "a", "b"]), crosses_zones), none);
}

#[test]
fn one_node_that_reaches_a_client_port_is_enough() {
    let mut facts = mesh([""; 3]);
    facts.nodes.push(NodeFacts {
        name: "n4".to_owned(),
        role: NodeRole::Agent,
        ..facts.nodes[0].clone()
    });
    let is_closed = |from: &str, to: &str| to == "n2" && from != "n4";
    assert_eq!(blocked(facts, is_closed), [""; 0]);
}

#[test]
fn no_server_dials_a_loopback_client_port() {
    let mut facts = mesh([""; 3]);
    facts.nodes[0].has_loopback_client_port = true;
    facts.nodes[1].has_loopback_client_port = true;
    let targets = plan_dials(&facts.nodes, 0).into_values().flatten();
    let targets = targets.filter(|it| it.port == Port::Client);
    assert_eq!(Vec::from_iter(targets.map(|it| it.node)), ["n3", "n3"]);
}

#[test]
fn a_silent_node_that_refuses_connections_is_down_unless_a_port_is_open() {
    let examined = |fails: fn(Port) -> bool| {
        let mut facts = mesh([""; 3]);
        (facts.nodes[1].probe, facts.nodes[1].checkup) = (None, None);
        let mut facts = dial(facts, |_, to, port| to == "n2" && fails(port));
        mark_refusing_nodes_down(&mut facts.nodes);
        assert!(blocked_servers(&facts.nodes).is_empty());
        (facts.nodes[1].is_down, nodes_with_findings(&facts).len())
    };
    assert_eq!(examined(|_| true), (true, 0));
    assert_eq!(examined(|port| port == Port::Peer), (false, 1));
}

#[test]
fn a_voter_counts_for_a_stop_only_if_its_current_process_is_in_raft() {
    let can_stop = |change: fn(&mut Probe)| {
        let mut facts = healthy();
        change(facts.nodes[1].probe.as_mut().unwrap());
        let findings = examine_stop(&facts, &[], "n3");
        findings.iter().all(|it| it.outcome == Outcome::Ok)
    };
    assert!(can_stop(|_| ()));
    assert!(!can_stop(|it| it.vitals.store = None));
    assert!(!can_stop(|it| it.vitals.is_out_of_raft = true));
}
