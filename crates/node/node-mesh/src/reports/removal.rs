//! The notice of a removal, which a server sends with a request for a report.

use futures_util::future::BoxFuture;
use mesh_identity::IdentityRecord;
use mesh_report::report::{Report, ReportRequest};
use node_trust::identity::authority::RemovalNotices;
use node_trust::identity::local::LocalIdentity;

use super::local::ReportPart;
use super::reporters::Reporters;

impl RemovalNotices for Reporters {
    fn send<'a>(&'a self, node: &'a IdentityRecord) -> BoxFuture<'a, bool> {
        Box::pin(async move {
            let request = ReportRequest {
                removal: Some(node.id.to_string()),
                ..ReportRequest::default()
            };
            let fetched = self.named(std::slice::from_ref(&node.name), &request).await;
            fetched.reports.values().any(|it| it.is_leaving)
        })
    }
}

impl ReportPart for LocalIdentity {
    fn fill(&self, request: &ReportRequest, report: &mut Report) {
        // A successor may have the name and the address of the node that is meant.
        if (request.removal.as_ref()).is_some_and(|it| *it == self.profile().id.to_string()) {
            self.expect_removal();
            report.is_leaving = true;
        }
    }
}
