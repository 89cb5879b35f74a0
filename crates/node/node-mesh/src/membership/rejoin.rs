//! Prepares a node to rejoin its mesh as a new member: its Raft log is corrupt, or the autopilot
//! has removed it from a mesh with the built-in CA.
//!
//! Discarding the log discards votes and acknowledged entries. That is safe only once a leader with
//! a quorum has confirmed the membership, because that leader has every committed entry.

use std::time::Duration;

use mesh_gossip::Gossip;
use node_base::blocking;
use node_base::state::info::NodeInfo;
use node_base::state::store::StoreState;
use store_disk::StagingError;
use store_server::JoinError;
use tls::Dialer;
use tokio::sync::watch;

use crate::membership::MembershipStatus;
use crate::membership::secure::Enrolled;

/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after the disk has failed to take a new node id.
const STAGING_RETRY_DELAY: Duration = Duration::from_secs(10);

/// The peer addresses at which to look for the leader.
pub(crate) fn other_peers(
    info: &NodeInfo,
    gossip: &Gossip,
    enrolled: Option<&Enrolled>,
) -> Vec<String> {
    if let Some(enrolled) = enrolled {
        return enrolled.other_peers(info.options.name.as_str());
    }
    let peers = gossip.peers().borrow().clone();
    let peer_addrs = peers.alive().filter_map(|it| it.metadata.identity.peer());
    peer_addrs.map(|address| address.to_string()).collect()
}

/// Whether there are other nodes that may have the data that this one lost.
pub fn has_peers(info: &NodeInfo, enrolled: Option<&Enrolled>) -> bool {
    let has_peers = match enrolled {
        Some(enrolled) => !enrolled.other_peers(info.options.name.as_str()).is_empty(),
        None => info.has_known_peers || !info.options.join.is_empty(),
    };
    info.mesh_id().is_some() && has_peers
}

/// Waits until a leader has confirmed this node's membership and a new identity is staged on disk.
/// Never returns if the node was removed. Obstacles are reported in `state`, appended to `error`.
pub async fn prepare(
    info: &NodeInfo,
    gossip: &Gossip,
    enrolled: Option<&Enrolled>,
    tls: Option<&Dialer>,
    state: &watch::Sender<StoreState>,
    error: &str,
) {
    let Some(mesh) = info.mesh_id() else {
        return std::future::pending().await;
    };
    let member = info.member();
    loop {
        let peer_addrs = other_peers(info, gossip, enrolled);
        let confirmed = match store_server::request_rejoin(tls, &peer_addrs, &member, mesh).await {
            // The identity is valid, so the server may return as a new member.
            Err(JoinError::Removed(_)) if enrolled.is_some() => Ok(()),
            result => result.map(drop),
        };
        match confirmed {
            Ok(()) => {
                let Err(reason) = stage_new_id(info).await else {
                    return;
                };
                report(
                    state,
                    format!("{error}; failed to prepare the rejoin: {reason}"),
                );
            }
            Err(JoinError::Removed(reason) | JoinError::Revoked(reason)) => {
                tracing::error!(error = %reason, "removed from the mesh");
                report(state, reason);
                return std::future::pending().await;
            }
            Err(JoinError::Refused(reason)) => {
                report(
                    state,
                    format!("{error}; the mesh rejected the rejoin: {reason}"),
                );
            }
            Err(reason @ JoinError::Unavailable(_)) => {
                tracing::debug!(%reason, "no quorum is reachable yet");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Waits until the store cluster has dropped this server without revoking it, and a new node id is
/// staged on disk.
pub async fn prepare_return(info: &NodeInfo, mut status: watch::Receiver<MembershipStatus>) {
    if status.wait_for(|it| it.needs_new_id).await.is_err() {
        return std::future::pending().await;
    }
    while let Err(error) = stage_new_id(info).await {
        tracing::error!(%error, "failed to prepare the return as a new member; retrying");
        tokio::time::sleep(STAGING_RETRY_DELAY).await;
    }
}

/// Stages an empty store with a new node id, which replaces the current one at the next restart of
/// the control plane.
async fn stage_new_id(info: &NodeInfo) -> Result<(), StagingError> {
    let data_dir = info.data_dir.clone();
    blocking::run(move || data_dir.prepare_new_identity()).await
}

fn report(state: &watch::Sender<StoreState>, error: String) {
    state.send_if_modified(|state| {
        let is_new = !matches!(state, StoreState::Failed(current) if **current == *error);
        *state = StoreState::Failed(error.into());
        is_new
    });
}
