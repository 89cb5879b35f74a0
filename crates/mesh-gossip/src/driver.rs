//! The event loop that drives the engine and publishes the peer list.
//!
//! It writes this node's state, contacts seeds and pushes updates outside chitchat's own rounds,
//! pings suspects, suspends failure detection after this process stalls, and restarts a failed
//! engine.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use model::{MeshId, NodeId};
use rand::seq::IndexedRandom;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::clock;
use crate::detector::TICKS_PER_INTERVAL;
use crate::discovery::known_peers::KnownPeers;
use crate::discovery::seeds::Seeds;
use crate::engine::{Engine, Event, LocalNode};
use crate::health_reports::{Outbox, Published};
use crate::membership::{LEFT_KEY, Membership, UpdateContext};
use crate::metrics::GossipMetrics;
use crate::peers::{Liveness, Peer, Peers};
use crate::shares::{self, PeerShares, SHARES_KEY};
use crate::transport::ping::PingMessage;
use crate::transport::socket::Link;

/// A pause of this process longer than this many intervals is a stall.
const STALL_INTERVALS: u32 = 3;

/// Failure detection is suspended for this many intervals after a stall, because the detector needs
/// two fresh heartbeats.
const FREEZE_INTERVALS: u32 = 6;

/// Local changes are pushed immediately to at most this many peers, which spread them further.
const PUSH_PEERS_MAX: usize = 32;

/// Maximum number of pings per tick of the failure detector; a random sample beyond that.
const PINGS_MAX: usize = 512;

/// Maximum number of pushes per interval.
const PUSHES_PER_INTERVAL: u32 = 5;

/// Maximum number of silent seeds (those with no live peer at their address) contacted per
/// interval, in round-robin order. Contacting a dead address costs one datagram.
pub const SEED_CALLS_MAX: usize = 8;

/// A node that starts without seeds, at an address that live nodes have as a seed, sees one of them
/// alive within this many intervals.
///
/// It is contacted within one interval and receives a second heartbeat within another; three more
/// allow for packet loss and load. Each further [`SEED_CALLS_MAX`] silent seeds add one interval.
pub const HEARD_WITHIN_INTERVALS: u32 = 5;

/// A reject is reported if no peer with our key is heard from within this many intervals.
const REJECT_INTERVALS: u32 = 3;

/// Number of pushes that announce a graceful leave.
const LEAVE_ROUNDS: u32 = 3;

/// A seed rejected this node's key before any peer accepted it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{seed} does not know the gossip key of this node; use the same --gossip-key-file on every \
     node"
)]
pub struct WrongKeyError {
    /// The seed as it was given.
    pub seed: String,
}

/// The state that this node wants to publish.
#[derive(Debug, Clone)]
pub(crate) struct LocalState {
    pub(crate) values: Arc<BTreeMap<String, String>>,
    pub(crate) mesh_id: Option<MeshId>,
}

/// The driver's ends of the channels to [`Gossip`](crate::Gossip).
pub(crate) struct Channels {
    pub(crate) local_state: watch::Receiver<LocalState>,
    pub(crate) reports: watch::Receiver<Published>,
    pub(crate) shares: watch::Receiver<String>,
    pub(crate) peer_shares: watch::Sender<PeerShares>,
    pub(crate) removed: watch::Receiver<BTreeSet<NodeId>>,
    pub(crate) leave: watch::Receiver<bool>,
    pub(crate) rejected: mpsc::Receiver<SocketAddr>,
    pub(crate) contacts: mpsc::Receiver<SocketAddr>,
    pub(crate) seeds: watch::Receiver<Arc<Seeds>>,
    pub(crate) peers: watch::Sender<Arc<Peers>>,
    pub(crate) wrong_key: watch::Sender<Option<WrongKeyError>>,
}

/// The gossip event loop.
pub(crate) struct Driver {
    link: Arc<Link>,
    local: LocalNode,
    counters: GossipMetrics,
    channels: Channels,
    membership: Membership,
    outbox: Outbox,
    known_peers: KnownPeers,
    /// The seed that was contacted last.
    last_seed: Option<SocketAddr>,
    last_awake: Instant,
    frozen_until: Option<Instant>,
    last_push: Option<Instant>,
    push_due: bool,
    reject: Option<(WrongKeyError, Instant)>,
}

impl Driver {
    pub(crate) fn new(
        link: Arc<Link>,
        local: LocalNode,
        counters: GossipMetrics,
        channels: Channels,
    ) -> Self {
        Self {
            link,
            local,
            counters,
            channels,
            membership: Membership::new(local.node, local.interval),
            outbox: Outbox::default(),
            known_peers: KnownPeers::default(),
            last_seed: None,
            last_awake: clock::now(),
            frozen_until: None,
            last_push: None,
            push_due: false,
            reject: None,
        }
    }

    /// Runs until the node leaves.
    pub(crate) async fn run(mut self) {
        let mut engine = self.start_engine().await;
        let mut tick = tokio::time::interval(self.local.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut detect = tokio::time::interval(self.local.interval / TICKS_PER_INTERVAL);
        detect.set_missed_tick_behavior(MissedTickBehavior::Skip);
        loop {
            let push_at = self.next_push();
            tokio::select! {
                _ = tick.tick() => self.contact_seeds(&engine),
                _ = detect.tick() => {
                    if !self.detect_failures(&engine).await {
                        continue;
                    }
                }
                Ok(()) = self.channels.removed.changed() => {
                    let removed = self.channels.removed.borrow_and_update().clone();
                    self.membership.set_removed(removed);
                }
                () = sleep_until(push_at) => self.push(&engine),
                Ok(()) = self.channels.local_state.changed() => {
                    let values = Arc::clone(&self.channels.local_state.borrow_and_update().values);
                    engine.set_values(&values).await;
                    self.push_due = true;
                }
                Ok(()) = self.channels.reports.changed() => self.write_reports(&engine).await,
                Ok(()) = self.channels.shares.changed() => self.write_shares(&engine).await,
                Some(from) = self.channels.rejected.recv() => self.record_reject(from),
                Some(address) = self.channels.contacts.recv() => engine.gossip(address),
                Ok(()) = self.channels.leave.changed() => break,
                event = engine.event() => match event {
                    Event::Changed => {}
                    Event::Stopped(error) => engine = self.restart(&error).await,
                },
            }
            self.detect_stall();
            self.confirm_reject();
            self.publish_peers(&engine).await;
        }
        self.leave(engine).await;
    }

    async fn start_engine(&mut self) -> Engine {
        let values = Arc::clone(&self.channels.local_state.borrow_and_update().values);
        // A new engine has none of the reports.
        self.outbox = Outbox::default();
        self.channels.reports.mark_changed();
        Engine::start(&self.link, self.local, &values).await
    }

    /// Pings the suspects. Returns whether a peer's liveness changed.
    async fn detect_failures(&mut self, engine: &Engine) -> bool {
        let pongs = self.link.take_pongs();
        let detection = engine.detect(&mut self.membership, &pongs).await;
        for suspect in detection.suspects.sample(&mut rand::rng(), PINGS_MAX) {
            self.link
                .send_ping(suspect.address, PingMessage::Ping(suspect.id));
        }
        detection.changed
    }

    async fn write_reports(&mut self, engine: &Engine) {
        let published = self.channels.reports.borrow_and_update().clone();
        let peers = Arc::clone(&self.channels.peers.borrow());
        let has_old_peer = peers.alive().any(|peer| peer.reports.renewed.is_none());
        let writes = self.outbox.update(published, has_old_peer);
        engine.write_reports(&writes).await;
        self.counters
            .reports_written
            .inc_by(writes.reports.len() as u64);
        // A lease renewal can wait for the next round.
        self.push_due |= !writes.reports.is_empty();
    }

    /// Shares have their own budget, so their pushes neither wait for others nor delay them.
    async fn write_shares(&mut self, engine: &Engine) {
        let value = self.channels.shares.borrow_and_update().clone();
        let values = BTreeMap::from([(SHARES_KEY.to_owned(), value)]);
        engine.set_values(&values).await;
        let alive = self.alive_addrs();
        if alive.len() <= shares::PUSH_PEERS_MAX {
            alive.into_iter().for_each(|address| engine.gossip(address));
        }
    }

    async fn restart(&mut self, error: &str) -> Engine {
        tracing::error!(fault = %error, "the gossip engine stopped; restarting it");
        self.counters.restarts.inc();
        // Avoids a hot loop if the engine fails immediately.
        tokio::time::sleep(self.local.interval).await;
        self.local.generation += 1;
        self.start_engine().await
    }

    /// Contacts the silent seeds, whether or not this node has peers. This joins the mesh, heals
    /// partitions, and reaches a node that starts at a seed's address before it bootstraps a second
    /// mesh. One former peer is contacted too, in case a long partition made chitchat forget it.
    fn contact_seeds(&mut self, engine: &Engine) {
        let local = self.local.address;
        let alive = self.alive_addrs();
        let seeds = Arc::clone(&self.channels.seeds.borrow());
        let silent: Vec<SocketAddr> = seeds
            .reachable
            .keys()
            .filter(|seed| **seed != local && !alive.contains(seed))
            .copied()
            .collect();
        for seed in next_seeds(&silent, self.last_seed) {
            engine.gossip(seed);
            self.last_seed = Some(seed);
        }
        let left = self.addrs(|peer| peer.liveness == Liveness::Left);
        self.known_peers.update(&alive, &left);
        if let Some(address) = self.known_peers.next_silent(&alive) {
            engine.gossip(address);
        }
    }

    fn next_push(&self) -> Option<Instant> {
        let spacing = self.local.interval / PUSHES_PER_INTERVAL;
        self.push_due.then(|| {
            self.last_push
                .map_or_else(clock::now, |last| last + spacing)
        })
    }

    fn push(&mut self, engine: &Engine) {
        self.push_due = false;
        self.last_push = Some(clock::now());
        let alive = self.alive_addrs();
        for address in alive.sample(&mut rand::rng(), push_fanout(alive.len())) {
            engine.gossip(*address);
        }
    }

    fn alive_addrs(&self) -> Vec<SocketAddr> {
        self.addrs(|peer| peer.liveness == Liveness::Alive && !peer.foreign)
    }

    fn addrs(&self, filter: impl Fn(&Peer) -> bool) -> Vec<SocketAddr> {
        let peers = self.channels.peers.borrow();
        let chosen = peers.iter().filter(|peer| filter(peer));
        chosen
            .filter_map(|peer| peer.metadata.identity.gossip_addr)
            .collect()
    }

    fn record_reject(&mut self, from: SocketAddr) {
        if self.link.has_heard() || self.reject.is_some() {
            return;
        }
        if let Some(seed) = self.channels.seeds.borrow().reachable.get(&from) {
            self.reject = Some((WrongKeyError { seed: seed.clone() }, clock::now()));
        }
    }

    /// Reports a seed's reject only if no other seed responds soon: a key rotation may be in
    /// progress.
    fn confirm_reject(&mut self) {
        if self.link.has_heard() {
            self.reject = None;
        } else if let Some((wrong_key, at)) = &self.reject
            && clock::now() - *at >= self.local.interval * REJECT_INTERVALS
        {
            self.channels
                .wrong_key
                .send_replace(Some(wrong_key.clone()));
        }
    }

    fn detect_stall(&mut self) {
        let now = clock::now();
        let late = now.duration_since(self.last_awake);
        self.last_awake = now;
        if late > self.local.interval * STALL_INTERVALS {
            tracing::warn!(
                ?late,
                "this process stalled; suspending gossip failure detection briefly"
            );
            self.counters.freezes.inc();
            self.frozen_until = Some(now + self.local.interval * FREEZE_INTERVALS);
        }
        self.frozen_until = self.frozen_until.filter(|until| now < *until);
    }

    async fn publish_peers(&mut self, engine: &Engine) {
        let context = UpdateContext {
            now: clock::now(),
            wall: SystemTime::now(),
            frozen: self.frozen_until.is_some(),
            mesh_id: self.channels.local_state.borrow().mesh_id,
        };
        let membership = &mut self.membership;
        let peers = engine
            .inspect(|snapshots| membership.update(snapshots, context))
            .await;
        self.counters
            .reports_decoded
            .inc_by(self.membership.take_decoded());
        let shares = self.membership.shares();
        if shares != *self.channels.peer_shares.borrow() {
            self.channels.peer_shares.send_replace(shares);
        }
        if peers.is_same(&self.channels.peers.borrow()) {
            return;
        }
        if let Some(address) = peers
            .duplicate_id
            .filter(|_| self.channels.peers.borrow().duplicate_id.is_none())
        {
            tracing::error!(%address, "another process is running with this node's id; stop one of them and empty its \
                 data directory");
        }
        self.counters.record_peers(&peers);
        self.channels.peers.send_replace(Arc::new(peers));
    }

    /// Announces the leave several times, to cover packet loss. Peers that miss it see this node as
    /// down.
    async fn leave(&mut self, engine: Engine) {
        let mut values = (*self.channels.local_state.borrow().values).clone();
        values.insert(LEFT_KEY.to_owned(), "1".to_owned());
        engine.set_values(&values).await;
        for _ in 0..LEAVE_ROUNDS {
            self.push(&engine);
            tokio::time::sleep(self.local.interval / PUSHES_PER_INTERVAL).await;
        }
        engine.stop().await;
    }
}

/// The number of peers that a change is pushed to. A new config revision makes every node push at
/// once, and each push costs two digests of the whole mesh. So the number falls with the square of
/// the mesh's size, which keeps the total cost level.
fn push_fanout(peers: usize) -> usize {
    (PUSH_PEERS_MAX.pow(3) / peers.max(1).pow(2)).clamp(1, PUSH_PEERS_MAX)
}

/// Returns up to [`SEED_CALLS_MAX`] of the sorted `silent` seeds, starting after `last` and
/// wrapping around.
fn next_seeds(silent: &[SocketAddr], last: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
    let next = silent.partition_point(|seed| Some(*seed) <= last);
    let (before, after) = silent.split_at(next);
    after.iter().chain(before).take(SEED_CALLS_MAX).copied()
}

/// Sleeps until `instant`, or forever if it is `None`.
async fn sleep_until(instant: Option<Instant>) {
    match instant {
        Some(instant) => tokio::time::sleep_until(instant.into()).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pushes_reach_all_of_a_small_mesh_and_few_of_a_large_one() {
        assert_eq!([0, 32, 50, 100, 1000].map(push_fanout), [32, 32, 13, 3, 1]);
    }

    #[test]
    fn silent_seeds_are_contacted_round_robin() {
        let seeds: Vec<SocketAddr> = (1..=10).map(|port| ([10, 0, 0, 1], port).into()).collect();
        let ports = |silent: &[SocketAddr], last| -> Vec<u16> {
            next_seeds(silent, last).map(|seed| seed.port()).collect()
        };
        assert_eq!(ports(&seeds, None), [1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(ports(&seeds, Some(seeds[7])), [9, 10, 1, 2, 3, 4, 5, 6]);
        // The last seed may no longer be silent, and no seed is contacted twice.
        assert_eq!(ports(&seeds[..2], Some(seeds[7])), [1, 2]);
        assert_eq!(ports(&seeds[..2], Some(seeds[0])), [2, 1]);
        assert!(ports(&[], Some(seeds[0])).is_empty());
    }
}
