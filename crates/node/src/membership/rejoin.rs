//! Prepares a node whose Raft log is corrupt to rejoin its mesh as a new member.
//!
//! Discarding the log discards votes and acknowledged entries. That is safe only once a leader with
//! a quorum has confirmed the membership, because that leader has every committed entry.

use std::time::Duration;

use mesh_gossip::Gossip;
use store_server::JoinError;
use tls::Dialer;
use tokio::sync::watch;

use crate::blocking;
use crate::state::info::NodeInfo;
use crate::state::store::StoreState;

/// The delay between attempts.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Whether there are other nodes that may have the data that this one lost.
pub(crate) fn has_peers(info: &NodeInfo) -> bool {
    info.mesh_id().is_some() && (info.has_known_peers || !info.options.join.is_empty())
}

/// Waits until a leader has confirmed this node's membership and a new identity is staged on disk.
/// Never returns if the node was removed. Obstacles are reported in `state`, appended to `error`.
pub(crate) async fn prepare(
    info: &NodeInfo,
    gossip: &Gossip,
    tls: Option<&Dialer>,
    state: &watch::Sender<StoreState>,
    error: &str,
) {
    let Some(mesh) = info.mesh_id() else {
        return std::future::pending().await;
    };
    let member = info.member();
    loop {
        let peers = gossip.peers().borrow().clone();
        let peer_addrs = peers.alive().filter_map(|it| it.metadata.identity.peer());
        let peer_addrs: Vec<String> = peer_addrs.map(|address| address.to_string()).collect();
        match store_server::request_rejoin(tls, &peer_addrs, &member, mesh).await {
            Ok(_) => {
                let data_dir = info.data_dir.clone();
                let Err(reason) = blocking::run(move || data_dir.prepare_new_identity()).await
                else {
                    return;
                };
                report(
                    state,
                    format!("{error}; failed to prepare the rejoin: {reason}"),
                );
            }
            Err(JoinError::Removed(reason)) => {
                tracing::error!(fault = %reason, "removed from the mesh");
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
                tracing::debug!(why = %reason, "no quorum is reachable yet");
            }
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

fn report(state: &watch::Sender<StoreState>, error: String) {
    state.send_if_modified(|state| {
        let is_new = !matches!(state, StoreState::Failed(current) if **current == *error);
        *state = StoreState::Failed(error.into());
        is_new
    });
}
