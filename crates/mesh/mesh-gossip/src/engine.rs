//! The chitchat instance: its configuration and every call into it.
//!
//! The `membership` module interprets its state.

use std::collections::BTreeMap;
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
use tokio::sync::Notify;

use crate::health_reports::{LEASE_KEY, Writes};
use crate::membership::NodeSnapshot;
use crate::relayed::Position;
use crate::transport::ping::{IncarnationId, RUN_KEY};
use crate::transport::socket::{Link, SealedTransport};

/// The chitchat cluster id. All meshes share it; they are distinguished by key and mesh id.
const CLUSTER: &str = "skein";

/// The gossip intervals between chitchat's own rounds. They only repair what the driver's exchanges
/// have missed.
const REPAIR_INTERVALS: u32 = 32;

/// Chitchat considers a node dead after this many mean heartbeat intervals of silence. That decides
/// only which nodes it gossips with and forgets.
const PHI_THRESHOLD: f64 = 9.0;

/// Size of its sampling window. Chitchat adds a prior of five rounds, so a small window keeps the
/// mean above half a round after a burst of exchanges.
const SAMPLES: usize = 5;

/// Gaps between heartbeats longer than this many rounds are outages and are not sampled.
const MAX_GAP_ROUNDS: u32 = 4;

/// How long a dead node is remembered; it is gossiped for half that time. At about 60 bytes per
/// incarnation, a node that restarts every 5 s adds 7 KiB to the digest. Peers that are away longer
/// are found through `known_peers`.
pub const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(1200);

/// How long a deleted key is remembered. A peer that was away longer receives the full state.
const TOMBSTONE_GRACE_PERIOD: Duration = Duration::from_secs(600);

const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's identity and gossip interval, as chitchat needs them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalNode {
    pub(crate) node: NodeId,
    pub(crate) position: Position,
    pub(crate) address: SocketAddr,
    pub(crate) interval: Duration,
}

/// A running chitchat instance.
pub(crate) struct Engine {
    handle: ChitchatHandle,
    /// Notified when any key is set.
    key_changed: Arc<Notify>,
    stopped: Pin<Box<dyn Future<Output = String> + Send + Sync>>,
}

/// An event from the engine.
#[derive(Debug)]
pub(crate) enum Event {
    /// A key was set.
    Changed,
    /// The engine stopped unexpectedly, with this error.
    Stopped(String),
}

impl LocalNode {
    pub(crate) fn id(&self) -> IncarnationId {
        IncarnationId {
            node: self.node,
            generation: self.position.incarnation,
        }
    }
}

impl Engine {
    /// Starts chitchat on `link` with `values` as this node's initial state.
    pub(crate) async fn start(
        link: &Arc<Link>,
        local: LocalNode,
        values: &BTreeMap<&'static str, String>,
    ) -> Self {
        // Keys arrive in this order, so a peer has the lease and the run before the identity.
        let (zero, run) = ("0".to_owned(), local.position.generation.to_string());
        let markers = [(&LEASE_KEY, &zero), (&RUN_KEY, &run)];
        let values = markers.into_iter().chain(values);
        let values = values.map(|(key, value)| ((*key).to_owned(), value.clone()));
        link.set_incarnation(local.id());
        let transport = SealedTransport(Arc::clone(link), local.position.cell);
        let handle = spawn_chitchat(config(local), values.collect(), &transport)
            .await
            .expect("the socket is already open, and nothing else in chitchat's startup can fail");
        let key_changed = Arc::new(Notify::new());
        handle
            .with_chitchat(|chitchat| {
                let notify = Arc::clone(&key_changed);
                chitchat
                    .subscribe_event("", move |_| notify.notify_one())
                    .forever();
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
            stopped: ended,
        }
    }

    /// Waits for the next event. None follows [`Event::Stopped`].
    pub(crate) async fn event(&mut self) -> Event {
        tokio::select! {
            () = self.key_changed.notified() => Event::Changed,
            error = self.stopped.as_mut() => Event::Stopped(error),
        }
    }

    /// Sets a key in this node's state, and returns whether that changed it. A missing key counts
    /// as empty.
    pub(crate) async fn set(&self, key: &str, value: &str) -> bool {
        self.handle
            .with_chitchat(|chitchat| {
                let state = chitchat.self_node_state();
                let is_new = state.get(key).unwrap_or_default() != value;
                if is_new {
                    state.set(key, value);
                }
                is_new
            })
            .await
    }

    /// Writes changed health reports to this node's state.
    pub(crate) async fn write_reports(&self, writes: &Writes) {
        self.handle
            .with_chitchat(|chitchat| apply(writes, chitchat.self_node_state()))
            .await;
    }

    /// Calls `look` with the state of every node except this one.
    pub(crate) async fn inspect<T>(
        &self,
        is_alive: impl Fn(IncarnationId) -> bool,
        look: impl FnOnce(Vec<NodeSnapshot<'_>>) -> T,
    ) -> T {
        let mut visit = Some(look);
        self.handle
            .with_chitchat(move |chitchat| {
                let visit = visit.take().expect("called once");
                visit(snapshots(chitchat, &is_alive))
            })
            .await
    }

    /// Starts a gossip exchange with each of `addresses` immediately.
    pub(crate) fn gossip(&self, addresses: impl IntoIterator<Item = SocketAddr>) {
        for address in addresses {
            // An error means that chitchat has stopped, which `event` reports.
            let _ = self.handle.gossip(address);
        }
    }

    /// Shuts chitchat down.
    pub(crate) async fn stop(self) {
        let _ = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.handle.shutdown()).await;
    }
}

pub(crate) fn apply(writes: &Writes, state: &mut NodeState) {
    for (key, value) in &writes.reports {
        match value {
            Some(value) => state.set(key, value),
            None => state.delete(key),
        }
    }
    if let Some(lease) = &writes.lease {
        state.set(LEASE_KEY, lease);
    }
}

fn snapshots(
    chitchat: &Chitchat,
    is_alive: impl Fn(IncarnationId) -> bool,
) -> Vec<NodeSnapshot<'_>> {
    let states = chitchat.node_states().iter();
    let others = states.filter(|(id, _)| *id != chitchat.self_chitchat_id());
    let snapshots = others.filter_map(|(id, state)| {
        let (node, generation) = (id.node_id.parse().ok()?, id.generation_id);
        let live = is_alive(IncarnationId { node, generation });
        Some(NodeSnapshot { id, state, live })
    });
    snapshots.collect()
}

fn config(local: LocalNode) -> ChitchatConfig {
    let (incarnation, round) = (
        local.position.incarnation,
        local.interval * REPAIR_INTERVALS,
    );
    ChitchatConfig {
        chitchat_id: ChitchatId::new(local.node.to_string(), incarnation, local.address),
        cluster_id: CLUSTER.to_owned(),
        gossip_interval: round,
        listen_addr: local.address,
        // The driver contacts seeds itself, because it knows which ones are silent.
        seed_nodes: Vec::new(),
        failure_detector_config: FailureDetectorConfig {
            phi_threshold: PHI_THRESHOLD,
            sampling_window_size: SAMPLES,
            max_interval: round * MAX_GAP_ROUNDS,
            initial_interval: round,
            dead_node_grace_period: DEAD_NODE_GRACE_PERIOD,
        },
        marked_for_deletion_grace_period: TOMBSTONE_GRACE_PERIOD,
        catchup_callback: None,
        // This only filters the contents of `live_nodes`, which is not used. Without it,
        // chitchat copies every key of every live node whenever one key changes.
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
            position: Position::default(),
            address,
            interval,
        };
        let values = BTreeMap::from([("a", "b".to_owned())]);
        let mut first = Engine::start(&link, local, &values).await;
        // Simulates a panic inside chitchat.
        first.handle.abort();
        loop {
            if let Event::Stopped(error) = first.event().await {
                assert!(!error.is_empty());
                break;
            }
        }
        local.position.incarnation = 2;
        let mut second = Engine::start(&link, local, &values).await;
        assert!(!second.set("a", "b").await && second.set("a", "c").await);
        let event = tokio::time::timeout(interval * 100, second.event())
            .await
            .unwrap();
        assert!(matches!(event, Event::Changed), "{event:?}");
        second.stop().await;
    }
}
