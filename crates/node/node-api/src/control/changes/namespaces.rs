//! `skein.change.v1.Namespaces`: the history of one namespace, and waiting for another's roll-out.

use std::time::SystemTime;

use control_api::change::namespaces_server::Namespaces;
use control_api::{QUEUE_KEY, change as pb};
use node_config::history::Access;
use node_config::staging::{gate, queue, record};
use node_trust::records::Records;
use proxy_config::Name;
use rollout::Audience;
use store_mvcc::Image;
use store_server::caller_of;
use tonic::{Request, Response, Status};

use super::ChangeService;
use crate::control::plan::refused;

/// Serves teams through one node's store.
#[derive(Clone)]
pub(crate) struct NamespaceService {
    pub(crate) changes: ChangeService,
    pub(crate) records: Records,
}

impl Namespaces for NamespaceService {
    async fn rollback(
        &self,
        call: Request<pb::NamespaceRollbackRequest>,
    ) -> Result<Response<pb::ChangeResponse>, Status> {
        let namespace = namespace(&call.get_ref().namespace)?;
        let call = call.map(|it| it.request.unwrap_or_default());
        self.changes.rollback_in(Some(namespace), call).await
    }

    async fn history(
        &self,
        call: Request<pb::NamespaceHistoryRequest>,
    ) -> Result<Response<pb::HistoryResponse>, Status> {
        let namespace = namespace(&call.get_ref().namespace)?;
        let call = call.map(|it| it.request.unwrap_or_default());
        self.changes.history_in(Some(namespace), call).await
    }

    async fn show(
        &self,
        call: Request<pb::NamespaceShowRequest>,
    ) -> Result<Response<pb::ShowResponse>, Status> {
        let namespace = namespace(&call.get_ref().namespace)?;
        let call = call.map(|it| it.request.unwrap_or_default());
        self.changes.show_in(Some(namespace), call).await
    }

    async fn diff(
        &self,
        call: Request<pb::NamespaceDiffRequest>,
    ) -> Result<Response<pb::DiffResponse>, Status> {
        let namespace = namespace(&call.get_ref().namespace)?;
        let call = call.map(|it| it.request.unwrap_or_default());
        self.changes.diff_in(Some(namespace), call).await
    }

    async fn active(
        &self,
        call: Request<pb::ActiveRequest>,
    ) -> Result<Response<pb::ActiveResponse>, Status> {
        let read = |image: &Image, _: &Access<'_>| Ok(describe(image));
        self.changes.read(None, call, read).await
    }

    async fn contend(
        &self,
        call: Request<pb::ActiveRequest>,
    ) -> Result<Response<pb::ActiveResponse>, Status> {
        let server = &self.changes.server;
        let deadline = server.leader_deadline(call.metadata());
        let image = server.linearizable_image(deadline).await?;
        Access::new(&image, &caller_of(&call)).check_writer()?;
        if let Some(decision) = gate::hold::expire(&image, SystemTime::now())? {
            // If the record has changed in between, the client's next call decides again.
            self.records.commit(decision).await?;
        }
        let mut response = Response::new(describe(&image));
        if let Some(lease) = call.metadata().get(QUEUE_KEY) {
            let lease = lease.to_str().ok().and_then(|it| it.parse().ok());
            let lease =
                lease.ok_or_else(|| refused(&format!("{QUEUE_KEY}: expected a lease id")))?;
            let (mut ahead, joining) = queue::join(&image, lease)?;
            // Another client has joined first, and this one joins with its next call.
            if let Some(change) = joining
                && !self.records.commit(change).await?
            {
                ahead += 1;
            }
            response.metadata_mut().insert(QUEUE_KEY, ahead.into());
        }
        Ok(response)
    }
}

fn namespace(text: &str) -> Result<String, Status> {
    match text.parse::<Name>() {
        Ok(name) => Ok(name.to_string()),
        Err(error) => Err(refused(&format!("namespace: {error}"))),
    }
}

fn describe(image: &Image) -> pb::ActiveResponse {
    let Some(current) = record::current(image) else {
        return pb::ActiveResponse::default();
    };
    pb::ActiveResponse {
        version: current.version().0,
        staged: current.is_staged(),
        staged_nodes: match current.rollout.audience() {
            Audience::All => Vec::new(),
            Audience::Nodes(nodes) => nodes.iter().map(ToString::to_string).collect(),
        },
    }
}
