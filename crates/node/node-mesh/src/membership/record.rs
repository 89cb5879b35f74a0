//! Keeps this node's member record up to date, and detects its removal from the store cluster.
//!
//! A node that was removed while it was offline is never contacted, so a member without a leader
//! asks whether it is still a member. Errors are logged once and then shown in the status. Only the
//! leader changes the membership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures_util::future::join_all;
use model::{MeshId, NodeId};
use store_raft::{Member, RaftStatus};
use store_server::{JoinError, is_duplicate};
use tokio::sync::watch;

use crate::membership::Membership;
use crate::membership::rejoin::other_peers;

/// How long a member goes without a leader before it checks its membership. Elections take less.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(3);
/// The delay after a request that got no response.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The delay after a rejection, which persists until something changes.
const REFUSED_RETRY_DELAY: Duration = Duration::from_secs(3);
/// How often a gossiped address that differs from the recorded one is checked.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whether this node has ever been a member, according to its disk. Only members receive log
/// entries.
pub(super) fn was_member(status: &RaftStatus) -> bool {
    status.is_member() || (status.mesh_id.is_some() && status.last_log > 0)
}

/// Waits until there has been no leader for `limit`, and calls `on_leader` whenever there is one
/// again. Fails if the store stops.
async fn leaderless_for(
    status: &mut watch::Receiver<RaftStatus>,
    limit: Duration,
    on_leader: impl Fn(),
) -> Result<(), watch::error::RecvError> {
    loop {
        match tokio::time::timeout(limit, status.wait_for(|it| it.leader.is_some())).await {
            Ok(found) => drop(found?),
            Err(_) => return Ok(()),
        }
        on_leader();
        status.wait_for(|it| it.leader.is_none()).await?;
    }
}

impl Membership {
    /// Updates this node's member record and monitors its membership. Returns if it is removed, or if
    /// the store stops.
    pub(super) async fn maintain_record(&self) {
        let member = self.info.member();
        // Update the record only once per start, so that an operator's later changes are kept.
        let mut recorded = false;
        loop {
            let mut status = self.store.status_watch();
            let current = status.borrow_and_update().clone();
            recorded |= current.member(member.id) == Some(&member);
            if recorded {
                let limit = LEADERLESS_TIMEOUT.max(2 * self.info.options.timings.election_max);
                let lost = leaderless_for(&mut status, limit, || {
                    self.set_error(None);
                });
                if lost.await.is_err() {
                    return;
                }
            }
            let Some(mesh) = current.mesh_id else { return };
            match self.confirm_membership(&member, mesh).await {
                Ok(()) => recorded = true,
                // The peer port accepted the identity, so no operator has removed this server.
                Err(JoinError::Removed(_)) if self.enrolled.is_some() => {
                    self.store.retire();
                    return self.status.send_modify(|status| status.needs_new_id = true);
                }
                // The keeper of the credentials reports this.
                Err(JoinError::Revoked(_)) => return self.store.retire(),
                Err(JoinError::Removed(reason)) => {
                    tracing::error!(error = %reason, "removed from the mesh");
                    self.status.send_modify(|status| status.is_removed = true);
                    self.set_error(Some(reason));
                    self.store.retire();
                    return;
                }
                Err(JoinError::Refused(reason)) => {
                    if self.set_error(Some(reason.clone())) {
                        tracing::warn!(
                            error = %reason,
                            "the mesh rejected this node's new addresses"
                        );
                    }
                    tokio::time::sleep(REFUSED_RETRY_DELAY).await;
                }
                Err(JoinError::Unavailable(reason)) => {
                    tracing::debug!(reason, "no node has confirmed this node's membership");
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    }

    async fn confirm_membership(&self, member: &Member, mesh: MeshId) -> Result<(), JoinError> {
        // Try the local store first: it may be the leader, or know the leader.
        let mut peer_addrs = vec![member.peer_addr.clone()];
        peer_addrs.extend(other_peers(
            &self.info,
            &self.gossip,
            self.enrolled.as_ref(),
        ));
        peer_addrs.extend(
            self.store
                .status()
                .members()
                .map(|other| other.peer_addr.clone()),
        );
        let mut seen = BTreeSet::new();
        peer_addrs.retain(|address| seen.insert(address.clone()));
        let joined =
            store_server::request_rejoin(self.store.peer_tls(), &peer_addrs, member, mesh).await?;
        tracing::debug!(members = joined.members.len(), "still a member");
        Ok(())
    }

    /// Sets or clears the membership error. Returns whether it changed.
    fn set_error(&self, error: Option<String>) -> bool {
        self.status.send_if_modified(|status| {
            let is_new = status.error != error;
            status.error = error;
            is_new
        })
    }

    /// Passes the gossiped peer addresses of live nodes to the store, until gossip stops.
    pub(super) async fn sync_addresses(&self) {
        let mut peers = self.gossip.peers();
        loop {
            let current = peers.borrow_and_update().clone();
            let mut addresses: BTreeMap<_, _> = current
                .alive()
                .filter_map(|peer| {
                    let identity = &peer.metadata.identity;
                    Some((identity.node_id, identity.peer()?.to_string()))
                })
                .collect();
            let has_checked = self.drop_duplicates(&mut addresses).await;
            self.store.set_gossiped_addresses(addresses);
            if has_checked {
                tokio::time::sleep(MOVE_CHECK_INTERVAL).await;
            } else if peers.changed().await.is_err() {
                return;
            }
        }
    }

    /// Removes the addresses of copies, which gossip takes for restarts of their originals. Returns
    /// whether any address differed from the recorded one.
    async fn drop_duplicates(&self, addresses: &mut BTreeMap<NodeId, String>) -> bool {
        let (status, tls) = (self.store.status(), self.store.peer_tls());
        let mut checks = Vec::new();
        for member in status.members() {
            if let Some(address) = addresses.get(&member.id).cloned()
                && address != member.peer_addr
            {
                checks.push(async move {
                    is_duplicate(tls, member, &address)
                        .await
                        .then_some(member.id)
                });
            }
        }
        let results = join_all(checks).await;
        addresses.retain(|id, _| !results.contains(&Some(*id)));
        !results.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stopped_store_ends_the_wait_for_a_leader() {
        let (store, mut status) = watch::channel(RaftStatus::not_open(NodeId(1), None));
        let mut wait = async || leaderless_for(&mut status, LEADERLESS_TIMEOUT, || ()).await;
        assert!(wait().await.is_ok());
        drop(store);
        assert!(wait().await.is_err());
    }
}
