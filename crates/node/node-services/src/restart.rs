//! Takes the requests of `skein restart`, which a server sends with a request for a report.

use mesh_report::report::{Report, ReportRequest, Traffic};
use node_mesh::reports::ReportPart;
use proxy_config::compiled::ResourceName;
use service_settings::deploy::CallCounts;

use crate::settings::{LocalSettings, RestartRequest};

/// Passes each request on to the holder's session.
pub struct RestartPart(pub LocalSettings);

impl ReportPart for RestartPart {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        let Some(restart) = &request.restart else {
            return;
        };
        let (namespace, name) = restart.service.split_once('/').unwrap_or_default();
        let service = ResourceName {
            namespace: namespace.into(),
            name: name.into(),
        };
        let request = RestartRequest {
            restarts: restart.restarts,
            is_forced: restart.is_forced,
            retries: restart.retries,
            checks_traffic: !restart.skips_traffic_check,
            author: restart.author.clone(),
            calls: (restart.calls.iter())
                .map(|(id, traffic)| (id.clone(), counts(traffic)))
                .collect(),
        };
        report.restart = Some(self.0.request_restart(&service, &restart.id, request));
    }
}

fn counts(traffic: &Traffic) -> CallCounts {
    CallCounts {
        started: traffic.requests,
        responses: (traffic.outcomes.total()).saturating_sub(traffic.outcomes.abandoned),
        errors: traffic.errors,
    }
}
