//! The event loop that drives the engine and the failure detector, and publishes the peer list.
//!
//! It writes this node's state, moves it to its cell, and restarts a failed engine. While nothing
//! changes, it wakes only for the detector's rounds.

mod exchanges;
mod rejects;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_health::REPORT_LEASE;
use model::{MeshId, NodeId};
use tokio::sync::{mpsc, watch};
use tokio::time::{Interval, MissedTickBehavior};

use crate::cell::{Cell, CellId};
use crate::clock;
use crate::detector::{INTERVALS_PER_ROUND, Outgoing, TICKS_PER_INTERVAL};
use crate::discovery::seeds::Seeds;
use crate::engine::{Engine, Event, LocalNode};
use crate::health_reports::{LAPSED_KEY, Outbox, Published};
use crate::membership::LEFT_KEY;
use crate::metadata::{IDENTITY_KEY, STATE_KEY};
use crate::metrics::GossipMetrics;
use crate::peers::Peers;
use crate::relayed::{RelayQueue, SelfReport};
use crate::shares::{PeerShares, SHARES_KEY};
use crate::transport::return_paths::Announcer;
use crate::transport::socket::Link;

pub use exchanges::SEED_CALLS_MAX;
use exchanges::{Exchanges, PUSHES_PER_INTERVAL};
use rejects::Rejects;
pub use rejects::WrongKeyError;
use view::View;

/// A round that is late by more than this many intervals shows a stall of this process.
const STALL_INTERVALS: u32 = 3;

/// A node that starts without seeds, at an address that live nodes have as a seed, sees one of them
/// alive within this many intervals.
///
/// It is contacted within one interval and receives a pong within another; three more allow for
/// packet loss and load. Each further [`SEED_CALLS_MAX`] silent seeds add one interval.
pub const HEARD_WITHIN_INTERVALS: u32 = 5;

/// Number of pushes that announce a graceful leave.
const LEAVE_ROUNDS: u32 = 3;

/// The state that this node wants to publish.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LocalState {
    pub(crate) identity: String,
    pub(crate) state: String,
    pub(crate) mesh_id: Option<MeshId>,
}

/// The driver's ends of the channels to [`Gossip`](crate::Gossip).
pub(crate) struct Channels {
    pub(crate) local_state: watch::Receiver<LocalState>,
    pub(crate) reports: watch::Receiver<Published>,
    pub(crate) shares: watch::Receiver<String>,
    pub(crate) peer_shares: watch::Sender<PeerShares>,
    pub(crate) removed: watch::Receiver<BTreeSet<NodeId>>,
    pub(crate) cell: watch::Receiver<Cell>,
    pub(crate) is_incomplete: watch::Receiver<bool>,
    pub(crate) relayed: Arc<RelayQueue>,
    pub(crate) self_report: watch::Sender<SelfReport>,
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
    view: View,
    exchanges: Exchanges,
    outbox: Outbox,
    /// When the reports were last published; `None` once they have lapsed.
    reported: Option<Instant>,
    rejects: Rejects,
    announcer: Announcer,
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
            view: View::new(local),
            exchanges: Exchanges::new(local.address, local.interval),
            outbox: Outbox::default(),
            reported: Some(clock::now()),
            rejects: Rejects::default(),
            announcer: Announcer::default(),
        }
    }

    /// Runs until the node leaves.
    pub(crate) async fn run(mut self) {
        let mut intervals = timer(self.local.interval);
        let mut rounds = timer(self.local.interval * INTERVALS_PER_ROUND);
        let mut ticks = timer(self.local.interval / TICKS_PER_INTERVAL);
        let mut engine = self.start_engine().await;
        loop {
            let (push_at, list_at) = (
                self.exchanges.next_push(clock::now()),
                self.view.next_list(),
            );
            tokio::select! {
                due = rounds.tick() => self.start_round(&engine, due.into_std()).await,
                _ = ticks.tick(), if self.view.detector.needs_ticks() => {
                    self.collect_pings();
                    let outgoing = self.view.detector.tick();
                    self.send(outgoing);
                    if !self.view.detector.has_changes() {
                        continue;
                    }
                }
                () = self.link.suspected.notified() => self.collect_pings(),
                _ = intervals.tick(), if self.exchanges.is_active() => {
                    engine.gossip(self.exchanges.next_interval());
                }
                () = sleep_until(push_at) => engine.gossip(self.exchanges.push(clock::now())),
                () = sleep_until(list_at) => self.view.relay(self.channels.relayed.take()),
                // While a list is due, changes wait for it instead of waking this thread one by one.
                () = self.channels.relayed.filled.notified(), if list_at.is_none() => {
                    self.view.relay(self.channels.relayed.take());
                }
                Ok(()) = self.channels.removed.changed() => {
                    self.view.set_removed(self.channels.removed.borrow_and_update().clone());
                }
                Ok(()) = self.channels.cell.changed() => engine = self.enter_cell(engine).await,
                Ok(()) = self.channels.is_incomplete.changed() => {
                    self.view.set_incomplete(*self.channels.is_incomplete.borrow_and_update());
                }
                Ok(()) = self.channels.seeds.changed() => self.update_seeds(),
                Ok(()) = self.channels.local_state.changed() => self.write_state(&engine).await,
                Ok(()) = self.channels.reports.changed() => self.write_reports(&engine).await,
                Ok(()) = self.channels.shares.changed() => {
                    let value = self.channels.shares.borrow_and_update().clone();
                    engine.set(SHARES_KEY, &value).await;
                    engine.gossip(self.exchanges.push_shares());
                }
                Some(from) = self.channels.rejected.recv() => self.record_reject(from),
                Some(address) = self.channels.contacts.recv() => {
                    engine.gossip(self.is_with_servers().then_some(address));
                }
                Ok(()) = self.channels.leave.changed() => break,
                event = engine.event() => match event {
                    Event::Changed => self.exchanges.activate(),
                    Event::Stopped(error) => engine = self.restart(&error).await,
                },
            }
            self.confirm_reject();
            self.publish_peers(&engine).await;
        }
        self.leave(engine).await;
    }

    fn is_with_servers(&self) -> bool {
        self.local.position.cell == CellId::SERVERS
    }

    async fn start_engine(&mut self) -> Engine {
        self.view.restart(self.local);
        self.exchanges = Exchanges::new(self.local.address, self.local.interval);
        self.update_seeds();
        // A new engine has none of the reports, and no shares.
        self.outbox = Outbox::default();
        self.channels.reports.mark_changed();
        self.channels.cell.mark_changed();
        if !self.channels.shares.borrow().is_empty() {
            self.channels.shares.mark_changed();
        }
        let values = self.read_state();
        Engine::start(&self.link, self.local, &values).await
    }

    async fn restart(&mut self, error: &str) -> Engine {
        tracing::error!(%error, "the gossip engine stopped; restarting it");
        self.counters.restarts.inc();
        // Avoids a hot loop if the engine fails immediately.
        tokio::time::sleep(self.local.interval).await;
        self.local.position.incarnation += 1;
        self.start_engine().await
    }

    /// A new cell takes a new incarnation. The previous one falls silent in its cell.
    async fn enter_cell(&mut self, engine: Engine) -> Engine {
        let cell = self.channels.cell.borrow_and_update().clone();
        if cell.id != self.local.position.cell {
            engine.stop().await;
            self.local.position.cell = cell.id;
            self.local.position.incarnation += 1;
            return self.start_engine().await;
        }
        if cell.id.is_relayed() {
            engine.gossip(self.exchanges.set_members(&cell.seeds));
        }
        self.view.set_assigned(cell.members);
        engine
    }

    fn update_seeds(&mut self) {
        let seeds = Arc::clone(&self.channels.seeds.borrow_and_update());
        if self.is_with_servers() {
            self.exchanges.set_seeds(seeds.reachable.keys().copied());
        }
    }

    async fn start_round(&mut self, engine: &Engine, due: Instant) {
        let now = clock::now();
        let stalled_for = now.saturating_duration_since(due);
        if stalled_for > self.local.interval * STALL_INTERVALS {
            tracing::warn!(
                ?stalled_for,
                "this process stalled; its peers may consider it down"
            );
            self.counters.freezes.inc();
            self.exchanges.request_push();
        }
        // A pong that came late must not end a check of this round.
        self.collect_pings();
        let outgoing = self.view.detector.start_round();
        self.send(outgoing);
        let announcements = self
            .announcer
            .round(self.local.address, &self.channels.peers.borrow());
        self.send(announcements);
        self.link.return_paths.lock().expire(now);
        engine.gossip(self.exchanges.next_former_peer());
        let lapsed = self.reported.take_if(|at| now - *at > REPORT_LEASE);
        if lapsed.is_some() && self.outbox.has_reports() {
            engine.set(LAPSED_KEY, "1").await;
            self.exchanges.request_push();
        }
    }

    fn collect_pings(&mut self) {
        let (heard, detector) = (self.link.take_heard(), &mut self.view.detector);
        (heard.pongs.into_iter()).for_each(|id| detector.receive_pong(id));
        (heard.suspects.into_iter()).for_each(|id| detector.receive_suspect(id));
    }

    fn send(&self, outgoing: Outgoing) {
        for (to, message) in outgoing {
            self.link.send_ping(to, &message);
        }
    }

    /// Takes the newest local state, and returns the part to gossip. Outside cell 0, only the
    /// servers need the state, which changes with every config revision.
    fn read_state(&mut self) -> BTreeMap<&'static str, String> {
        let local = self.channels.local_state.borrow_and_update().clone();
        self.view.set_mesh_id(local.mesh_id);
        self.announcer
            .set_identity(serde_json::from_str(&local.identity).ok());
        let mut values = BTreeMap::from([(IDENTITY_KEY, local.identity.clone())]);
        if self.is_with_servers() {
            values.insert(STATE_KEY, local.state.clone());
        }
        self.channels.self_report.send_replace(SelfReport {
            identity: local.identity,
            state: local.state,
            position: self.local.position,
            has_left: false,
        });
        values
    }

    async fn write_state(&mut self, engine: &Engine) {
        for (key, value) in self.read_state() {
            if engine.set(key, &value).await {
                self.exchanges.request_push();
            }
        }
    }

    async fn write_reports(&mut self, engine: &Engine) {
        if self.reported.replace(clock::now()).is_none() && engine.set(LAPSED_KEY, "").await {
            self.exchanges.request_push();
        }
        let published = self.channels.reports.borrow_and_update().clone();
        let writes = self.outbox.update(published);
        engine.write_reports(&writes).await;
        self.counters
            .reports_written
            .inc_by(writes.reports.len() as u64);
        if !writes.reports.is_empty() {
            self.exchanges.request_push();
        }
    }

    fn record_reject(&mut self, from: SocketAddr) {
        if let Some(seed) = self.channels.seeds.borrow().reachable.get(&from) {
            self.rejects.record(seed, clock::now());
        }
    }

    fn confirm_reject(&self) {
        if !self.link.has_heard()
            && let Some(error) = self.rejects.confirmed(self.local.interval, clock::now())
        {
            self.channels.wrong_key.send_replace(Some(error));
        }
    }

    async fn publish_peers(&mut self, engine: &Engine) {
        if self.view.refresh(engine).await {
            self.exchanges.activate();
        }
        let decoded = self.view.membership.take_decoded();
        self.counters.reports_decoded.inc_by(decoded);
        let shares = self.view.membership.shares();
        if shares != *self.channels.peer_shares.borrow() {
            self.channels.peer_shares.send_replace(shares);
        }
        if self.view.next_list().is_none_or(|due| clock::now() < due) {
            return;
        }
        let peers = self.view.list();
        self.exchanges.set_peers(&peers);
        if peers.is_same(&self.channels.peers.borrow()) {
            return;
        }
        if let Some(address) = peers
            .duplicate_id
            .filter(|_| self.channels.peers.borrow().duplicate_id.is_none())
        {
            tracing::error!(%address, "another process is running with this node's id; stop one of them and move its \
                 data directory aside");
        }
        self.counters.record_peers(&peers);
        self.channels.peers.send_replace(Arc::new(peers));
    }

    /// Announces the leave several times, to cover packet loss. Peers that miss it see this node as
    /// down.
    async fn leave(&mut self, engine: Engine) {
        self.write_state(&engine).await;
        engine.set(LEFT_KEY, "1").await;
        (self.channels.self_report).send_modify(|report| report.has_left = true);
        for _ in 0..LEAVE_ROUNDS {
            engine.gossip(self.exchanges.push(clock::now()));
            tokio::time::sleep(self.local.interval / PUSHES_PER_INTERVAL).await;
        }
        engine.stop().await;
    }
}

/// A timer that fires at once if it has not been polled for a period, and does not catch up.
fn timer(period: Duration) -> Interval {
    let mut timer = tokio::time::interval(period);
    timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
    timer
}

/// Sleeps until `instant`, or forever if it is `None`.
async fn sleep_until(instant: Option<Instant>) {
    match instant {
        Some(instant) => tokio::time::sleep_until(instant.into()).await,
        None => std::future::pending().await,
    }
}
