//! The `doctor` view: a survey on demand, with advice on how the mesh is set up.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use control_api::v1;
use mesh_report::doctor::{Examination, Facts, examine, examine_stop};
use mesh_report::report::ReportRequest;
use mesh_report::view::{Doctor, Origin, Outcome, ViewError, Xds};
use model::NodeName;
use node_config::{boundary, migration};
use node_mesh::reports::{Fetched, Reporters};
use proxy_syntax::Diagnostic;

use crate::views::cache::Cached;
use crate::views::context::{Context, ViewSources};
use crate::views::parameters::Parameters;
use crate::views::survey::{self, Measurements, Vitals, fetch_checkups, fetch_vitals};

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
        let checkups = Box::pin(fetch_checkups(
            &reporters,
            sources,
            context,
            usize::MAX,
            rand::random(),
        ));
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

/// With the parameter `can_stop`, asks that node for its machine's addresses, and then the other
/// nodes for the clusters that depend on them.
pub(super) async fn fetch_stranded(
    reporters: &Reporters,
    context: &Context,
    parameters: &Parameters,
) -> Fetched {
    let (name, nodes) = (parameters.text("can_stop"), &context.status.nodes);
    let (stopping, others): (Vec<&v1::NodeStatus>, Vec<_>) =
        nodes.iter().partition(|it| name == Some(it.name.as_str()));
    if stopping.is_empty() {
        return Fetched::default();
    }
    let request = ReportRequest {
        machine: true,
        ..ReportRequest::default()
    };
    let own = reporters.named(&names(&stopping), &request).await;
    let mut machine = Vec::from_iter(own.reports.into_values().flat_map(|it| it.machine));
    // Behind a NAT no interface has this address, and a node of 0.6 reports no other.
    let advertised = stopping.iter().filter_map(|it| it.addresses.as_ref());
    let advertised = advertised.filter_map(|it| it.gossip.parse::<SocketAddr>().ok());
    machine.extend(advertised.map(|it| it.ip()));
    let request = ReportRequest {
        stopping_machine: Some(machine),
        ..ReportRequest::default()
    };
    reporters.named(&names(&others), &request).await
}

fn names(nodes: &[&v1::NodeStatus]) -> Vec<NodeName> {
    nodes.iter().filter_map(|it| it.name.parse().ok()).collect()
}

pub(super) fn build(
    sources: &ViewSources,
    measured: &Measurements,
    stranded: &Fetched,
    xds: Xds,
    parameters: &Parameters,
) -> Doctor {
    // Not the query's context, which is older than the measurements.
    let context = Context::new(sources);
    let mut facts = Facts {
        is_migration_pending: context.image.as_ref().is_some_and(migration::is_pending),
        uncovered_domains: survey::uncovered_domains(&context),
        boundary_errors: Vec::from_iter(boundary_errors(&context).iter().map(survey::diagnosed)),
        ..survey::facts(sources, &context, measured, xds)
    };
    for node in &mut facts.nodes {
        let name = node.name.parse::<NodeName>().ok();
        let report = name.and_then(|it| stranded.reports.get(&it));
        node.stranded_clusters = report.and_then(|it| it.stranded_clusters.clone());
    }
    let stopping = parameters.text("can_stop");
    let Examination { findings, problems } = match stopping {
        Some(name) => Examination {
            findings: examine_stop(&facts, &facts.services, name),
            problems: Vec::new(),
        },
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
            ..context.origin_of(&measured.vitals.reports)
        },
        outcome,
        findings,
        problems,
        can_stop: stopping.map(|_| outcome != Outcome::Failure),
    }
}

pub(super) fn boundary_errors(context: &Context) -> Vec<Diagnostic> {
    let Some(image) = &context.image else {
        return Vec::new();
    };
    let config = context.config.at_least(image).checked.clone();
    let addresses = context.status.nodes.iter().flat_map(|it| &it.addresses);
    let addresses = addresses.map(|it| it.gossip.parse());
    let ips = addresses.flatten().map(|it: SocketAddr| it.ip());
    boundary::survey(image, &config, ips.collect())
}
