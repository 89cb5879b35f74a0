//! The error for a joining machine while the mesh has no quorum.

use control_api::identity::TokenProof;
use mesh_identity::client::NO_QUORUM_REFUSAL;
use mesh_identity::unix_now;
use mesh_report::quorum::{QuorumLoss, Voter};
use store_mvcc::Image;
use store_server::MemberState;
use tonic::{Code, Status};

use crate::identity::authority::Authority;
use crate::identity::{errors, tokens};

/// A linearizable image. Without a quorum, the holder of a usable token learns which servers are down.
pub(super) async fn image(
    authority: &Authority,
    proof: Option<&TokenProof>,
) -> Result<Image, Status> {
    let error = match authority.records.image().await {
        Ok(image) => return Ok(image),
        Err(error) => error,
    };
    let status = authority.server.store().status();
    if status.quorum || status.voters.len() < 2 {
        return Err(error);
    }
    let token = tokens::authenticate(&authority.records.local_image(), proof);
    let is_usable = token.is_ok_and(|it| tokens::check_usable(&it.value, unix_now()).is_ok());
    let liveness = authority.server.liveness();
    let loss = QuorumLoss::new(status.voters.iter().map(|voter| Voter {
        name: &voter.name,
        is_down: voter.id != status.id && liveness.state(voter.id) != MemberState::Alive,
        has_lost_log: false,
    }));
    let remedy = loss.remedy();
    let message = if !is_usable {
        "no quorum; `skein status` on a server shows why".to_owned()
    } else if loss.lacks_majority() {
        format!("{loss}; {remedy}; a server needs the data directory that it joined with")
    } else {
        format!("{loss}; {remedy}")
    };
    Err(errors::refusal(
        Code::Unavailable,
        NO_QUORUM_REFUSAL,
        message,
    ))
}
