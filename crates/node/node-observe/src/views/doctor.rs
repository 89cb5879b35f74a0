//! The `doctor` view: measures every node, and hands the facts to the checks.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::v1;
use mesh_report::doctor::{Facts, NodeFacts, NodeRole, Probe, examine, examine_stop, plan_dials};
use mesh_report::report::ReportRequest;
use mesh_report::sites;
use mesh_report::view::{Doctor, Origin, Outcome, ViewError, Xds};
use model::NodeName;
use node_base::blocking;
use node_config::boundary;
use node_mesh::reports::{Fetched, Reporters};
use node_services::catalog::Catalog;
use proxy_config::compiled::Edition;
use proxy_secrets::certificate_names;

use crate::views::cache::Cached;
use crate::views::context::{Context, ViewSources};
use crate::views::parameters::Parameters;
use crate::views::{certificates, settings};

/// The fastest of this many requests counts. The first may have to open a connection.
const ROUNDS: usize = 3;
/// Each query calls every node several times, and the results change slowly.
const REFRESH_MS: u64 = 10_000;
/// How long viewers share the nodes' vitals and certificates.
const VITALS_LIFETIME: Duration = Duration::from_secs(1);
/// How long they share the checkups, for which every node dials others.
const CHECKUP_LIFETIME: Duration = Duration::from_secs(30);

/// Takes measurements, and shares them between queries.
#[derive(Default)]
pub(super) struct Examiner {
    vitals: Cached<Vitals>,
    /// With the ids of the nodes that were down, whose ports may have opened since.
    checkups: Cached<(Vec<u64>, Arc<Fetched>)>,
    /// For commands, which must not wait for a viewer. With the start of the measurement.
    fresh: Cached<(Instant, Measurements)>,
}

/// What the nodes have responded.
#[derive(Clone)]
pub(super) struct Measurements {
    vitals: Arc<Vitals>,
    checkups: Arc<Fetched>,
}

struct Vitals {
    probes: BTreeMap<String, Probe>,
    certificates: Fetched,
}

impl Examiner {
    /// Everything runs concurrently, so that unresponsive nodes cost one timeout.
    pub(super) async fn measure(
        &self,
        sources: &ViewSources,
        context: &Arc<Context>,
        parameters: &Parameters,
    ) -> Result<Measurements, ViewError> {
        let stopping = parameters.text("can_stop");
        stopping.map(|name| context.check_node(name)).transpose()?;
        let is_fresh = parameters.choice("fresh", &[("true", true), ("false", false)])?;
        let (reporters, arrived) = (sources.reporters.including_unseen(), Instant::now());
        let vitals = Box::pin(fetch_vitals(&reporters));
        let checkups = Box::pin(fetch_checkups(&reporters, sources, context));
        if stopping.is_some() || is_fresh == Some(true) {
            let load = async {
                let started = Instant::now();
                let (vitals, checkups) = tokio::join!(vitals, checkups);
                let vitals = Arc::new(vitals);
                (
                    (started, Measurements { vitals, checkups }),
                    VITALS_LIFETIME,
                )
            };
            return Ok(self.fresh.get(|it| it.0 >= arrived, load).await.1.clone());
        }
        let down = context
            .status
            .nodes
            .iter()
            .filter(|it| it.state() == v1::ConfigState::Down);
        let down: Vec<u64> = down.map(|it| it.id).collect();
        let vitals = async { (vitals.await, VITALS_LIFETIME) };
        let checkups = async { ((down.clone(), checkups.await), CHECKUP_LIFETIME) };
        let (vitals, checkups) = tokio::join!(
            self.vitals.get(|_| true, vitals),
            self.checkups.get(|it| it.0 == down, checkups)
        );
        Ok(Measurements {
            vitals,
            checkups: Arc::clone(&checkups.1),
        })
    }
}

async fn fetch_checkups(
    reporters: &Reporters,
    sources: &ViewSources,
    context: &Arc<Context>,
) -> Arc<Fetched> {
    let (context, services) = (Arc::clone(context), sources.services.clone());
    let plan = blocking::run(move || {
        let nodes = known_nodes(&context, &services);
        plan_dials(&nodes, rand::random::<u16>().into())
    });
    Arc::new(reporters.checkups(plan.await).await)
}

async fn fetch_vitals(reporters: &Reporters) -> Vitals {
    let request = ReportRequest {
        settings: true,
        ..certificates::request()
    };
    let certificates = reporters.all(&request).await;
    // A node that has just timed out would delay every round.
    let names: Vec<_> = certificates.reports.keys().cloned().collect();
    let request = ReportRequest {
        vitals: true,
        ..ReportRequest::default()
    };
    let mut probes: BTreeMap<String, Probe> = BTreeMap::new();
    for _ in 0..ROUNDS {
        let fetched = reporters.named(&names, &request).await;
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
    Vitals {
        probes,
        certificates,
    }
}

pub(super) fn build(
    sources: &ViewSources,
    measured: &Measurements,
    xds: Xds,
    parameters: &Parameters,
) -> Doctor {
    // Not the query's context, which is older than the measurements.
    let context = Context::new(sources);
    let (status, certificates) = (&context.status, &measured.vitals.certificates);
    let used = status.live_bytes.saturating_mul(100);
    let mut nodes = known_nodes(&context, &sources.services);
    add_measurements(&mut nodes, measured);
    let advice = |it| {
        format!(
            "the mesh keeps the defaults of {it}; {}",
            Edition::UPGRADE_ADVICE
        )
    };
    let services = context.active.compiled.config.services.values();
    let mut services = Vec::from_iter(services.map(|it| sources.services.describe(it)));
    settings::add_reports(&mut services, certificates);
    let facts = Facts {
        measured_from: status.answered_by.clone(),
        has_quorum: status.has_quorum,
        voters: context.raft.voters.len(),
        failure_tolerance: context.failure_tolerance.unwrap_or(0),
        mistaken_founding: sources
            .status
            .other_mesh_warning()
            .filter(|_| status.config_revision == 0),
        is_changing_voters: context.raft.joint,
        outdated_defaults: outdated_edition(&context).map(advice),
        quota_percent: used.checked_div(status.quota_bytes).unwrap_or(0),
        nodes,
        certificates: certificates::rows(&context, certificates),
        uncovered_domains: uncovered_domains(&context),
        boundary_errors: boundary_errors(&context),
        xds,
        services,
        settings: settings::facts(&context.active.compiled.config, certificates),
    };
    let stopping = parameters.text("can_stop");
    let findings = match stopping {
        Some(name) => examine_stop(&facts, &facts.services, name),
        None => examine(&facts),
    };
    let outcome = findings
        .iter()
        .map(|it| it.outcome)
        .max()
        .unwrap_or_default();
    Doctor {
        origin: Origin {
            refresh_ms: REFRESH_MS,
            ..context.origin_of(certificates)
        },
        outcome,
        findings,
        can_stop: stopping.map(|_| outcome != Outcome::Failure),
    }
}

/// The mesh's edition, if there is a later one to switch to.
fn outdated_edition(context: &Context) -> Option<Edition> {
    let config = &context.active.compiled.config;
    Some(config.edition()).filter(|it| context.active.has_config() && *it < Edition::LATEST)
}

fn uncovered_domains(context: &Context) -> Vec<String> {
    let Some(image) = &context.image else {
        return Vec::new();
    };
    let config = context.config.at_least(image).checked.clone();
    let warnings = config.uncovered_domains(certificate_names);
    warnings.iter().map(ToString::to_string).collect()
}

fn boundary_errors(context: &Context) -> Vec<String> {
    let Some(image) = &context.image else {
        return Vec::new();
    };
    let config = context.config.at_least(image).checked.clone();
    let addresses = context.status.nodes.iter().flat_map(|it| &it.addresses);
    let addresses = addresses.map(|it| it.gossip.parse());
    let ips = addresses.flatten().map(|it: SocketAddr| it.ip());
    let errors = boundary::survey(image, &config, ips.collect());
    errors.iter().map(ToString::to_string).collect()
}

/// The facts that the status has.
fn known_nodes(context: &Context, services: &Catalog) -> Vec<NodeFacts> {
    let hosts = services.service_ports();
    let facts = |node: &v1::NodeStatus| {
        let refused = node.refused.iter();
        let refused = refused.map(|it| format!("{}: {}", it.resource, it.fault));
        let listeners = node.listeners.iter().filter(|it| !it.fault.is_empty());
        let listeners = listeners.map(|it| format!("Listener/{}: {}", it.name, it.fault));
        let votes = context.raft.voters.iter().any(|it| it.id.0 == node.id);
        let is_down = node.state() == v1::ConfigState::Down;
        // The status gives no reason for a voter that is down or has no store.
        let is_absent =
            votes && context.status.has_quorum && (is_down || node.role() == v1::Role::None);
        let absence = is_absent.then_some("it takes no part in Raft");
        NodeFacts {
            name: node.name.clone(),
            version: node.version.clone(),
            role: match node.role() {
                _ if votes => NodeRole::Voter,
                v1::Role::Agent => NodeRole::Agent,
                _ => NodeRole::Learner,
            },
            is_down,
            zone: node.zone.clone(),
            only_dials_out: node.warnings.iter().any(|it| it.about == sites::INBOUND),
            has_instances: hosts.contains_key(&node.name),
            is_unseen: node.state() == v1::ConfigState::Unspecified,
            is_stale: node.state() == v1::ConfigState::Stale,
            voter_problem: control_api::voter_problem(node)
                .or(absence)
                .map(str::to_owned),
            refusals: refused.chain(listeners).collect(),
            root_warnings: (node.warnings.iter())
                .filter(|it| it.fault.starts_with(mesh_report::FILES_ROOT_PREFIX))
                .map(|it| format!("{}: {}", it.about, it.fault))
                .collect(),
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
    let Vitals {
        probes,
        certificates,
    } = &*measured.vitals;
    for (name, node) in by_name {
        let missing = certificates.missing.get(&name);
        node.missing = missing
            .or_else(|| measured.checkups.missing.get(&name))
            .cloned();
        node.probe = probes.get(&node.name).copied();
        node.checkup = measured
            .checkups
            .reports
            .get(&name)
            .and_then(|it| it.checkup.clone());
        if let Some(report) = certificates.reports.get(&name) {
            node.service_problems.clone_from(&report.service_problems);
        }
        // A response outweighs gossip.
        if node.is_down || node.is_unseen {
            (node.is_down, node.is_unseen) =
                (node.is_down && node.probe.is_none(), node.probe.is_some());
        }
    }
}
