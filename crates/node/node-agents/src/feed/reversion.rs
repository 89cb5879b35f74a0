//! Recognizes an agent that has seen history which the servers have lost.

use std::time::SystemTime;

use control_api::agent as pb;
use model::{ConfigRevision, NodeName};
use node_base::state::stamp;
use store_mvcc::Image;
use store_server::StoreServer;
use tonic::Status;
use tonic::metadata::MetadataMap;

/// If the agent comes from a lost history of this mesh, reports that, skips revisions, and resets
/// the position in `request`. Its digests then yield the difference. `reported` is its stamp.
///
/// # Errors
/// The agent is ahead of this server, and no quorum has confirmed why.
pub(super) async fn resynchronize(
    server: &StoreServer,
    agent: &NodeName,
    request: &mut pb::SubscribeRequest,
    reported: Option<u64>,
) -> Result<(), Status> {
    let (revision, version) = (request.revision, ConfigRevision(request.config_revision));
    let confirmed = reported.filter(|it| *it != stamp::UNCONFIRMED);
    let lacks_position = |image: &Image| {
        revision > image.revision()
            || (revision > 0 && image.end_of_gap(revision).is_some())
            || version > image.config_revision()
            || stamp::differs(image, version, confirmed)
    };
    if !lacks_position(&server.store().image()) {
        return Ok(());
    }
    // This server may only be lagging. A linearizable read has all that any server can have sent.
    let deadline = server.leader_deadline(&MetadataMap::new());
    let image = server.linearizable_image(deadline).await?;
    if !lacks_position(&image) {
        return Ok(());
    }
    server.store().report_loss(&format!("agent {agent}"));
    server.skip_for_agent(revision, SystemTime::now()).await?;
    request.revision = 0;
    // A 0.4 agent ignores a lower version, and every agent ignores version 0. It would keep its
    // config but lose that config's endpoints, so it has to wait.
    if reported.is_some() {
        request.config_revision = request.config_revision.min(1);
    }
    Ok(())
}
