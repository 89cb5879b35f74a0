//! The chitchat instance: its configuration and every call into it.
//!
//! The `membership` module interprets its state.

use std::collections::{BTreeMap, HashSet};
use std::future::Future;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use chitchat::{
    Chitchat, ChitchatConfig, ChitchatHandle, ChitchatId, FailureDetectorConfig, NodeState,
    spawn_chitchat,
};
use model::NodeId;
use tokio::sync::{Notify, watch};

use crate::health_reports::{LEASE_KEY, Writes};
use crate::membership::{Detection, Membership, NodeSnapshot};
use crate::transport::ping::{IncarnationId, PING_KEY};
use crate::transport::socket::{Link, SealedTransport};

/// The chitchat cluster id. All meshes share it; they are distinguished by key and mesh id.
const CLUSTER: &str = "skein";

/// Chitchat considers a node dead after this many mean heartbeat intervals of silence. That decides
/// which nodes it gossips with, and the liveness of 0.1 peers; `detector` decides for the others.
const PHI_THRESHOLD: f64 = 9.0;

/// Size of the failure detector's sampling window.
///
/// Chitchat adds a prior of five intervals. A small window therefore keeps the mean between half an
/// interval and one, however many nodes relay heartbeats: at 300 ms a node is suspected after 1.35
/// to 2.7 s of silence. A larger window would cause false positives in a busy mesh.
const SAMPLES: usize = 5;

/// Gaps between heartbeats longer than this many intervals are outages and are not sampled.
const MAX_GAP_INTERVALS: u32 = 4;

/// How long a dead node is remembered; it is gossiped for half that time. At about 60 bytes per
/// incarnation, a node that restarts every 5 s adds 7 KiB to the digest. Peers that are away longer
/// are found through `known_peers`.
const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(1200);

/// How long a deleted key is remembered. A peer that was away longer receives the full state.
const TOMBSTONE_GRACE_PERIOD: Duration = Duration::from_secs(600);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's identity and gossip interval, as chitchat needs them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalNode {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
    pub(crate) address: SocketAddr,
    pub(crate) interval: Duration,
}

/// A running chitchat instance.
pub(crate) struct Engine {
    handle: ChitchatHandle,
    /// Notified when any key changes.
    key_changed: Arc<Notify>,
    /// Changes with the set of live nodes.
    live_nodes: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
    stopped: Pin<Box<dyn Future<Output = String> + Send + Sync>>,
}

/// An event from the engine.
#[derive(Debug)]
pub(crate) enum Event {
    /// A key or the set of live nodes changed.
    Changed,
    /// The engine stopped unexpectedly, with this error.
    Stopped(String),
}

impl Engine {
    /// Starts chitchat on `link` with `values` as this node's initial state.
    pub(crate) async fn start(
        link: &Arc<Link>,
        local: LocalNode,
        values: &BTreeMap<String, String>,
    ) -> Self {
        let values = values
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()))
            // Present from the first message, so that no peer mistakes this node for a 0.1 node.
            .chain([LEASE_KEY, PING_KEY].map(|key| (key.to_owned(), "0".to_owned())))
            .collect();
        link.set_incarnation(IncarnationId {
            node: local.node,
            generation: local.generation,
        });
        let transport = SealedTransport(Arc::clone(link));
        let handle = spawn_chitchat(config(local), values, &transport)
            .await
            .expect("the socket is already open, and nothing else in chitchat's startup can fail");
        let key_changed = Arc::new(Notify::new());
        let live_nodes = handle
            .with_chitchat(|chitchat| {
                let notify = Arc::clone(&key_changed);
                chitchat
                    .subscribe_event("", move |_| notify.notify_one())
                    .forever();
                chitchat.live_nodes_watcher()
            })
            .await;
        let ended = handle.termination_watcher();
        let ended = Box::pin(async move {
            ended
                .await
                .err()
                .map_or_else(|| "the task exited".to_owned(), |error| error.to_string())
        });
        Self {
            handle,
            key_changed,
            live_nodes,
            stopped: ended,
        }
    }

    /// Waits for the next event. None follows [`Event::Stopped`].
    pub(crate) async fn event(&mut self) -> Event {
        tokio::select! {
            () = self.key_changed.notified() => Event::Changed,
            Ok(()) = self.live_nodes.changed() => Event::Changed,
            error = self.stopped.as_mut() => Event::Stopped(error),
        }
    }

    /// Sets `values` in this node's state. Unchanged values keep their version.
    pub(crate) async fn set_values(&self, values: &BTreeMap<String, String>) {
        self.handle
            .with_chitchat(|chitchat| {
                let state = chitchat.self_node_state();
                for (key, value) in values {
                    state.set(key, value);
                }
            })
            .await;
    }

    /// Writes changed health reports to this node's state.
    pub(crate) async fn write_reports(&self, writes: &Writes) {
        self.handle
            .with_chitchat(|chitchat| apply(writes, chitchat.self_node_state()))
            .await;
    }

    /// Calls `visit` with the state of every node except this one.
    pub(crate) async fn inspect<T>(&self, look: impl FnOnce(Vec<NodeSnapshot<'_>>) -> T) -> T {
        let mut visit = Some(look);
        self.handle
            .with_chitchat(|chitchat| {
                let visit = visit.take().expect("called once");
                visit(snapshots(chitchat))
            })
            .await
    }

    /// Advances the failure detector with the current heartbeats.
    pub(crate) async fn detect(
        &self,
        membership: &mut Membership,
        pongs: &HashSet<IncarnationId>,
    ) -> Detection {
        self.handle
            .with_chitchat(|chitchat| {
                let states = chitchat.node_states().iter();
                let heartbeats = states.map(|(id, state)| (id, u64::from(state.heartbeat())));
                membership.detect(heartbeats, pongs)
            })
            .await
    }

    /// Starts a gossip exchange with `address` immediately.
    pub(crate) fn gossip(&self, address: SocketAddr) {
        // An error means that chitchat has stopped, which `event` reports.
        let _ = self.handle.gossip(address);
    }

    /// Shuts chitchat down.
    pub(crate) async fn stop(self) {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.handle.shutdown()).await;
    }
}

pub(crate) fn apply(writes: &Writes, state: &mut NodeState) {
    if let Some(lease) = &writes.lease {
        state.set(LEASE_KEY, lease);
    }
    for (key, value) in &writes.reports {
        match value {
            Some(value) => state.set(key, value),
            None => state.delete(key),
        }
    }
}

fn snapshots(chitchat: &Chitchat) -> Vec<NodeSnapshot<'_>> {
    let local = chitchat.self_chitchat_id();
    let live: HashSet<&ChitchatId> = chitchat.live_nodes().collect();
    chitchat
        .node_states()
        .iter()
        .filter(|(id, _)| *id != local)
        .map(|(id, state)| NodeSnapshot {
            id,
            state,
            live: live.contains(id),
        })
        .collect()
}

fn config(local: LocalNode) -> ChitchatConfig {
    ChitchatConfig {
        chitchat_id: ChitchatId::new(local.node.to_string(), local.generation, local.address),
        cluster_id: CLUSTER.to_owned(),
        gossip_interval: local.interval,
        listen_addr: local.address,
        // The driver contacts seeds itself, because it knows which ones are silent.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_THRESHOLD,
            sampling_window_size: SAMPLES,
            max_interval: local.interval * MAX_GAP_INTERVALS,
            initial_interval: local.interval,
            dead_node_grace_period: DEAD_NODE_GRACE_PERIOD,
        },
        marked_for_deletion_grace_period: TOMBSTONE_GRACE_PERIOD,
        catchup_callback: None,
        // This only filters the contents of `live_nodes`, which is used purely as a signal. Without
        // it, chitchat copies every key of every live node whenever one key changes.
        extra_liveness_predicate: Some(Box::new(|_| false)),
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::UdpSocket;

    use super::*;
    use crate::crypto::keys::KeyRing;
    use crate::metrics::GossipMetrics;

    #[tokio::test]
    async fn a_stopped_engine_is_detected_and_another_can_reuse_the_link() {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        let (link, _) = Link::new(socket, KeyRing::development(), GossipMetrics::default());
        let interval = Duration::from_millis(50);
        let mut local = LocalNode {
            node: NodeId(1),
            generation: 1,
            address,
            interval,
        };
        let values = BTreeMap::from([("a".to_owned(), "b".to_owned())]);
        let mut first = Engine::start(&link, local, &values).await;
        // Simulates a panic inside chitchat.
        first.handle.abort();
        loop {
            if let Event::Stopped(error) = first.event().await {
                assert!(!error.is_empty());
                break;
            }
        }
        local.generation = 2;
        let mut second = Engine::start(&link, local, &values).await;
        let event = tokio::time::timeout(interval * 100, second.event())
            .await
            .unwrap();
        assert!(matches!(event, Event::Changed), "{event:?}");
        second.stop().await;
    }
}
