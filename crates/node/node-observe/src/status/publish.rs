//! The tasks that keep the status current: one gossips this node's metadata whenever one of its
//! sources changes, and one records when each config revision is first seen.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lifecycle::TaskFailure;
use mesh_gossip::Peers;
use model::NodeId;
use node_base::state::active_config::ActiveConfig;
use node_base::state::feed::FeedStatus;
use node_base::state::store::StoreState;
use node_mesh::membership::MembershipStatus;
use node_proxy::discovery::dns::WarningWatch;
use proxy_server::{ClusterError, FilterError};
use store_raft::{Integrity, RaftStatus};
use tokio::sync::watch;
use tokio::sync::watch::error::RecvError;

use crate::status::handle::{StatusHandle, StatusSources};
use crate::status::load::Load;

/// How long changes of the [`Batched`] sources are collected before they are published.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Warnings about certificates, addresses and other meshes come and go with time alone.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3);

/// Gossips this node's metadata whenever it may have changed; never returns.
pub async fn gossip_metadata(status: StatusHandle) {
    tokio::join!(publish(&status), refresh_file_roots(&status));
}

async fn refresh_file_roots(status: &StatusHandle) {
    loop {
        tokio::time::sleep(REFRESH_INTERVAL).await;
        status.sources.file_roots.refresh().await;
    }
}

async fn publish(status: &StatusHandle) {
    let mut immediate = Immediate::new(&status.sources);
    let mut batched = Batched::new(&status.sources);
    let mut foreign_nodes = BTreeSet::new();
    loop {
        batched.subscribe_to_store();
        let store = &status.sources.store;
        let is_starting = store.state().startup().is_some();
        if let Err(error) = status.sources.gossip.publish(|| status.metadata()) {
            tracing::warn!(%error, "failed to gossip this node's state");
        }
        log_foreign_nodes(&batched.peers.borrow_and_update(), &mut foreign_nodes);
        tokio::select! {
            () = immediate.changed() => {}
            () = batched.changed() => {}
            () = async { store.opened().await.caught_up().await }, if is_starting => {}
            () = tokio::time::sleep(REFRESH_INTERVAL) => {}
        }
    }
}

/// Sources whose changes are published without delay. `skein apply --wait`, for one, waits for the
/// active revision.
struct Immediate {
    active: watch::Receiver<Arc<ActiveConfig>>,
    challenge_revision: watch::Receiver<i64>,
    membership: watch::Receiver<MembershipStatus>,
    feed: Option<watch::Receiver<FeedStatus>>,
    load: watch::Receiver<Load>,
    registration_errors: watch::Receiver<()>,
    dns_warnings: WarningWatch,
}

impl Immediate {
    fn new(sources: &StatusSources) -> Self {
        Self {
            active: sources.active.clone(),
            challenge_revision: sources.challenge_revision.clone(),
            membership: sources.membership.clone(),
            feed: sources.info.feed.clone(),
            load: sources.load.clone(),
            registration_errors: sources.registrations.watch_errors(),
            dns_warnings: WarningWatch::new(Arc::clone(&sources.dns)),
        }
    }

    /// A closed channel disables only its own branch.
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.active.changed() => {}
            Ok(()) = self.challenge_revision.changed() => {}
            Ok(()) = self.membership.changed() => {}
            Ok(()) = changed(&mut self.feed) => {}
            Ok(()) = self.load.changed() => {}
            Ok(()) = self.registration_errors.changed() => {}
            () = self.dns_warnings.changed() => {}
        }
    }
}

/// Sources that may change far more often than peers need to know, such as with every write.
struct Batched {
    store: watch::Receiver<StoreState>,
    /// `None` until the store is open, as is `integrity`.
    raft: Option<watch::Receiver<RaftStatus>>,
    integrity: Option<watch::Receiver<Integrity>>,
    peers: watch::Receiver<Arc<Peers>>,
    task_failures: watch::Receiver<Vec<TaskFailure>>,
    cluster_errors: watch::Receiver<Vec<ClusterError>>,
    filter_errors: watch::Receiver<Vec<FilterError>>,
}

impl Batched {
    fn new(sources: &StatusSources) -> Self {
        Self {
            store: sources.store.subscribe(),
            raft: None,
            integrity: None,
            peers: sources.gossip.peers(),
            task_failures: sources.task_failures.clone(),
            cluster_errors: sources.cluster_errors.clone(),
            filter_errors: sources.filter_errors.clone(),
        }
    }

    fn subscribe_to_store(&mut self) {
        if self.raft.is_none()
            && let Some(store) = self.store.borrow_and_update().store()
        {
            self.raft = Some(store.status_watch());
            self.integrity = Some(store.integrity());
        }
    }

    /// Returns [`BATCH_DELAY`] after the first change.
    async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = changed(&mut self.raft) => {}
            Ok(()) = changed(&mut self.integrity) => {}
            Ok(()) = self.store.changed() => {}
            Ok(()) = self.peers.changed() => {}
            Ok(()) = self.task_failures.changed() => {}
            Ok(()) = self.cluster_errors.changed() => {}
            Ok(()) = self.filter_errors.changed() => {}
            else => std::future::pending().await,
        }
        tokio::time::sleep(BATCH_DELAY).await;
    }
}

/// Logs each node of another mesh once.
fn log_foreign_nodes(peers: &Peers, logged: &mut BTreeSet<NodeId>) {
    for peer in peers.iter().filter(|peer| peer.foreign) {
        let identity = &peer.metadata.identity;
        if logged.insert(identity.node_id) {
            tracing::warn!(
                name = %identity.name,
                mesh = ?identity.mesh_id,
                "received gossip from a node of another mesh; the meshes do not merge"
            );
        }
    }
}

/// Records when each config revision is first seen, so that staleness does not depend on when the
/// status is requested. Also follows which nodes wait for a roll-out. Never returns.
pub async fn track_revisions(status: StatusHandle) {
    let mut peers = status.sources.gossip.peers();
    let mut store = status.sources.store.subscribe();
    let (mut images, mut own_changes) = (None, None);
    let mut feed = status.sources.info.feed.clone();
    let mut recorded = None;
    loop {
        if images.is_none() {
            let open = store.borrow_and_update().store();
            (images, own_changes) = open.map(|it| (it.images(), it.own_changes())).unzip();
        }
        if let Some(images) = &mut images {
            let image = images.borrow_and_update().clone();
            status.board.waiting().follow_store(&image, Instant::now());
        }
        if let Some(feed) = &mut feed {
            let staged = feed.borrow_and_update().staged_version;
            status.board.waiting().follow_feed(staged, Instant::now());
        }
        let revision = status.sources.store.config_revision();
        let current = peers.borrow_and_update().clone();
        let is_recorded = recorded.as_ref().is_some_and(|(last, last_peers)| {
            *last == revision && Arc::ptr_eq(last_peers, &current)
        });
        if !is_recorded {
            let now = Instant::now();
            let mesh_id = status.sources.info.mesh_id();
            (status.board).record_revisions(mesh_id, revision, &current, now);
            recorded = Some((revision, current));
        }
        tokio::select! {
            Ok(()) = changed(&mut own_changes) => {}
            Ok(()) = changed(&mut feed) => {}
            Ok(()) = store.changed(), if images.is_none() => {}
            Ok(()) = peers.changed() => {}
            else => return std::future::pending().await,
        }
    }
}

/// Waits for a change of a channel that may not exist, or not yet.
async fn changed<T>(receiver: &mut Option<watch::Receiver<T>>) -> Result<(), RecvError> {
    match receiver {
        Some(receiver) => receiver.changed().await,
        None => std::future::pending().await,
    }
}
