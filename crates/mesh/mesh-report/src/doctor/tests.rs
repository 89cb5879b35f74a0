//! The findings for given facts.

use std::collections::BTreeSet;
use std::time::Duration;

use model::{ConfigRevision, Version};

use super::*;
use crate::report::{Backup, Checkup, Dial, DialTarget, Disk, Port, StoreVitals, Vitals};
use crate::view::{
    CertificateRow, Health, InstanceHealth, InstanceRow, Outcome, ServiceInstances, Xds,
};
use crate::voter::VoterState;

pub(super) fn healthy() -> Facts {
    let store = StoreVitals {
        election_timeout_ms: 500,
        fsyncs: 1_000,
        fsync_p99_ms: 4,
    };
    let probe = Probe {
        round_trip: Duration::from_millis(2),
        sent_ms: 100_000,
        clock_ms: 100_001,
        vitals: Vitals {
            store: Some(store),
            ..Vitals::default()
        },
    };
    let node = |name: &str| NodeFacts {
        name: name.to_owned(),
        version: "0.2.0".to_owned(),
        probe: Some(probe),
        role: NodeRole::Voter,
        checkup: Some(Checkup::default()),
        ..NodeFacts::default()
    };
    Facts {
        measured_from: "n1".to_owned(),
        xds: Xds::default(),
        has_quorum: true,
        voters: 3,
        nodes: ["n1", "n2", "n3"].map(node).into(),
        ..Facts::default()
    }
}

/// The problems of a healthy mesh after `change`, as `check outcome node`.
fn problems(change: impl FnOnce(&mut Facts)) -> Vec<String> {
    let mut facts = healthy();
    change(&mut facts);
    let problems = examine(&facts).findings.into_iter();
    let problems = problems.filter(|it| it.outcome != Outcome::Ok);
    let line = |it: Finding| {
        let node = it.node.as_deref().unwrap_or("-");
        format!("{} {:?} {node}", it.check, it.outcome)
    };
    problems.map(line).collect()
}

fn problems_of_n2(change: impl FnOnce(&mut Probe)) -> Vec<String> {
    problems(|facts| change(facts.nodes[1].probe.as_mut().unwrap()))
}

#[test]
fn a_healthy_mesh_passes_every_check() {
    let outcomes = examine(&healthy())
        .findings
        .into_iter()
        .map(|it| it.outcome);
    assert_eq!(outcomes.collect::<Vec<_>>(), [Outcome::Ok; 13]);
}

#[test]
fn having_no_failures_left_fails_unless_the_mesh_is_that_small() {
    let degraded = problems(|it| it.nodes[2].is_down = true);
    assert_eq!(degraded, ["quorum Failure -", "nodes Warning n3"]);
    let single = problems(|it| {
        it.nodes.truncate(1);
        it.voters = 1;
    });
    assert_eq!(single, ["quorum Warning -"]);
}

#[test]
fn a_lost_quorum_names_the_voters_that_are_down_and_suggests_no_removal() {
    let mut facts = healthy();
    facts.has_quorum = false;
    (facts.nodes[1].is_down, facts.nodes[2].is_down) = (true, true);
    let findings = format!("{:?}", examine(&facts).findings);
    let cause = "no quorum: n2 and n3 are down, so reads and writes through n1 fail";
    assert!(findings.contains(cause), "{findings}");
    assert!(!findings.contains("remove"), "{findings}");
    assert!(findings.contains("skein recover"), "{findings}");

    facts.is_removed = true;
    let findings = examine(&facts).findings;
    assert!(findings[0].message.starts_with("n1 was removed"));
    assert_eq!(findings[0].outcome, Outcome::Failure);
    let findings = format!("{findings:?}");
    assert!(!findings.contains("recover") && !findings.contains("no-quorum"));
}

#[test]
fn the_clock_that_differs_from_the_majority_is_blamed() {
    let own = problems(|facts| {
        for node in &mut facts.nodes[1..] {
            node.probe.as_mut().unwrap().clock_ms -= 5_000;
        }
    });
    assert_eq!(own, ["clocks Warning n1"]);
    let wild = problems_of_n2(|it| it.clock_ms = u64::MAX);
    assert_eq!(wild, ["clocks Failure n2"]);
}

#[test]
fn a_slow_link_is_no_clock_offset() {
    let slow = problems_of_n2(|it| {
        (it.round_trip, it.clock_ms) = (Duration::from_millis(1_900), 101_800);
    });
    assert_eq!(slow, ["links Failure n2"]);
}

fn in_three_zones() -> Facts {
    let mut facts = healthy();
    for node in &mut facts.nodes {
        node.zone.clone_from(&node.name);
    }
    facts
}

#[test]
fn a_zone_with_most_voters_is_reported() {
    let mut facts = in_three_zones();
    assert_eq!(sites::check(&facts).into_findings()[0].outcome, Outcome::Ok);
    facts.nodes[1].zone = "n1".to_owned();
    let messages = Vec::from_iter(
        sites::check(&facts)
            .into_findings()
            .into_iter()
            .map(|it| it.message),
    );
    assert_eq!(messages, ["the loss of zone n1 would leave no quorum"]);
}

#[test]
fn a_slow_link_between_two_other_servers_yields_the_timeout_to_set() {
    let mut facts = in_three_zones();
    checkup(&mut facts, 1).dials.push(Dial {
        target: DialTarget {
            port: Port::Peer,
            node: "n3".to_owned(),
        },
        address: String::new(),
        error: None,
        is_refused: false,
        is_unserved: false,
        round_trip_ms: Some(230),
    });
    let remedy = links::check(&facts)
        .into_findings()
        .remove(0)
        .remedy
        .unwrap();
    assert!(remedy.contains("--election-timeout 2500ms"), "{remedy}");
}

#[test]
fn one_slow_sync_is_no_slow_disk() {
    let disk = |fsyncs, p99| {
        problems_of_n2(|it| {
            let store = it.vitals.store.as_mut().unwrap();
            (store.fsyncs, store.fsync_p99_ms) = (fsyncs, p99);
        })
    };
    assert_eq!(disk(10, 64), [""; 0]);
    assert_eq!(disk(1_000, 64), ["fsync Warning n2"]);
    assert_eq!(disk(1_000, 1_024), ["fsync Failure n2"]);
}

#[test]
fn a_pin_is_a_warning_and_other_refusals_are_failures() {
    let found = problems(|facts| {
        facts.nodes[0].probe.as_mut().unwrap().vitals.pinned = Some(ConfigRevision(1));
        facts.nodes[0]
            .refusals
            .push(Refusal::new("config", "pinned"));
        facts.nodes[1]
            .refusals
            .push(Refusal::new("config", "quarantined"));
        facts.nodes[2].version = "0.1.0".to_owned();
    });
    let expected = [
        "config Failure n2",
        "config Warning n1",
        "versions Warning -",
    ];
    assert_eq!(found, expected);
}

#[test]
fn an_agent_of_any_older_release_is_only_a_warning() {
    for minor in 2..Version::CURRENT.minor {
        let found = problems(|facts| {
            for server in &mut facts.nodes {
                server.version = format!("{}.0", Version::CURRENT);
            }
            facts.nodes.push(NodeFacts {
                name: "a1".to_owned(),
                version: format!("0.{minor}.0"),
                role: NodeRole::Agent,
                ..NodeFacts::default()
            });
        });
        assert_eq!(found, ["versions Warning -"]);
    }
}

#[test]
fn a_long_list_keeps_its_worst_problems() {
    let row = |health| CertificateRow {
        health,
        ..CertificateRow::default()
    };
    let found = problems(|facts| {
        facts.certificates = vec![row(Health::Degraded); 50];
        facts.certificates.push(row(Health::Failing));
    });
    assert_eq!(found.len(), check::FINDINGS_MAX + 1);
    assert_eq!(found[0], "certificates Failure -");
}

fn checkup(facts: &mut Facts, node: usize) -> &mut Checkup {
    facts.nodes[node].checkup.as_mut().unwrap()
}

/// Records that the node at index `from` dialed a port of n2.
fn dial_n2(facts: &mut Facts, from: usize, port: Port, error: Option<&str>) {
    checkup(facts, from).dials.push(Dial {
        round_trip_ms: None,
        target: DialTarget {
            port,
            node: "n2".into(),
        },
        address: "10.0.0.2:1".into(),
        error: error.map(Into::into),
        is_refused: false,
        is_unserved: false,
    });
}

#[test]
fn an_empty_mesh_in_the_place_of_a_server_fails() {
    let found = problems(|it| {
        it.mistaken_founding = Some(model::reason::Explanation::new(
            "another mesh calls",
            "join it",
        ))
    });
    assert_eq!(found, ["nodes Failure n1"]);
}

#[test]
fn an_unhealthy_voter_fails_even_with_failures_left() {
    let found = problems(|it| {
        let spare = |name: &str| NodeFacts {
            name: name.to_owned(),
            ..it.nodes[0].clone()
        };
        let spares = ["n4", "n5"].map(spare);
        it.nodes.extend(spares);
        it.voters = 5;
        it.nodes[1].voter.raft = VoterState::Lagging;
    });
    assert_eq!(found, ["quorum Failure n2"]);
}

#[test]
fn a_blocked_port_is_named_with_its_direction_unless_its_node_is_down() {
    let mut facts = healthy();
    dial_n2(&mut facts, 0, Port::Peer, None);
    dial_n2(&mut facts, 2, Port::Peer, Some("timed out"));
    let expected =
        "its peer port (TCP 10.0.0.2:1) cannot be reached from n3: timed out; it can from n1";
    assert_eq!(ports::check(&facts).into_findings()[0].message, expected);
    facts.nodes[1].is_down = true;
    assert_eq!(ports::check(&facts).into_findings()[0].outcome, Outcome::Ok);
}

#[test]
fn a_service_port_that_no_node_dialed_is_counted() {
    let mut facts = healthy();
    facts.nodes[1].has_instances = true;
    dial_n2(&mut facts, 0, Port::Peer, None);
    assert!(
        ports::check(&facts).into_findings()[0]
            .message
            .ends_with("no node dialed: 1")
    );
    dial_n2(&mut facts, 0, Port::Service, None);
    assert!(
        !ports::check(&facts).into_findings()[0]
            .message
            .contains("no node dialed")
    );
}

#[test]
fn every_needed_port_is_dialed_and_the_work_of_each_node_is_bounded() {
    for size in [4, 9, 10, 300] {
        let node = |index: usize| NodeFacts {
            name: index.to_string(),
            role: if index < 3 {
                NodeRole::Voter
            } else {
                NodeRole::Agent
            },
            has_instances: index == 3,
            ..NodeFacts::default()
        };
        let plan = plan_dials(&Vec::from_iter((0..size).map(node)), usize::MAX);
        let count = |port| plan.values().flatten().filter(|it| it.port == port).count();
        let counts = [Port::Peer, Port::Client, Port::Service, Port::Gossip].map(count);
        let others = (size - 1).min(8);
        assert_eq!(counts, [6, 3 * others, others, size * others]);
        let servers = plan
            .iter()
            .filter(|(from, _)| ["0", "1", "2"].contains(&from.as_str()));
        assert!(
            servers
                .flat_map(|(_, it)| it)
                .any(|it| it.port == Port::Service)
        );
        for (from, targets) in &plan {
            assert!(targets.len() <= 16 && targets.iter().all(|it| it.node != *from));
            assert_eq!(BTreeSet::from_iter(targets).len(), targets.len());
        }
    }
}

#[test]
fn a_disk_warns_when_nearly_full_and_fails_without_space_for_the_next_files() {
    let disk = |free: u64, total: u64| {
        let disk = Disk {
            free_bytes: free << 20,
            total_bytes: total << 20,
            needed_bytes: 64 << 20,
            holds_data: Some(false),
            ..Disk::default()
        };
        problems(|it| checkup(it, 1).disks.push(disk))
    };
    assert_eq!([disk(500, 1_000), disk(5_000, 1_000_000)].concat(), [""; 0]);
    assert_eq!(disk(500, 10_000), ["disks Warning n2"]);
    assert_eq!(disk(63, 100), ["disks Failure n2"]);
}

#[test]
fn a_backup_must_be_recent_and_restorable() {
    let backup = |change: fn(&mut Backup)| {
        let mut backup = Backup {
            interval_secs: 3_600,
            age_secs: Some(3_700),
            ..Backup::default()
        };
        change(&mut backup);
        problems(|it| checkup(it, 1).backup = Some(backup))
    };
    assert_eq!(backup(|_| ()), [""; 0]);
    assert_eq!(
        backup(|it| it.age_secs = Some(8_000)),
        ["backups Failure n2"]
    );
    assert_eq!(
        backup(|it| it.error = Some("full".into())),
        ["backups Failure n2"]
    );
    assert_eq!(backup(|it| it.age_secs = None), ["backups Warning n2"]);
    assert_eq!(
        backup(
            |it| (it.has_recovery_key, it.unrestorable) = (true, Some("a key is missing".into()))
        ),
        ["backups Failure n2"]
    );
    assert_eq!(
        backup(|it| it.unrestorable = Some("no key".into())),
        ["backups Warning n2"]
    );
}

#[test]
fn a_pending_migration_is_noted_once_every_node_is_upgraded() {
    let mut facts = healthy();
    facts.is_migration_pending = true;
    for index in 0..3 {
        assert_eq!(config::defaults(&facts).into_findings(), []);
        facts.nodes[index].version = format!("{}.0", Version::CURRENT);
    }
    let finding = &config::defaults(&facts).into_findings()[0];
    assert_eq!(finding.outcome, Outcome::Ok);
    assert!(finding.remedy.as_ref().unwrap().contains("leader's log"));
}

/// The checks that fail for stopping n3, with a service on n2 and n3.
fn obstacles(change: fn(&mut Facts, &mut InstanceRow)) -> String {
    let instance = |node: &str| InstanceRow {
        node: node.into(),
        state: InstanceHealth::Healthy,
        ..InstanceRow::default()
    };
    let (mut facts, mut other) = (healthy(), instance("n2"));
    dial_n2(&mut facts, 0, Port::Service, None);
    change(&mut facts, &mut other);
    let service = ServiceInstances {
        instances: vec![other, instance("n3")],
        ..ServiceInstances::default()
    };
    let findings = examine_stop(&facts, &[service], "n3").into_iter();
    Vec::from_iter(
        findings
            .filter(|it| it.outcome != Outcome::Ok)
            .map(|it| it.check),
    )
    .join(" ")
}

#[test]
fn a_node_can_stop_only_on_evidence_that_the_others_work() {
    assert_eq!(obstacles(|_, _| ()), "");
    assert_eq!(
        obstacles(|it, _| it.nodes[2].voter.raft = VoterState::Lagging),
        ""
    );
    assert_eq!(
        obstacles(|it, _| dial_n2(it, 2, Port::Peer, Some("refused"))),
        ""
    );
    assert_eq!(
        obstacles(|it, _| it.nodes[1].voter.raft = VoterState::Lagging),
        "quorum"
    );
    assert_eq!(
        obstacles(|it, _| dial_n2(it, 0, Port::Peer, Some("refused"))),
        "quorum"
    );
    assert_eq!(obstacles(|it, _| it.has_quorum = false), "quorum");
    assert_eq!(obstacles(|it, _| it.is_changing_voters = true), "quorum");
    assert_eq!(
        obstacles(|it, _| it.nodes[1].probe = None),
        "quorum services"
    );
    assert_eq!(
        obstacles(|_, it| it.state = InstanceHealth::Unknown),
        "services"
    );
    assert_eq!(obstacles(|_, it| it.node = "n3".into()), "services");
    assert_eq!(obstacles(|it, _| checkup(it, 0).dials.clear()), "services");
    assert_eq!(
        obstacles(|it, _| dial_n2(it, 0, Port::Service, Some("refused"))),
        "services"
    );
}

#[test]
fn a_machine_cannot_stop_while_another_node_needs_its_endpoints() {
    let stop_n3 = |reports: [Option<&[&str]>; 3]| {
        let mut facts = healthy();
        for (node, keys) in facts.nodes.iter_mut().zip(reports) {
            node.stranded_clusters = keys.map(|it| it.iter().map(ToString::to_string).collect());
        }
        let findings = examine_stop(&facts, &[], "n3").into_iter();
        let findings = findings.filter(|it| it.check == "clusters");
        Vec::from_iter(findings.map(|it| format!("{:?}: {}", it.outcome, it.message)))
    };
    let (none, api): (&[&str], &[&str]) = (&[], &["default/api"]);
    assert_eq!(
        stop_n3([Some(api), Some(api), None]),
        ["Failure: Cluster/api has its last healthy endpoint on n3's machine"]
    );
    assert_eq!(
        stop_n3([Some(none), Some(none), Some(api)]),
        ["Ok: no Cluster in use depends on n3's machine"]
    );
    assert_eq!(
        stop_n3([Some(none), None, None]),
        ["Ok: no Cluster in use depends on n3's machine (checked on 1 of 2 other nodes)"],
        "a node of 0.6 must not block the upgrade"
    );
}
