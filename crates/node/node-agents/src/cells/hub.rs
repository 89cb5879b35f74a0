//! The state that a server's relay streams share, and the tasks that keep it current.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use control_api::agent as pb;
use mesh_gossip::{CellId, Gossip, Liveness, NodeMetadata, Peer, SelfReport, Via};
use mesh_health::{PeerReports, Reports};
use mesh_identity::IdentityId;
use node_base::blocking;
use node_base::state::images::ImageStream;
use node_base::state::records;
use node_services::health::Hosts;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use proxy_filters::shares::{ShareExchange, Summarizer, Summary};
use store_raft::Store;
use telemetry::Registry;
use tokio::sync::{Notify, broadcast, watch};
use tokio::time::{sleep, sleep_until};

use crate::cells::assignments::{self, Assignments};
use crate::cells::attached::Attached;
use crate::cells::overview::{self, Overview};
use crate::cells::warm_up;

/// The shortest time between two overviews, or two summaries of rate limit usage.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// Each of them goes to many agents, so the time between summaries grows with their number.
const DELAY_PER_RECEIVER: Duration = Duration::from_micros(100);
/// How long a server's new config revision or load waits before it is relayed, at least and for
/// each receiver.
const STATE_DELAY: Duration = Duration::from_secs(2);
const STATE_DELAY_PER_RECEIVER: Duration = Duration::from_millis(1);
/// The summaries that wait for a slow agent. It misses older ones.
const SUMMARIES_MAX: usize = 8;
const SWEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The relay of one server.
pub struct Hub {
    pub(super) store: Store,
    gossip: Arc<Gossip>,
    pub(super) attached: Attached,
    pub(super) assignments: watch::Sender<Arc<Assignments>>,
    /// `None` until this server can be a source.
    pub(super) liveness: watch::Sender<Option<pb::ServerLiveness>>,
    pub(super) overview: watch::Sender<Overview>,
    pub(super) summaries: broadcast::Sender<Arc<Summary>>,
    /// The latest report of each agent since the last summary.
    shares: Mutex<HashMap<IdentityId, (CellId, Arc<str>)>>,
    has_shares: Notify,
    cells: Gauge,
}

impl Hub {
    pub fn new(store: Store, gossip: Arc<Gossip>) -> Self {
        let assignments = Assignments::of(&store.image());
        gossip.set_incomplete(!assignments.cells.is_empty());
        Self {
            store,
            attached: Attached::new(Arc::clone(&gossip)),
            gossip,
            assignments: watch::Sender::new(Arc::new(assignments)),
            liveness: watch::Sender::default(),
            overview: watch::Sender::default(),
            summaries: broadcast::Sender::new(SUMMARIES_MAX),
            shares: Mutex::default(),
            has_shares: Notify::new(),
            cells: Gauge::default(),
        }
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Gossip cells of agents; 0 while all nodes share one cell";
        registry.register("skein_relay_cells", help, self.cells.clone());
    }

    /// `verdicts` are this server's own, and `exchange` has its rate limits. `lost` receives the hosts
    /// that its proxy should avoid, although gossip does not list them. Never returns.
    pub async fn run(
        self: Arc<Self>,
        verdicts: watch::Receiver<Arc<Reports>>,
        exchange: Arc<ShareExchange>,
        lost: watch::Sender<Hosts>,
    ) {
        let sweep = async {
            loop {
                sleep(SWEEP_INTERVAL).await;
                self.attached.sweep(Instant::now());
            }
        };
        tokio::join!(
            self.follow_store(),
            self.keep_overview(verdicts, &lost),
            self.summarize_shares(&exchange),
            sweep
        );
    }

    pub(super) fn add_shares(&self, id: IdentityId, cell: CellId, report: &str) {
        self.shares.lock().insert(id, (cell, report.into()));
        self.has_shares.notify_one();
    }

    async fn follow_store(&self) {
        let mut images = ImageStream::of(&self.store);
        let mut before = None;
        loop {
            let next = images.next().await;
            let is_changed = |before| records::changed(&before, &next.image, assignments::PREFIX);
            if before.replace(next.image.clone()).is_none_or(is_changed) || next.repaired {
                let read = blocking::run(move || Assignments::of(&next.image)).await;
                self.cells.set(read.cells.len() as i64);
                self.assignments.send_replace(Arc::new(read));
            }
            // Most writes concern no cell, and must not wake this task one by one.
            sleep(BATCH_DELAY).await;
        }
    }

    /// Waits until the mesh has cells. Before that, the relay costs nothing.
    async fn divided(&self) {
        let mut assignments = self.assignments.subscribe();
        // `self` keeps the sender alive.
        let _ = assignments.wait_for(|it| !it.cells.is_empty()).await;
    }

    async fn keep_overview(
        &self,
        mut verdicts: watch::Receiver<Arc<Reports>>,
        lost: &watch::Sender<Hosts>,
    ) {
        let expected = self.assignments.borrow().agents().collect();
        let mut absent = warm_up::wait(&self.gossip, &self.store, expected).await;
        let (mut peers, mut own) = (self.gossip.peers(), self.gossip.self_report());
        let (mut last_essentials, mut servers_due) = (Vec::new(), None);
        loop {
            self.divided().await;
            let (current, reports) = (
                peers.borrow_and_update().clone(),
                verdicts.borrow_and_update().clone(),
            );
            let local = local_peer(&own.borrow_and_update());
            let names = absent.names(&current);
            replace(lost, names.iter().map(|it| (it.clone(), None)).collect());
            if let Some(local) = local {
                let mut overview = self.overview.borrow().clone();
                overview.set_hosts(
                    local.metadata.identity.name.as_str(),
                    &reports,
                    &current,
                    &names,
                );
                let servers = overview::servers(&local, &current);
                let encoded = servers.iter().filter_map(|it| overview::encode_server(it));
                let encoded = Vec::from_iter(encoded);
                let essentials = Vec::from_iter(servers.iter().map(|it| essentials(it)));
                let is_due = servers_due.is_some_and(|due| due <= Instant::now());
                if essentials != last_essentials || is_due {
                    (overview.servers, last_essentials) = (encoded.into(), essentials);
                    servers_due = None;
                } else if *overview.servers != encoded {
                    let delay = STATE_DELAY_PER_RECEIVER * count(current.iter().count());
                    servers_due.get_or_insert_with(|| Instant::now() + delay.max(STATE_DELAY));
                }
                replace(&self.liveness, Some(liveness(&local, &servers)));
                replace(&self.overview, overview);
            }
            sleep(BATCH_DELAY).await;
            tokio::select! {
                Ok(()) = peers.changed() => {}
                Ok(()) = verdicts.changed() => {}
                Ok(()) = own.changed() => {}
                () = sleep_until(servers_due.unwrap_or_else(Instant::now).into()),
                    if servers_due.is_some() => {}
                () = sleep_until(absent.until.into()), if !names.is_empty() => {}
                else => std::future::pending().await,
            }
        }
    }

    async fn summarize_shares(&self, exchange: &ShareExchange) {
        let mut summarizer = Summarizer::new(rand::random());
        let (mut own, mut gossiped) = (self.gossip.own_shares(), self.gossip.peer_shares());
        loop {
            self.divided().await;
            let mut near = gossiped.borrow_and_update().clone();
            let local = own.borrow_and_update().clone();
            near.extend((!local.is_empty()).then(|| local.into()));
            let mut reports = BTreeMap::from([(CellId::SERVERS.0, near)]);
            for (cell, report) in std::mem::take(&mut *self.shares.lock()).into_values() {
                reports.entry(cell.0).or_default().push(report);
            }
            if let Some(summary) = summarizer.summarize(&reports, Instant::now()) {
                if let Some(report) = summary.report_for(CellId::SERVERS.0) {
                    exchange.receive(&[report.into()], Instant::now());
                }
                // It fails only if no agent wants it.
                let _ = self.summaries.send(Arc::new(summary));
            }
            let delay = DELAY_PER_RECEIVER * count(self.summaries.receiver_count());
            sleep(delay.max(BATCH_DELAY)).await;
            tokio::select! {
                () = self.has_shares.notified() => {}
                Ok(()) = own.changed() => {}
                Ok(()) = gossiped.changed() => {}
            }
        }
    }
}

/// This server as its peers see it; `None` right after the start.
fn local_peer(own: &SelfReport) -> Option<Peer> {
    Some(Peer {
        metadata: NodeMetadata::decode(&own.identity, Some(&own.state)).ok()?,
        generation: own.position.generation,
        liveness: match own.has_left {
            true => Liveness::Left,
            false => Liveness::Alive,
        },
        since: SystemTime::UNIX_EPOCH,
        foreign: false,
        reports: PeerReports::default(),
        via: Via::Gossip,
    })
}

/// A server without the values that change often, and may be relayed late.
fn essentials(server: &Peer) -> Peer {
    let mut server = server.clone();
    let state = &mut server.metadata.state;
    (
        state.config_revision,
        state.load_percent,
        state.challenge_revision,
    ) = Default::default();
    server.reports = PeerReports::default();
    server
}

fn liveness(local: &Peer, servers: &[&Peer]) -> pb::ServerLiveness {
    let sender = local.metadata.identity.node_id.0;
    let alive = servers.iter().filter(|it| it.liveness == Liveness::Alive);
    let alive = alive.map(|it| it.metadata.identity.node_id.0);
    let alive = alive.filter(|id| *id != sender).collect();
    pb::ServerLiveness { sender, alive }
}

fn count(length: usize) -> u32 {
    u32::try_from(length).unwrap_or(u32::MAX)
}

fn replace<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}
