//! Measures the nodes, and gathers the facts from which problems are found.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use control_api::{LOST_LOG_WARNING, REMOVED_WARNING, VOTER_WARNING, v1};
use mesh_report::doctor::{
    Facts, NodeFacts, NodeRole, Probe, Refusal, blocked_servers, mark_refusing_nodes_down,
    plan_dials,
};
use mesh_report::problem::Key;
use mesh_report::report::{Checkup, ReportRequest};
use mesh_report::sites;
use mesh_report::view::Xds;
use model::NodeName;
use model::reason::{Explanation, split_remedy};
use node_base::blocking;
use node_base::state::info::parse_client_address;
use node_config::staging::record;
use node_mesh::reports::{Fetched, Reporters};
use node_services::catalog::Catalog;
use proxy_secrets::certificate_names;
use proxy_syntax::Diagnostic;

use crate::status::metadata::explanation;
use crate::status::revision_clock::STALE_AFTER;
use crate::views::context::{Context, ViewSources};
use crate::views::{certificates, history, rollouts, settings};

/// The fastest of this many requests to a server counts. The first may have to open a connection.
const ROUNDS: usize = 3;
/// How much of each node's timeline a survey fetches. For this long after its start, a server also
/// fetches the earlier traffic of the mesh from the other servers.
const TIMELINE_SPAN: std::time::Duration = std::time::Duration::from_secs(60);
/// The newest versions, among which the cause of a problem is looked for.
pub(super) const VERSIONS_MAX: usize = 30;
/// The warnings of a node's status that other facts cover.
const COVERED_WARNINGS: [&str; 7] = [
    LOST_LOG_WARNING,
    REMOVED_WARNING,
    VOTER_WARNING,
    sites::INBOUND,
    sites::SERVICE_PORT,
    "containers",
    "gossip",
];

/// What the nodes have responded.
#[derive(Clone)]
pub(super) struct Measurements {
    pub(super) vitals: Arc<Vitals>,
    pub(super) checkups: Arc<Fetched>,
}

pub(super) struct Vitals {
    probes: BTreeMap<String, Probe>,
    pub(super) reports: Fetched,
}

/// Only `dialed_max` nodes dial each other, and servers come first. `rotation` selects the paths.
/// The status learns which client ports are blocked, and which data directories are full.
pub(super) async fn fetch_checkups(
    reporters: &Reporters,
    sources: &ViewSources,
    context: &Arc<Context>,
    dialed_max: usize,
    rotation: u16,
) -> Arc<Fetched> {
    let (context, services) = (Arc::clone(context), sources.services.clone());
    let plan = blocking::run(move || {
        let mut nodes = known_nodes(&context, &services);
        nodes.sort_by_key(|it| (it.role == NodeRole::Agent, !it.has_instances));
        nodes.truncate(dialed_max);
        (plan_dials(&nodes, rotation.into()), nodes)
    });
    let (plan, mut nodes) = plan.await;
    let fetched = Arc::new(reporters.checkups(plan).await);
    let reports = fetched.reports.iter();
    let full = reports.filter(|(_, it)| it.checkup.iter().any(Checkup::is_data_directory_full));
    let full = full.map(|(name, _)| name.to_string());
    {
        let known = &mut sources.status.surveyed.lock().full;
        // A missed report does not show that a directory has space again.
        known.retain(|name| fetched.missing.keys().any(|it| it.as_str() == name));
        known.extend(full);
    }
    if dialed_max > 0 {
        let checkups = Arc::clone(&fetched);
        let blocked = blocking::run(move || {
            for node in &mut nodes {
                node.checkup = checkup_of(&checkups, &node.name);
            }
            blocked_servers(&nodes)
        });
        let blocked = blocked.await;
        sources.status.surveyed.lock().blocked = blocked;
    }
    fetched
}

fn checkup_of(fetched: &Fetched, name: &str) -> Option<Checkup> {
    let report = fetched.reports.get(&name.parse::<NodeName>().ok()?)?;
    report.checkup.clone()
}

pub(super) async fn fetch_vitals(reporters: &Reporters) -> Vitals {
    let vitals = ReportRequest {
        vitals: true,
        ..ReportRequest::default()
    };
    let request = ReportRequest {
        settings: true,
        certificates: true,
        symptoms: true,
        // The charts need a node's traffic after it has gone, even if no dashboard was open.
        timeline: true,
        timeline_secs: Some(TIMELINE_SPAN.as_secs()),
        mesh_timeline: reporters.local().traffic.uptime() < TIMELINE_SPAN,
        ..vitals.clone()
    };
    let (reports, mut probes) = (reporters.all(&request).await, BTreeMap::new());
    keep_fastest(&mut probes, &reports);
    // Only servers' links are timed. A node that has just timed out would delay every round.
    let servers = reports
        .reports
        .iter()
        .filter(|it| it.1.vitals.is_some_and(|it| it.store.is_some()));
    let servers = Vec::from_iter(servers.map(|it| it.0.clone()));
    for _ in 0..ROUNDS {
        keep_fastest(&mut probes, &reporters.named(&servers, &vitals).await);
    }
    Vitals { probes, reports }
}

fn keep_fastest(probes: &mut BTreeMap<String, Probe>, fetched: &Fetched) {
    for (name, round_trip) in &fetched.round_trips {
        let Some(report) = fetched.reports.get(name) else {
            continue;
        };
        let probe = Probe {
            round_trip: round_trip.duration,
            sent_ms: round_trip.sent_ms,
            clock_ms: report.time_ms,
            vitals: report.vitals.unwrap_or_default(),
        };
        let fastest = probes.entry(name.to_string()).or_insert(probe);
        if probe.round_trip < fastest.round_trip {
            *fastest = probe;
        }
    }
}

/// All facts but those that take long to derive from the config. `context` must be newer than
/// the measurements.
pub(super) fn facts(
    sources: &ViewSources,
    context: &Context,
    measured: &Measurements,
    xds: Xds,
) -> Facts {
    let (status, reports) = (&context.status, &measured.vitals.reports);
    let (config, is_agent) = (&context.active.compiled.config, context.info.is_agent());
    let mut nodes = known_nodes(context, &sources.services);
    nodes.retain(|it| !is_agent || (it.name == status.answered_by && !it.is_down));
    add_measurements(&mut nodes, measured);
    sources.crashes.add_to(&mut nodes, Instant::now());
    mark_refusing_nodes_down(&mut nodes);
    let crashes = nodes
        .iter()
        .filter_map(|it| Some((it.name.clone(), it.crashes?)));
    sources.status.surveyed.lock().crashes = crashes.collect();
    let services = config.services.values().filter(|_| !is_agent);
    let mut services = Vec::from_iter(services.map(|it| sources.services.describe(it)));
    settings::add_reports(&mut services, reports);
    let active = context.image.as_ref().and_then(record::current);
    let used = (context.image.as_ref()).map_or(status.live_bytes, store_server::current_bytes);
    Facts {
        measured_from: status.answered_by.clone(),
        time_ms: context.origin.time_ms,
        is_agent,
        began: began(sources, &nodes, context.origin.time_ms),
        changes: history::newest(context, VERSIONS_MAX),
        rollout: rollouts::newest(context),
        is_rollout_stuck: active.is_some_and(|it| {
            it.rollout.state == rollout::State::Paused || it.rollout.revert_error.is_some()
        }),
        has_quorum: status.has_quorum,
        is_removed: control_api::is_from_removed_server(status),
        voters: context.raft.voters.len(),
        mistaken_founding: sources.status.mistaken_founding(),
        is_changing_voters: context.raft.joint,
        quota_percent: used
            .saturating_mul(100)
            .checked_div(status.quota_bytes)
            .unwrap_or(0),
        store_bytes: (context.image.as_ref()).map_or(0, store_mvcc::Image::resident_bytes),
        nodes,
        certificates: certificates::rows(context, reports, None),
        xds,
        services,
        settings: settings::facts(config, reports),
        ..Facts::default()
    }
}

/// When each known problem began. A server that has just started learns it from the others.
fn began(sources: &ViewSources, nodes: &[NodeFacts], now_ms: u64) -> BTreeMap<Key, u64> {
    let mut began = sources.problems.began();
    let others = nodes
        .iter()
        .filter(|it| it.role != NodeRole::Agent && it.name != sources.info.options.name.as_str());
    for (key, age_ms) in others
        .flat_map(|it| &it.symptoms)
        .flat_map(|it| &it.problem_ages)
    {
        let theirs = now_ms.saturating_sub(*age_ms);
        let since_ms = began.entry(key.clone()).or_insert(theirs);
        *since_ms = theirs.min(*since_ms);
    }
    began
}

pub(super) fn diagnosed(diagnostic: &Diagnostic) -> Refusal {
    Refusal::explained(&diagnostic.resource, explanation(diagnostic))
}

fn reported(refusal: &v1::Refusal) -> Refusal {
    let explanation = if refusal.reason.is_empty() {
        split_remedy(&refusal.fault)
    } else {
        Explanation::new(&refusal.cause, &refusal.remedy)
    };
    Refusal::explained(&refusal.resource, explanation)
}

pub(super) fn uncovered_domains(context: &Context) -> Vec<Refusal> {
    let Some(image) = &context.image else {
        return Vec::new();
    };
    let config = context.config.at_least(image).checked.clone();
    let warnings = config.uncovered_domains(certificate_names);
    warnings.iter().map(diagnosed).collect()
}

/// Whether a node's stale config is a problem. A restarted agent is STALE until a server has
/// confirmed the config on its disk, and gossip has spread that.
fn lags(node: &v1::NodeStatus, now_ms: u64) -> bool {
    let is_recent = (now_ms / 1000).saturating_sub(node.since) <= STALE_AFTER.as_secs();
    node.state() == v1::ConfigState::Stale && !(node.role() == v1::Role::Agent && is_recent)
}

/// The facts that the status has.
pub(super) fn known_nodes(context: &Context, services: &Catalog) -> Vec<NodeFacts> {
    let hosts = services.service_ports();
    let name = |it: &v1::Warning| it.about.strip_prefix("name ").map(str::to_owned);
    let facts = |node: &v1::NodeStatus| {
        let refused = node.refused.iter().map(reported);
        let listeners = node.listeners.iter().filter(|it| !it.fault.is_empty());
        let listeners =
            listeners.map(|it| Refusal::new(&format!("Listener/{}", it.name), &it.fault));
        let voter = context.raft.voters.iter().position(|it| it.id.0 == node.id);
        NodeFacts {
            name: node.name.clone(),
            version: node.version.clone(),
            role: match node.role() {
                _ if voter.is_some() => NodeRole::Voter,
                v1::Role::Agent => NodeRole::Agent,
                _ => NodeRole::Learner,
            },
            is_down: node.state() == v1::ConfigState::Down,
            zone: node.zone.clone(),
            only_dials_out: node.warnings.iter().any(|it| it.about == sites::INBOUND),
            has_instances: hosts.contains_key(&node.name),
            has_loopback_client_port: (node.addresses.as_ref())
                .and_then(|it| parse_client_address(&it.client))
                .is_some_and(|it| it.host().is_loopback()),
            is_unseen: node.state() == v1::ConfigState::Unspecified,
            is_stale: lags(node, context.origin.time_ms),
            voter: (voter.and_then(|index| context.voters.get(index).cloned())).unwrap_or_default(),
            refusals: refused.chain(listeners).collect(),
            config_warnings: (node.warnings.iter())
                .filter(|it| !COVERED_WARNINGS.contains(&&*it.about) && name(it).is_none())
                .map(|it| Refusal::new(&it.about, &it.fault))
                .collect(),
            dns_errors: (node.warnings.iter())
                .filter_map(|it| Some((name(it)?, it.fault.clone())))
                .collect(),
            has_store_stopped: node.state() == v1::ConfigState::Stale
                && node.role() == v1::Role::None
                && !node.store_fault.is_empty(),
            has_lost_log: control_api::has_lost_log(node),
            error: Some(node.store_fault.clone()).filter(|error| !error.is_empty()),
            ..NodeFacts::default()
        }
    };
    context.status.nodes.iter().map(facts).collect()
}

fn add_measurements(nodes: &mut [NodeFacts], measured: &Measurements) {
    // Of a replaced node and its successor, the live one has responded.
    let mut by_name: BTreeMap<NodeName, &mut NodeFacts> = BTreeMap::new();
    for node in nodes {
        if let Ok(name) = node.name.parse::<NodeName>()
            && by_name.get(&name).is_none_or(|it| it.is_down)
        {
            by_name.insert(name, node);
        }
    }
    let Vitals { probes, reports } = &*measured.vitals;
    for (name, node) in by_name {
        let missing = reports.missing.get(&name);
        node.missing = missing
            .or_else(|| measured.checkups.missing.get(&name))
            .cloned();
        node.probe = probes.get(&node.name).copied();
        node.checkup = checkup_of(&measured.checkups, &node.name);
        if let Some(report) = reports.reports.get(&name) {
            node.service_problems.clone_from(&report.service_problems);
            node.symptoms.clone_from(&report.symptoms);
        }
        // The status is newer than the reports, so it may know of a restart that they have missed.
        node.is_down |= reports.stopped.contains(&name);
        // A response outweighs gossip.
        if node.is_down || node.is_unseen {
            (node.is_down, node.is_unseen) =
                (node.is_down && node.probe.is_none(), node.probe.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_agent_may_be_stale_for_a_moment() {
        let stale = |role: v1::Role, since| v1::NodeStatus {
            role: role.into(),
            state: v1::ConfigState::Stale.into(),
            since,
            ..v1::NodeStatus::default()
        };
        assert!(!lags(&stale(v1::Role::Agent, 100), 102_900));
        assert!(lags(&stale(v1::Role::Agent, 100), 103_000));
        assert!(lags(&stale(v1::Role::Agent, 0), 100_000));
        assert!(lags(&stale(v1::Role::Follower, 100), 100_000));
    }

    #[test]
    fn a_node_that_returns_during_a_survey_was_down_and_a_silent_one_was_not() {
        let names = ["restarted", "silent"];
        let [restarted, silent] = names.map(|it| it.parse::<NodeName>().unwrap());
        let reports = Fetched {
            missing: [(restarted.clone(), String::new()), (silent, String::new())].into(),
            stopped: [restarted].into(),
            ..Fetched::default()
        };
        let measured = Measurements {
            vitals: Arc::new(Vitals {
                probes: BTreeMap::new(),
                reports,
            }),
            checkups: Arc::default(),
        };
        let mut nodes = names.map(|name| NodeFacts {
            name: name.to_owned(),
            ..NodeFacts::default()
        });
        add_measurements(&mut nodes, &measured);
        assert_eq!(nodes.map(|it| it.is_down), [true, false]);
    }
}
