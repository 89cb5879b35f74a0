//! One life of chitchat on the link.
//!
//! Owns its configuration and every call into it. Never interprets what it knows: that is `roster`.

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
use crate::membership::NodeSnapshot;
use crate::transport::socket::{Link, SealedTransport};

/// What all nodes of all meshes say: meshes are told apart by key and by mesh id.
const CLUSTER: &str = "skein";

/// A node is dead when it is silent for so many mean heartbeat intervals.
const PHI_THRESHOLD: f64 = 9.0;

/// Heartbeat intervals that make up the mean. Chitchat adds five intervals of prior belief to them,
/// so that few samples keep the mean between half an interval and one, however many nodes relay
/// heartbeats: silence counts after 1.35 to 2.7 s at 300 ms. More would make a busy mesh hasty.
/// `examples/detection.rs` measures it: with every core taken by others, three nodes knew of a death
/// after 2.1 to 2.7 s and twenty after 3.0 to 3.6 s, and nobody was held for dead who was not.
const SAMPLES: usize = 5;

/// Longer gaps between heartbeats are outages and do not count as samples.
const MAX_GAP_INTERVALS: u32 = 4;

/// A dead node is remembered so long; half as long it is told to others. With an entry of about 60
/// bytes for each life, a node that restarts every 5 s fills 7 KiB of the list in that time. Who is away for longer is
/// found by `acquaintances`.
const DEAD_NODE_GRACE_PERIOD: Duration = Duration::from_secs(1200);

/// A deleted key is remembered so long; a peer that was away for longer gets everything anew.
const TOMBSTONE_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// A shutdown that takes longer is cut off.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Who this node is to chitchat.
#[derive(Debug, Clone, Copy)]
pub(crate) struct LocalNode {
    pub(crate) node: NodeId,
    pub(crate) generation: u64,
    pub(crate) address: SocketAddr,
    pub(crate) interval: Duration,
}

/// A running chitchat.
pub(crate) struct Engine {
    handle: ChitchatHandle,
    /// Told when a value changes.
    key_changed: Arc<Notify>,
    /// Changes with the set of the living.
    live_nodes: watch::Receiver<BTreeMap<ChitchatId, NodeState>>,
    stopped: Pin<Box<dyn Future<Output = String> + Send + Sync>>,
}

/// What happened in the engine.
#[derive(Debug)]
pub(crate) enum Event {
    /// It knows something new.
    Changed,
    /// It stopped by itself, which it should not; with what it said.
    Stopped(String),
}

impl Engine {
    /// Starts `life` on `link`, saying `values`.
    pub(crate) async fn start(
        link: &Arc<Link>,
        local: LocalNode,
        values: &BTreeMap<String, String>,
    ) -> Self {
        let values = values
            .iter()
            .map(|(key, value)| (key.clone(), value.clone()))
            // From the first message on, so that no peer takes this node for one without a lease.
            .chain([(LEASE_KEY.to_owned(), "0".to_owned())])
            .collect();
        let transport = SealedTransport(Arc::clone(link));
        let handle = spawn_chitchat(config(local), values, &transport)
            .await
            .expect("the link is open already, and chitchat itself has nothing else to fail at");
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
                .map_or_else(|| "it returned".to_owned(), |error| error.to_string())
        });
        Self {
            handle,
            key_changed,
            live_nodes,
            stopped: ended,
        }
    }

    /// Waits for something to happen. After [`Event::Stopped`] nothing will.
    pub(crate) async fn event(&mut self) -> Event {
        tokio::select! {
            () = self.key_changed.notified() => Event::Changed,
            Ok(()) = self.live_nodes.changed() => Event::Changed,
            error = self.stopped.as_mut() => Event::Stopped(error),
        }
    }

    /// Sets `values` in this node's state; those that are unchanged keep their version.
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

    /// Shows `look` everything that chitchat knows, this node excepted.
    pub(crate) async fn inspect<T>(&self, look: impl FnOnce(Vec<NodeSnapshot<'_>>) -> T) -> T {
        let mut visit = Some(look);
        self.handle
            .with_chitchat(|chitchat| {
                let visit = visit.take().expect("called once");
                visit(snapshots(chitchat))
            })
            .await
    }

    /// Compares notes with `address` now.
    pub(crate) fn gossip(&self, address: SocketAddr) {
        // An error means that chitchat stopped; `ended` tells.
        let _ = self.handle.gossip(address);
    }

    /// Ends it.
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
        // Seeds are called by `heart`, which knows when it is alone.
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
        // This only filters what `living` carries, which is used as a signal alone. Without it,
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
    async fn the_end_of_the_engine_is_noticed_and_another_one_can_take_the_link() {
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
        // What a panic inside chitchat amounts to.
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
