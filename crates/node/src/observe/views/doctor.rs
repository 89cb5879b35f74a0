//! The `doctor` view: measures every node, and hands the facts to the checks.

use std::collections::BTreeMap;

use control_api::v1;
use mesh_report::doctor::{Facts, NodeFacts, Probe, examine};
use mesh_report::report::ReportRequest;
use mesh_report::view::{Doctor, Origin, Xds};

use crate::mesh::reports::{Fetched, Reporters};
use crate::observe::views::certificates;
use crate::observe::views::context::Context;

/// The fastest of this many requests counts. The first may have to open a connection.
const ROUNDS: usize = 3;
/// Each query calls every node several times, and the results change slowly.
const REFRESH_MS: u64 = 10_000;

/// What the nodes have responded.
pub(super) struct Measurements {
    probes: BTreeMap<String, Probe>,
    certificates: Fetched,
}

pub(super) async fn measure(reporters: &Reporters) -> Measurements {
    let certificates = reporters.all(&certificates::request()).await;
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
    Measurements {
        probes,
        certificates,
    }
}

pub(super) fn build(context: &Context, measurements: &Measurements, xds: Xds) -> Doctor {
    let status = &context.status;
    let used = status.live_bytes.saturating_mul(100);
    let nodes = status.nodes.iter().map(|it| node_facts(it, measurements));
    let findings = examine(&Facts {
        measured_from: status.answered_by.clone(),
        has_quorum: status.has_quorum,
        voters: context.voters,
        failure_tolerance: context.failure_tolerance.unwrap_or(0),
        quota_percent: used.checked_div(status.quota_bytes).unwrap_or(0),
        nodes: nodes.collect(),
        certificates: certificates::rows(context, &measurements.certificates),
        xds,
    });
    let worst = findings.iter().map(|finding| finding.outcome).max();
    Doctor {
        origin: Origin {
            refresh_ms: REFRESH_MS,
            ..context.origin_of(&measurements.certificates)
        },
        outcome: worst.unwrap_or_default(),
        findings,
    }
}

fn node_facts(node: &v1::NodeStatus, measurements: &Measurements) -> NodeFacts {
    let refused = node.refused.iter();
    let refused = refused.map(|it| format!("{}: {}", it.resource, it.fault));
    let listeners = node.listeners.iter().filter(|it| !it.fault.is_empty());
    let listeners = listeners.map(|it| format!("Listener/{}: {}", it.name, it.fault));
    let mut missing = measurements.certificates.missing.iter();
    let missing = missing.find(|(name, _)| name.as_str() == node.name);
    let mut reports = measurements.certificates.reports.iter();
    let report = reports.find_map(|(name, it)| (name.as_str() == node.name).then_some(it));
    NodeFacts {
        name: node.name.clone(),
        version: node.version.clone(),
        is_down: node.state() == v1::ConfigState::Down,
        is_stale: node.state() == v1::ConfigState::Stale,
        refusals: refused.chain(listeners).collect(),
        service_problems: report
            .map(|it| it.service_problems.clone())
            .unwrap_or_default(),
        error: Some(node.store_fault.clone()).filter(|error| !error.is_empty()),
        missing: missing.map(|(_, reason)| reason.clone()),
        probe: measurements.probes.get(&node.name).copied(),
    }
}
