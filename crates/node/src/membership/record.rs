//! Keeps this node's member record up to date, and detects its removal from the store cluster.
//!
//! A node that was removed while it was offline is never contacted, so a member without a leader
//! asks whether it is still a member. Errors are logged once and then shown in the status. Only the
//! leader changes the membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use model::MeshId;
use store_raft::{Member, RaftStatus, Store};
use store_server::JoinError;

use crate::runtime::parts::Parts;

/// How long a member goes without a leader before it checks its membership. Elections take less.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a request that got no response.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a rejection, which persists until something changes.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(3);

/// Whether this node has ever been a member, according to its disk. Only members receive log
/// entries.
pub(crate) fn was_member(status: &RaftStatus) -> bool {
    status.is_member() || (status.mesh_id.is_some() && status.last_log > 0)
}

/// Updates this node's member record and monitors its membership. Returns if it is removed.
pub(crate) async fn maintain(parts: &Parts, store: &Store) {
    let me = parts.own_member();
    // Update the record only once per start, so that an operator's later changes are kept.
    let mut recorded = false;
    loop {
        let mut status = store.status_watch();
        let now = status.borrow_and_update().clone();
        recorded |= now.member(me.id) == Some(&me);
        if recorded {
            if now.leader.is_some() {
                parts.set_standing(None);
                let lost = status.wait_for(|now| now.leader.is_none()).await;
                if lost.is_err() {
                    return;
                }
            }
            let has_leader = status.wait_for(|now| now.leader.is_some());
            let limit = LEADERLESS_TIMEOUT.max(2 * parts.options.timings.election_max);
            if tokio::time::timeout(limit, has_leader).await.is_ok() {
                continue;
            }
        }
        let Some(mesh) = now.mesh_id else { return };
        match confirm_membership(parts, store, &me, mesh).await {
            Ok(()) => recorded = true,
            Err(JoinError::Removed(reason)) => {
                tracing::error!(fault = %reason, "removed from the mesh");
                parts.set_standing(Some(reason));
                store.retire();
                return;
            }
            Err(JoinError::Refused(reason)) => {
                if parts.set_standing(Some(reason.clone())) {
                    tracing::warn!(fault = %reason, "the mesh rejected this node's new addresses");
                }
                tokio::time::sleep(REFUSED_RETRY_DELAY).await;
            }
            Err(JoinError::Unavailable(reason)) => {
                tracing::debug!(why = reason, "no node has confirmed this node's membership");
                tokio::time::sleep(RETRY_DELAY).await;
            }
        }
    }
}

async fn confirm_membership(
    parts: &Parts,
    store: &Store,
    me: &Member,
    mesh: MeshId,
) -> Result<(), JoinError> {
    // Try the local store first: it may be the leader, or know the leader.
    let mut peer_addrs = vec![me.peer_addr.clone()];
    let peers = parts.mesh.peers().borrow().clone();
    let gossiped = peers
        .alive()
        .filter_map(|peer| peer.metadata.identity.peer());
    peer_addrs.extend(gossiped.map(|address| address.to_string()));
    peer_addrs.extend(
        store
            .status()
            .members()
            .map(|member| member.peer_addr.clone()),
    );
    let mut seen = BTreeSet::new();
    peer_addrs.retain(|address| seen.insert(address.clone()));
    let joined = store_server::request_rejoin(store.peer_tls(), &peer_addrs, me, mesh).await?;
    tracing::debug!(members = joined.members.len(), "still a member");
    Ok(())
}

/// Passes the gossiped peer addresses of live nodes to the store, until gossip stops.
pub(crate) async fn sync_addresses(parts: &Parts, store: &Store) {
    let mut peers = parts.mesh.peers();
    loop {
        let known = peers.borrow_and_update().clone();
        let addresses: BTreeMap<_, _> = known
            .alive()
            .filter_map(|peer| {
                let identity = &peer.metadata.identity;
                Some((identity.node_id, identity.peer()?.to_string()))
            })
            .collect();
        store.set_gossiped_addresses(addresses);
        if peers.changed().await.is_err() {
            return;
        }
    }
}
