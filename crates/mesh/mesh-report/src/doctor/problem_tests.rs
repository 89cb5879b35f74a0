//! The problems for given facts.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::tests::healthy;
use super::*;
use crate::problem::{Code, OTHER_SUBJECTS, Severity};
use crate::report::{Availability, Crashes, FlowErrors, StoreSymptoms, Symptoms, Vitals};
use crate::view::{Outcome, ResourceChange, VersionSummary};

/// Traffic from the virtual host `shop`. `counts` are requests and errors, newest first.
pub(super) fn flow(cluster: &str, counts: &[(u64, u64)]) -> FlowErrors {
    FlowErrors {
        entry: "VirtualHost/shop".to_owned(),
        cluster: Some(format!("default/{cluster}").into()),
        counts: counts.to_vec(),
        ..FlowErrors::default()
    }
}

fn with_flows(flows: &[FlowErrors]) -> Facts {
    let mut facts = healthy();
    for node in &mut facts.nodes {
        node.symptoms.get_or_insert_default().flows = flows.to_vec();
    }
    facts
}

fn listed(facts: &Facts) -> Vec<String> {
    let problems = examine(facts).problems;
    Vec::from_iter(
        problems
            .iter()
            .map(|it| format!("{} {}", it.code, it.subject)),
    )
}

#[test]
fn a_dead_cluster_is_one_error_on_any_number_of_nodes_and_fails_the_doctor() {
    let facts = with_flows(&[flow("api", &[(9, 9); 3]), flow("web", &[(9, 0); 3])]);
    assert_eq!(listed(&facts), ["no-healthy-endpoint Cluster/api"]);
    let Examination { findings, problems } = examine(&facts);
    assert_eq!(
        findings.iter().map(|it| it.outcome).max(),
        Some(Outcome::Failure)
    );
    assert_eq!(
        (problems[0].severity, problems[0].nodes.len()),
        (Severity::Error, 3)
    );
    assert_eq!(problems[0].command, "skein endpoints api");
}

#[test]
fn errors_count_from_a_share_and_until_enough_requests_have_succeeded() {
    let found = |counts: &[(u64, u64)]| listed(&with_flows(&[flow("api", counts)]));
    let failing = ["requests-failing VirtualHost/shop"];
    assert_eq!(found(&[(50, 4); 20]), failing);
    assert_eq!(
        found(&[(20, 0), (50, 8), (50, 8)]),
        failing,
        "a lucky interval"
    );
    assert_eq!(found(&[(3, 3), (50, 10)]), failing, "an unlucky instant");
    assert_eq!(found(&[(50, 2); 20]), [""; 0]);
    assert_eq!(found(&[(25, 2); 4]), [""; 0], "within chance");
    assert_eq!(found(&[(1, 1), (1, 1)]), [""; 0]);
    assert_eq!(found(&[(5, 0), (50, 50), (50, 50)]), [""; 0]);
}

/// The problems in each of 200 surveys, in which `fails` decides each interval's five requests.
fn over_time(flags: [&str; 2], mut fails: impl FnMut() -> bool) -> Vec<Vec<String>> {
    let (mut counts, mut began) = (vec![(5, 0); 60], BTreeMap::new());
    let survey = |index: usize| {
        counts.rotate_right(1);
        counts[0] = (5, (0..5).filter(|_| fails()).count() as u64);
        let flags = vec![flags[index % 2].to_owned()];
        let mut facts = with_flows(&[FlowErrors {
            flags,
            ..flow("api", &counts)
        }]);
        facts.began = std::mem::take(&mut began);
        began.extend(examine(&facts).problems.iter().map(|it| (it.key(), 0)));
        listed(&facts)
    };
    (0..200).map(survey).collect()
}

#[test]
fn a_lasting_outage_keeps_one_code_and_background_errors_raise_none() {
    let mut state = 1_u64;
    let mut surveys = |flags, percent| {
        let mut all = over_time(flags, || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            (state >> 33) % 100 < percent
        });
        all.drain(..60);
        all.dedup();
        all
    };
    assert_eq!(surveys([""; 2], 90), [["no-healthy-endpoint Cluster/api"]]);
    assert_eq!(
        surveys([""; 2], 30),
        [["requests-failing VirtualHost/shop"]]
    );
    assert_eq!(
        surveys(["UT", "UO"], 100),
        [["cluster-overflow Cluster/api"]]
    );
    assert_eq!(surveys([""; 2], 3), [[""; 0]]);
}

#[test]
fn an_empty_cluster_is_a_problem_only_with_traffic() {
    let found = |flows: &[FlowErrors], endpoints, healthy| {
        let mut facts = with_flows(flows);
        let availability = Availability {
            endpoints,
            healthy,
            ejected: 0,
        };
        for symptoms in facts.nodes.iter_mut().flat_map(|it| &mut it.symptoms) {
            symptoms
                .clusters
                .insert("default/service:web".into(), availability);
        }
        listed(&facts)
    };
    let down = ["no-healthy-endpoint Service/web"];
    assert_eq!(found(&[], 0, 0), [""; 0]);
    assert_eq!(found(&[flow("service:web", &[(3, 3)])], 0, 0), down);
    assert_eq!(found(&[], 2, 0), down);
    assert_eq!(found(&[], 2, 1), ["endpoints-down Service/web"]);
}

#[test]
fn a_down_endpoint_is_explained_by_its_probers_and_not_by_an_earlier_error() {
    use crate::cause::Cause;
    use crate::report::EndpointState;

    let mut facts = with_flows(&[FlowErrors {
        last_error: Some("connection reset (10.0.0.1:80)".to_owned()),
        cause: Some(Cause::ConnectionReset),
        ..flow("api", &[(16, 16)])
    }]);
    let explained = |facts: &Facts| {
        let problem = examine(facts).problems.remove(0);
        (problem.message, problem.remedy)
    };
    let (message, remedy) = explained(&facts);
    assert!(
        message.ends_with(": connection reset (10.0.0.1:80)"),
        "{message}"
    );
    assert_eq!(remedy, Cause::ConnectionReset.remedy());

    let endpoint = EndpointState {
        address: "10.0.0.1:80".to_owned(),
        probe_cause: Some(Cause::ConnectionRefused),
        ..EndpointState::default()
    };
    let of_n2 = facts.nodes[1].symptoms.get_or_insert_default();
    (of_n2.down_endpoints).insert("default/api".to_owned(), vec![endpoint]);
    let (message, remedy) = explained(&facts);
    assert_eq!(
        message,
        "Cluster/api: every request fails: 10.0.0.1:80: connection refused (from n2)"
    );
    assert_eq!(remedy, Cause::ConnectionRefused.remedy());
}

#[test]
fn a_failing_service_leads_to_its_errors_unless_an_instance_is_down() {
    let mut facts = with_flows(&[flow("service:api", &[(16, 16)])]);
    let command = |facts: &Facts| examine(facts).problems.remove(0).command;
    assert_eq!(command(&facts), "skein errors --cluster Service/api");
    let down = Availability {
        endpoints: 1,
        healthy: 0,
        ejected: 0,
    };
    let of_n1 = facts.nodes[0].symptoms.get_or_insert_default();
    of_n1.clusters.insert("default/service:api".into(), down);
    assert_eq!(command(&facts), "skein services api");
}

#[test]
fn old_errors_do_not_return_with_those_of_another_route() {
    for errors in [3, 30] {
        let mut old = flow("old", &[(0, 0), (errors, errors)]);
        old.is_quiet = true;
        let facts = with_flows(&[old, flow("api", &[(10, 10), (0, 0)])]);
        assert_eq!(listed(&facts), ["no-healthy-endpoint Cluster/api"]);
    }
}

#[test]
fn the_remedy_for_a_status_says_whether_the_probe_gets_it() {
    let status = Some(crate::cause::Cause::Status(404));
    for (probe_cause, attempt_cause) in [(status, None), (None, status)] {
        let mut facts = with_flows(&[flow("api", &[(16, 16)])]);
        let endpoint = crate::report::EndpointState {
            probe_cause,
            attempt_cause,
            ..Default::default()
        };
        let of_n1 = facts.nodes[0].symptoms.get_or_insert_default();
        (of_n1.down_endpoints).insert("default/api".to_owned(), vec![endpoint]);
        let remedy = examine(&facts).problems.remove(0).remedy;
        assert_eq!(remedy.contains("the probe"), probe_cause.is_some());
    }
}

#[test]
fn only_a_change_of_the_subject_just_before_is_named() {
    let named = |resource: &str, time_ms| {
        let mut facts = with_flows(&[flow("api", &[(10, 10)])]);
        facts.time_ms = 9_000_000;
        facts.began.insert(
            ("no-healthy-endpoint".into(), "Cluster/api".into()),
            1_000_000,
        );
        let change = ResourceChange {
            resource: resource.to_owned(),
            ..ResourceChange::default()
        };
        facts.changes.push(VersionSummary {
            time_ms,
            changes: vec![change],
            ..VersionSummary::default()
        });
        examine(&facts).problems[0].change.is_some()
    };
    assert!(named("Cluster/default/api", 990_000) && named("VirtualHost/default/shop", 990_000));
    assert!(!named("Cluster/team/api", 990_000));
    assert!(!named("Cluster/default/api", 1_000_001) && !named("Cluster/default/api", 1_000));
}

/// On n2, the probe of the first of two endpoints of the Cluster `api` is refused.
pub(super) fn with_failing_probe(flows: &[FlowErrors], healthy: u32) -> Facts {
    let mut facts = with_flows(flows);
    let counts = Availability {
        endpoints: 2,
        healthy,
        ejected: 0,
    };
    let endpoint = crate::report::EndpointState {
        probe_cause: Some(crate::cause::Cause::ConnectionRefused),
        ..Default::default()
    };
    let of_n2 = facts.nodes[1].symptoms.get_or_insert_default();
    of_n2.clusters.insert("default/api".to_owned(), counts);
    (of_n2.down_endpoints).insert("default/api".to_owned(), vec![endpoint]);
    facts
}

#[test]
fn an_idle_cluster_fails_the_doctor_only_if_it_is_used_and_has_no_healthy_endpoint() {
    assert_eq!(
        worst_outcome(&with_failing_probe(&[], 1)),
        Some(Outcome::Warning)
    );
    let mut facts = with_failing_probe(&[], 0);
    assert_eq!(worst_outcome(&facts), Some(Outcome::Warning));
    let unused = examine(&facts).problems;
    let of_n2 = facts.nodes[1].symptoms.get_or_insert_default();
    of_n2.outages.insert("default/api".to_owned());
    assert_eq!(worst_outcome(&facts), Some(Outcome::Failure));
    assert_eq!(examine(&facts).problems, unused, "alerts see no difference");
    let findings = examine_stop(&facts, &[], "n3");
    assert!(findings.iter().all(|it| it.outcome == Outcome::Ok));
    let partial = with_flows(&[flow("api", &[(50, 4); 20])]);
    assert_eq!(worst_outcome(&partial), Some(Outcome::Warning));
}

#[test]
fn failing_probes_are_blamed_only_on_a_change_of_the_cluster_in_the_minute_before() {
    let named = |resource: &str, delay_ms: u64, healthy| {
        let mut facts = with_failing_probe(&[flow("api", &[(10, 10)])], healthy);
        facts.time_ms = 1_000_000;
        facts.changes.push(VersionSummary {
            time_ms: facts.time_ms - delay_ms,
            changes: vec![ResourceChange {
                resource: resource.to_owned(),
                ..ResourceChange::default()
            }],
            ..VersionSummary::default()
        });
        examine(&facts).problems[0].change.is_some()
    };
    let (cluster, host) = ("Cluster/default/api", "VirtualHost/default/shop");
    assert!(named(cluster, 60_000, 0));
    assert!(!named(cluster, 60_001, 0) && !named(host, 1_000, 0));
    assert!(
        named(host, 300_000, 1),
        "requests fail at a healthy endpoint"
    );
}

#[test]
fn the_subjects_of_a_code_are_bounded_and_a_shell_gets_no_odd_name() {
    let flows = Vec::from_iter((0..200).map(|it| flow(&format!("$(x){it}"), &[(10, 10)])));
    let problems = examine(&with_flows(&flows)).problems;
    assert_eq!(problems.len(), check::SUBJECTS_MAX + 1);
    assert_eq!(problems[check::SUBJECTS_MAX].subject, OTHER_SUBJECTS);
    assert_eq!(problems[0].command, "skein endpoints NAME");
}

fn with_store_on_n2(store: StoreSymptoms) -> Facts {
    let mut facts = healthy();
    facts.nodes[1].symptoms = Some(Symptoms {
        store: Some(store),
        ..Symptoms::default()
    });
    facts
}

pub(super) fn worst_outcome(facts: &Facts) -> Option<Outcome> {
    examine(facts).findings.iter().map(|it| it.outcome).max()
}

#[test]
fn memory_is_a_problem_once_the_store_nears_half_of_it_and_may_grow_beyond() {
    let found = |store_mib: u64, memory_mib: Option<u64>| {
        let mut facts = with_store_on_n2(StoreSymptoms {
            quota_bytes: 2 << 30,
            memory_bytes: memory_mib.map(|it| it << 20),
            ..StoreSymptoms::default()
        });
        facts.store_bytes = store_mib << 20;
        listed(&facts)
    };
    for (store, memory) in [(0, 1_960), (780, 1_960), (1_500, 3_919), (2_048, 4_096)] {
        assert_eq!(found(store, Some(memory)), [""; 0], "{store} of {memory}");
    }
    for (store, memory) in [(790, 1_960), (1_600, 3_919)] {
        assert_eq!(found(store, Some(memory)), ["quota-exceeds-memory n2"]);
    }
    assert_eq!(found(2_048, None), [""; 0]);
}

#[test]
fn the_command_for_failing_store_calls_names_the_server() {
    let facts = with_store_on_n2(StoreSymptoms {
        calls: 10,
        failed_calls: 10,
        ..StoreSymptoms::default()
    });
    assert_eq!(listed(&facts), ["store-calls-failing store"]);
    assert!(examine(&facts).problems[0].command.ends_with("# on n2"));
}

#[test]
fn five_crashes_are_a_problem_even_while_the_node_is_down_again() {
    let crashed = |count| {
        let mut facts = healthy();
        facts.nodes[1].crashes = Some(Crashes {
            count,
            uptime_secs: 60,
            resident_bytes: Some(900 << 20),
            memory_bytes: Some(1 << 30),
            ..Crashes::default()
        });
        facts
    };
    assert_eq!(listed(&crashed(4)), [""; 0]);
    let mut facts = crashed(5);
    assert_eq!(
        examine(&facts).problems[0].message,
        "node n2: has restarted 5 times in 15 minutes without a clean stop, and uses 900 MiB of \
         its 1024 MiB of memory"
    );
    assert_eq!(worst_outcome(&facts), Some(Outcome::Warning));
    facts.nodes[1].is_down = true;
    assert_eq!(
        listed(&facts),
        ["quorum-at-risk store", "node-down n2", "node-crashing n2"]
    );
}

#[test]
fn a_stop_relies_on_a_crashing_voter_only_once_it_has_outlived_its_intervals() {
    let can_stop = |name, voters, (count, interval_secs, uptime_secs)| {
        let mut facts = healthy();
        facts.voters = voters;
        for number in 4..=voters {
            let name = format!("n{number}");
            facts.nodes.push(NodeFacts {
                name,
                ..facts.nodes[0].clone()
            });
        }
        facts.nodes[1].crashes = Some(Crashes {
            count,
            interval_secs,
            uptime_secs,
            ..Crashes::default()
        });
        let findings = examine_stop(&facts, &[], name);
        findings.iter().all(|it| it.outcome == Outcome::Ok)
    };
    assert!(!can_stop("n3", 3, (5, 12, 59)) && can_stop("n3", 3, (5, 12, 60)));
    assert!(!can_stop("n3", 3, (5, 100, 199)) && can_stop("n3", 3, (5, 100, 200)));
    assert!(can_stop("n3", 3, (4, 12, 0)), "it has no problem");
    assert!(can_stop("n2", 3, (5, 12, 0)), "it can be repaired");
    assert!(can_stop("n3", 5, (5, 12, 0)), "the quorum does not need it");
}

#[test]
fn a_server_that_cannot_follow_raises_no_quorum_only_if_no_other_server_has_one() {
    let with_quorum_on = |index: usize, role| {
        let mut facts = healthy();
        facts.has_quorum = false;
        facts.nodes[index].role = role;
        facts.nodes[index].probe.as_mut().unwrap().vitals.has_quorum = true;
        assert_eq!(worst_outcome(&facts), Some(Outcome::Failure));
        listed(&facts)
    };
    assert_eq!(with_quorum_on(1, NodeRole::Voter), [""; 0]);
    assert_eq!(with_quorum_on(0, NodeRole::Voter), ["no-quorum store"]);
    assert_eq!(with_quorum_on(1, NodeRole::Agent), ["no-quorum store"]);
}

#[test]
fn two_voters_are_an_error_only_after_three_and_the_doctor_only_warns() {
    let mut facts = healthy();
    facts.nodes.pop();
    facts.voters = 2;
    assert_eq!(listed(&facts), [""; 0]);
    let probe = facts.nodes[1].probe.as_mut().unwrap();
    probe.vitals.had_three_voters = true;
    assert_eq!(listed(&facts), ["quorum-at-risk store"]);
    assert_eq!(examine(&facts).problems[0].severity, Severity::Error);
    assert_eq!(worst_outcome(&facts), Some(Outcome::Warning));
}

#[test]
fn the_vitals_of_other_releases_are_readable() {
    let vitals = serde_json::from_str::<Vitals>(r#"{"stalled_workers":0,"later":{}}"#);
    assert_eq!(vitals.unwrap(), Vitals::default());
}

#[test]
fn each_code_has_exactly_one_alert() {
    let rules = include_str!("../../../../../config-examples/monitoring/alerts.yml");
    let selected = |operator: &str| {
        let lists = rules
            .split(operator)
            .skip(1)
            .filter_map(|it| it.split('"').next());
        Vec::from_iter(lists.flat_map(|it| it.split('|')))
    };
    let (mut own, mut excluded) = (selected("(skein_problem{code=\""), selected("code!~\""));
    assert!(
        own.iter()
            .all(|it| Code::ALL.iter().any(|code| code.as_str() == *it))
    );
    own.sort_unstable();
    excluded.sort_unstable();
    assert!(own.is_sorted_by(|a, b| a < b), "a code has two alerts");
    assert_eq!(
        own, excluded,
        "SkeinProblem must cover exactly the other codes"
    );
}

proptest! {
    /// The counts may come from an agent, so any value must be safe.
    #[test]
    fn the_servers_list_what_an_agent_finds_for_itself(
        counts in prop::collection::vec((any::<u64>(), any::<u64>(), 0..64_u32), 0..8),
    ) {
        let counts = Vec::from_iter(counts.iter().map(|it| (it.0 >> it.2, it.1 >> it.2)));
        let mut facts = with_flows(&[flow("web", &[(9, 0)])]);
        facts.nodes[2].symptoms.as_mut().unwrap().flows.push(flow("api", &counts));
        let everywhere = listed(&facts);
        (facts.is_agent, facts.has_quorum) = (true, false);
        facts.nodes.drain(..2);
        prop_assert_eq!(listed(&facts), everywhere);
    }
}

#[test]
fn a_loop_is_charged_to_the_config_and_not_to_the_application() {
    let facts = with_flows(&[FlowErrors {
        flags: vec!["LD".to_owned()],
        ..flow("api", &[(16, 16)])
    }]);
    assert_eq!(listed(&facts), ["requests-failing VirtualHost/shop"]);
    let problem = format!("{:?}", examine(&facts).problems[0]);
    assert!(
        problem.contains("Listener") && !problem.contains("application"),
        "{problem}"
    );
}
