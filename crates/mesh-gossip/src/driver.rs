//! The one task that drives the engine and turns what it knows into peers.
//!
//! Owns the rhythm: what this node says, whom it calls besides chitchat's own rounds, when its view
//! is frozen because it was late itself, and the restart of an engine that died. Never does crypto
//! or parsing.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use rand::seq::IndexedRandom;
use tokio::sync::{mpsc, watch};
use tokio::time::MissedTickBehavior;

use crate::discovery::known_peers::KnownPeers;
use crate::discovery::seeds::Seeds;
use crate::engine::{Engine, Event, LocalNode};
use crate::handle::{LocalState, WrongKeyError};
use crate::health_reports::{Outbox, Published};
use crate::membership::{LEFT_KEY, Membership, UpdateContext};
use crate::metrics::GossipMetrics;
use crate::peers::{Liveness, Peer, Peers};
use crate::transport::socket::Link;

/// A pause of this node's own of more than so many intervals is late...
const STALL_INTERVALS: u32 = 3;

/// ...and so long after it, silence of others says nothing: the detector needs two heartbeats.
const FREEZE_INTERVALS: u32 = 6;

/// News of our own are told at once to so many peers at most, who pass them on in their rounds...
const PUSH_PEERS_MAX: usize = 32;

/// ...but not more often than so many times in an interval.
const PUSHES_PER_INTERVAL: u32 = 5;

/// Silent seeds (no living peer is at their address) that a node calls in one interval; where there
/// are more, they take turns. A call to a dead address costs one datagram.
pub const SEED_CALLS_MAX: usize = 8;

/// Whoever starts at the address of a seed of living nodes sees one of them alive within so many
/// intervals, though it knows nobody: it is called within one, sees a heart beat for the second
/// time within another, and three are to spare for datagrams that are lost and a busy machine. Each
/// further [`SEED_CALLS_MAX`] silent seeds make it one more.
pub const HEARD_WITHIN_INTERVALS: u32 = 5;

/// A reject counts when so many intervals later still nobody with our key was heard.
const REJECT_INTERVALS: u32 = 3;

/// A leaving node says so in so many rounds, of which [`PUSHES_PER_INTERVAL`] fit an interval.
const LEAVE_ROUNDS: u32 = 3;

/// The heart's ends of the channels to [`Mesh`](crate::Mesh).
pub(crate) struct Channels {
    pub(crate) local_state: watch::Receiver<LocalState>,
    pub(crate) reports: watch::Receiver<Published>,
    pub(crate) leave: watch::Receiver<bool>,
    pub(crate) rejected: mpsc::Receiver<SocketAddr>,
    pub(crate) seeds: watch::Receiver<Arc<Seeds>>,
    pub(crate) peers: watch::Sender<Arc<Peers>>,
    pub(crate) wrong_key: watch::Sender<Option<WrongKeyError>>,
}

/// The running part of a mesh.
pub(crate) struct Driver {
    link: Arc<Link>,
    local: LocalNode,
    counters: GossipMetrics,
    channels: Channels,
    membership: Membership,
    outbox: Outbox,
    known_peers: KnownPeers,
    /// The seed that was called last.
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
            last_awake: Instant::now(),
            frozen_until: None,
            last_push: None,
            push_due: false,
            reject: None,
        }
    }

    /// Beats until the mesh is left.
    pub(crate) async fn run(mut self) {
        let mut engine = self.start_engine().await;
        let mut tick = tokio::time::interval(self.local.interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let push_at = self.next_push();
            tokio::select! {
                _ = tick.tick() => self.contact_seeds(&engine),
                () = sleep_until(push_at) => self.push(&engine),
                Ok(()) = self.channels.local_state.changed() => {
                    let values = Arc::clone(&self.channels.local_state.borrow_and_update().values);
                    engine.set_values(&values).await;
                    self.push_due = true;
                }
                Ok(()) = self.channels.reports.changed() => self.write_reports(&engine).await,
                Some(from) = self.channels.rejected.recv() => self.record_reject(from),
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

    async fn write_reports(&mut self, engine: &Engine) {
        let published = self.channels.reports.borrow_and_update().clone();
        let peers = Arc::clone(&self.channels.peers.borrow());
        let has_old_peer = peers.alive().any(|peer| peer.reports.renewed.is_none());
        let writes = self.outbox.update(published, has_old_peer);
        engine.write_reports(&writes).await;
        self.counters
            .reports_written
            .inc_by(writes.reports.len() as u64);
        // A renewal of the lease can wait for the next round.
        self.push_due |= !writes.reports.is_empty();
    }

    async fn restart(&mut self, error: &str) -> Engine {
        tracing::error!(fault = %error, "the gossip engine stopped; starting it again");
        self.counters.restarts.inc();
        // An engine that dies at once must not be restarted in a hot loop.
        tokio::time::sleep(self.local.interval).await;
        self.local.generation += 1;
        self.start_engine().await
    }

    /// Calls the silent seeds, with company as without: that finds the mesh, heals a parted one, and
    /// tells of it whoever starts where a seed was, before that founds another. One of those who were once alive is
    /// called, too: they may have been parted from us for so long that they are forgotten.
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
                .map_or_else(Instant::now, |last| last + spacing)
        })
    }

    fn push(&mut self, engine: &Engine) {
        self.push_due = false;
        self.last_push = Some(Instant::now());
        for address in self.alive_addrs().sample(&mut rand::rng(), PUSH_PEERS_MAX) {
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
            self.reject = Some((WrongKeyError { seed: seed.clone() }, Instant::now()));
        }
    }

    /// One seed's reject is believed only if no other seed answers soon: keys may be in rotation.
    fn confirm_reject(&mut self) {
        if self.link.has_heard() {
            self.reject = None;
        } else if let Some((wrong_key, at)) = &self.reject
            && at.elapsed() >= self.local.interval * REJECT_INTERVALS
        {
            self.channels
                .wrong_key
                .send_replace(Some(wrong_key.clone()));
        }
    }

    fn detect_stall(&mut self) {
        let now = Instant::now();
        let late = now.duration_since(self.last_awake);
        self.last_awake = now;
        if late > self.local.interval * STALL_INTERVALS {
            tracing::warn!(
                ?late,
                "this node was late; its view of who is alive is kept for a while"
            );
            self.counters.freezes.inc();
            self.frozen_until = Some(now + self.local.interval * FREEZE_INTERVALS);
        }
        self.frozen_until = self.frozen_until.filter(|until| now < *until);
    }

    async fn publish_peers(&mut self, engine: &Engine) {
        let context = UpdateContext {
            now: Instant::now(),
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
        if peers.is_same(&self.channels.peers.borrow()) {
            return;
        }
        if let Some(address) = peers
            .duplicate_id
            .filter(|_| self.channels.peers.borrow().duplicate_id.is_none())
        {
            tracing::error!(%address, "another process runs with this node's id; \
                 stop one of the two and empty its data directory");
        }
        self.counters.record_peers(&peers);
        self.channels.peers.send_replace(Arc::new(peers));
    }

    /// Says good-bye to as many as possible. Lost datagrams are made up for by repetition; who
    /// hears nothing will see this node as down.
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

/// The next [`SEED_CALLS_MAX`] of `silent`, which is sorted, after `last`, and round again.
fn next_seeds(silent: &[SocketAddr], last: Option<SocketAddr>) -> impl Iterator<Item = SocketAddr> {
    let next = silent.partition_point(|seed| Some(*seed) <= last);
    let (before, after) = silent.split_at(next);
    after.iter().chain(before).take(SEED_CALLS_MAX).copied()
}

/// Waits until `instant`; for ever without one.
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
    fn silent_seeds_take_turns() {
        let seeds: Vec<SocketAddr> = (1..=10).map(|port| ([10, 0, 0, 1], port).into()).collect();
        let ports = |silent: &[SocketAddr], last| -> Vec<u16> {
            next_seeds(silent, last).map(|seed| seed.port()).collect()
        };
        assert_eq!(ports(&seeds, None), [1, 2, 3, 4, 5, 6, 7, 8]);
        assert_eq!(ports(&seeds, Some(seeds[7])), [9, 10, 1, 2, 3, 4, 5, 6]);
        // The last one need not be silent any more, and nobody is called twice.
        assert_eq!(ports(&seeds[..2], Some(seeds[7])), [1, 2]);
        assert_eq!(ports(&seeds[..2], Some(seeds[0])), [2, 1]);
        assert!(ports(&[], Some(seeds[0])).is_empty());
    }
}
