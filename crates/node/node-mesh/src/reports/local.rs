//! Builds this node's report.

use std::sync::Arc;

use bytes::Bytes;
use mesh_health::Reports;
use mesh_report::report::{Report, ReportRequest};
use node_base::blocking;
use node_base::net::routes::machine_addresses;
use node_base::state::active_config::ActiveConfig;
use node_base::state::event_log::EventLog;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::assessment_log::AssessmentLog;
use super::replayer::Replayer;
use super::traffic_log::TrafficLog;
use super::wire::{self, FetchError};

/// Fills in parts of the report that do not come from the proxy.
pub trait ReportPart: Send + Sync {
    /// Sets its parts if `request` selects them. Runs on the blocking pool.
    fn fill(&self, request: &ReportRequest, report: &mut Report);
}

impl ReportPart for EventLog {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        if request.events {
            report.events.extend(self.recent());
        }
    }
}

/// The sources of this node's report. Clones share them.
#[derive(Clone)]
pub struct LocalReports {
    pub traffic: TrafficLog,
    active: watch::Receiver<Arc<ActiveConfig>>,
    /// The results of this node's own health checks.
    verdicts: watch::Receiver<Arc<Reports>>,
    replayer: Replayer,
    pub assessments: AssessmentLog,
    parts: Arc<Mutex<Vec<Arc<dyn ReportPart>>>>,
}

impl LocalReports {
    pub fn new(
        traffic: TrafficLog,
        active: watch::Receiver<Arc<ActiveConfig>>,
        verdicts: watch::Receiver<Arc<Reports>>,
        replayer: Replayer,
    ) -> Self {
        Self {
            traffic,
            active,
            verdicts,
            replayer,
            assessments: AssessmentLog::default(),
            parts: Arc::default(),
        }
    }

    pub fn add_part(&self, part: Arc<dyn ReportPart>) {
        self.parts().push(part);
    }

    /// Builds the report on the blocking pool, because the work grows with the config.
    pub(super) async fn report(&self, request: &ReportRequest) -> Report {
        let (local, mut request) = (self.clone(), request.clone());
        let proposal = request.proposal.take();
        request.settings |= proposal.is_some();
        let mut report = blocking::run(move || local.build(&request)).await;
        if let Some(proposal) = proposal {
            let replay = self
                .replayer
                .clone()
                .replay(proposal, report.settings.clone());
            report.impact = Some(replay.await.map_err(|error| error.to_string()));
        }
        report
    }

    /// Responds to another node's request, with both in their wire form.
    pub(super) async fn respond(&self, request: Bytes) -> Result<Bytes, FetchError> {
        let request = blocking::run(move || serde_json::from_slice::<ReportRequest>(&request));
        let request = request.await?;
        let report = self.report(&request).await;
        blocking::run(move || wire::encode(&report)).await
    }

    fn build(&self, request: &ReportRequest) -> Report {
        // Read first, so that a caller knows that all later traffic saw this revision.
        let config_revision = self.active.borrow().revision();
        let mut report = Report {
            config_revision,
            ..self.traffic.report(request)
        };
        let proxy = &self.traffic.proxy;
        if request.availability {
            report.availability = proxy.availability(&request.clusters);
        }
        if request.endpoints {
            let verdicts = self.verdicts.borrow().clone();
            report.endpoints = proxy.endpoints(request, &verdicts);
        }
        if request.machine {
            report.machine = machine_addresses();
            report.machine.retain(|it| !it.is_loopback());
        }
        if let Some(mut machine) = request.stopping_machine.clone() {
            // An address that both machines have, such as that of Docker's bridge, leads to this one.
            let own = machine_addresses();
            machine.retain(|it| !own.contains(it));
            report.stranded_clusters = Some(proxy.stranded_clusters(&machine));
        }
        if let Some(query) = &request.failures {
            report.failures = proxy.failures(query);
        }
        report.instances = request.instances.then(|| proxy.instance_traffic());
        if request.observed {
            report.observed = proxy.observed_calls();
        }
        if request.assessments {
            report.assessments = self.assessments.at(report.time_ms).clone();
        }
        let parts = self.parts().clone();
        for part in parts {
            part.fill(request, &mut report);
        }
        report
    }

    fn parts(&self) -> MutexGuard<'_, Vec<Arc<dyn ReportPart>>> {
        self.parts.lock()
    }
}
