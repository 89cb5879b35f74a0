//! `Reports.Get` between servers, at both ends.

use std::sync::Arc;

use bytes::Bytes;
use control_api::report::reports_client::ReportsClient;
use control_api::report::{GetRequest, GetResponse, reports_server};
use model::{MeshId, NodeName};
use node_base::state::info::NodeInfo;
use store_server::PeerChannels;
use tonic::{Request, Response, Status};

use super::local::LocalReports;
use super::wire::{FetchError, MESSAGE_BYTES_MAX};

/// The metadata key for the caller's mesh id, as in every call between servers.
const MESH_KEY: &str = "skein-mesh-id";

/// Serves this node's report.
pub struct ReportService {
    pub(super) info: Arc<NodeInfo>,
    pub(super) local: LocalReports,
}

impl reports_server::Reports for ReportService {
    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        check_mesh(&request, self.info.mesh_id())?;
        match self.local.respond(request.into_inner().parts).await {
            Ok(report) => Ok(Response::new(GetResponse {
                report,
                node: self.info.options.name.to_string(),
            })),
            Err(FetchError::TooLarge) => Err(Status::resource_exhausted(
                "skein: the report is too large; ask for fewer parts",
            )),
            Err(_) => Err(Status::invalid_argument(
                "skein: the request for a report is malformed",
            )),
        }
    }
}

/// Without TLS, the mesh id is all that a peer port checks, so the error does not reveal it.
fn check_mesh<T>(request: &Request<T>, ours: Option<MeshId>) -> Result<(), Status> {
    let theirs = request.metadata().get(MESH_KEY);
    let theirs = theirs.and_then(|value| value.to_str().ok()?.parse::<MeshId>().ok());
    match theirs.is_some() && theirs == ours {
        true => Ok(()),
        false => Err(Status::failed_precondition(
            "skein: this node does not belong to the caller's mesh",
        )),
    }
}

fn request_of<T>(mesh: Option<MeshId>, message: T) -> Request<T> {
    let mut request = Request::new(message);
    if let Some(mesh) = mesh {
        let text = mesh.to_string().parse().expect("hex digits are ASCII");
        request.metadata_mut().insert(MESH_KEY, text);
    }
    request
}

/// The report of the server at `address`, which must be `name`.
pub(super) async fn get(
    channels: &PeerChannels,
    mesh: Option<MeshId>,
    name: &NodeName,
    address: &str,
    parts: Bytes,
) -> Result<Bytes, FetchError> {
    let client = ReportsClient::new(channels.get(address)?);
    let mut client = client.max_decoding_message_size(MESSAGE_BYTES_MAX);
    let request = request_of(mesh, GetRequest { parts });
    let response = client.get(request).await?.into_inner();
    if response.node != name.as_str() {
        return Err(FetchError::Call(format!("another node is at {address}")));
    }
    Ok(response.report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_caller_of_the_same_mesh_gets_a_report() {
        let passes = |theirs: Option<MeshId>, ours: Option<MeshId>| {
            check_mesh(&request_of(theirs, ()), ours).is_ok()
        };
        let (one, other) = (Some(MeshId(1)), Some(MeshId(2)));
        assert!(passes(one, one));
        assert!(!passes(other, one) && !passes(None, one) && !passes(None, None));
    }
}
