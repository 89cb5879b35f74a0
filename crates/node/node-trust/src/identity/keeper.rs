//! Keeps this node's credentials current: follows the trust document and the gossip keys, renews
//! the certificate, and saves the result.

mod finder;
mod gossip_keys;
mod local_ca;
mod renewal;
mod servers;
mod subscription;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_gossip::Gossip;
use model::{HostPort, NodeId};
use node_base::blocking;
use node_base::state::store::StoreHandle;

pub use self::renewal::renew_if_expired;
use crate::identity::keeper::local_ca::LocalCa;
use crate::identity::local::LocalIdentity;
use crate::secrets::data_keys::DataKeys;

/// The delay before another attempt to save the credentials.
const SAVE_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Where a node learns of changes.
pub enum Source {
    /// A server reads its own store.
    Store {
        store: StoreHandle,
        keys: DataKeys,
        /// The hosts that it advertises, for its certificate.
        hosts: Vec<String>,
    },
    /// An agent subscribes to a server.
    Servers {
        node_id: NodeId,
        gossip_address: HostPort,
    },
}

/// The task that maintains a node's credentials.
pub struct Keeper {
    pub identity: LocalIdentity,
    pub gossip: Arc<Gossip>,
    pub source: Source,
}

impl Keeper {
    pub async fn run(self) {
        let identity = &self.identity;
        let follow_and_renew = async {
            match self.source {
                Source::Store { store, keys, hosts } => {
                    let ca = LocalCa { store, keys, hosts };
                    tokio::join!(ca.follow(identity), renewal::run_on_server(identity, &ca));
                }
                Source::Servers {
                    node_id,
                    gossip_address,
                } => {
                    let subscription = subscription::run(identity, node_id);
                    let report = finder::report_address(identity, &gossip_address);
                    tokio::join!(subscription, report, renewal::run_on_agent(identity));
                }
            }
        };
        tokio::join!(
            Box::pin(follow_and_renew),
            Box::pin(finder::run(identity, &self.gossip)),
            apply(identity, &self.gossip),
            save(identity),
            Box::pin(follow_removal(identity))
        );
    }
}

/// Passes the keys and the removed nodes to gossip, and notices this node's own removal.
async fn apply(identity: &LocalIdentity, gossip: &Gossip) {
    let mut changes = identity.watch_credentials();
    loop {
        gossip.set_keys(identity.gossip_key_ring());
        let trust = identity.trust();
        let removed = trust.removals.iter().filter_map(|removal| removal.node_id);
        let mut removed: BTreeSet<_> = removed.collect();
        // An agent reports its own node id, so its removal must not hide a server with that id.
        for id in trust.servers.iter().filter_map(|server| server.node_id) {
            removed.remove(&id);
        }
        gossip.set_removed(removed);
        if trust.removals.get(identity.profile().id).is_some() {
            identity.set_removed(true);
        }
        if changes.changed().await.is_err() {
            return;
        }
    }
}

/// Saves whether this node is leaving. If no lock-out follows, it asks the servers, because the
/// removal may have failed.
async fn follow_removal(identity: &LocalIdentity) {
    let mut changes = identity.watch_leaving();
    loop {
        let is_leaving = changes.borrow_and_update().is_some();
        let (directory, credentials) = (identity.directory().clone(), identity.credentials());
        let saved = blocking::run(move || directory.mark_removed(&credentials, is_leaving)).await;
        if let Err(error) = &saved {
            tracing::error!(%error, "failed to save whether this node is a member; retrying");
        }
        let is_open = saved.is_err() || (is_leaving && !identity.is_removed());
        tokio::select! {
            _ = changes.changed() => {}
            () = tokio::time::sleep(SAVE_RETRY_DELAY), if is_open => {
                if is_leaving && !identity.is_removed() {
                    renewal::catch_up(identity).await;
                }
            }
        }
    }
}

/// Saves the credentials after each change. A node that cannot save keeps running.
async fn save(identity: &LocalIdentity) {
    let mut changes = identity.watch_credentials();
    loop {
        let credentials = changes.borrow_and_update().clone();
        let directory = identity.directory().clone();
        let Err(error) = blocking::run(move || directory.save(&credentials)).await else {
            identity.problems().save = None;
            if changes.changed().await.is_err() {
                return;
            }
            continue;
        };
        let problem = format!("{error}; this node's new credentials are only in memory");
        let previous = identity.problems().save.replace(problem);
        if previous.is_none() {
            tracing::error!(%error, "failed to save this node's credentials; retrying");
        }
        tokio::time::sleep(SAVE_RETRY_DELAY).await;
    }
}
