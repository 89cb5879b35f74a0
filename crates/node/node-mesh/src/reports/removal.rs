//! The notice of a removal, which a server sends with a request for a report.

use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_identity::IdentityRecord;
use mesh_report::report::{Report, ReportRequest};
use node_trust::identity::authority::RemovalNotices;
use node_trust::identity::local::LocalIdentity;

use super::local::ReportPart;
use super::reporters::Reporters;

impl RemovalNotices for Reporters {
    fn send<'a>(&'a self, node: &'a IdentityRecord) -> BoxFuture<'a, Option<Duration>> {
        Box::pin(async move {
            let request = ReportRequest {
                removal: Some(node.id.to_string()),
                ..ReportRequest::default()
            };
            let fetched = self.named(std::slice::from_ref(&node.name), &request).await;
            let delay_ms = fetched.reports.values().find_map(|it| it.removal_delay_ms);
            delay_ms.map(Duration::from_millis)
        })
    }
}

impl ReportPart for LocalIdentity {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        // A successor may have the name and the address of the node that is meant.
        if (request.removal.as_ref()).is_some_and(|it| *it == self.profile().id.to_string()) {
            report.removal_delay_ms = self.expect_removal().as_millis().try_into().ok();
        }
    }
}
