//! The public handle: starting gossip, publishing local state, and leaving.
//!
//! Publishing never blocks on the network. It sets the desired state, which the driver writes to
//! the engine; a newer state replaces one that is still pending.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use lifecycle::{TaskFailure, Tasks};
use mesh_health::Reports;
use model::NodeId;
use tokio::net::UdpSocket;
use tokio::sync::{mpsc, watch};

use crate::cell::Cell;
use crate::clock;
use crate::crypto::keys::KeyRing;
use crate::discovery::addresses::{Addresses, SeedError};
use crate::discovery::seeds::{self, Seeds};
use crate::driver::{Channels, Driver, LocalState, WrongKeyError};
use crate::engine::LocalNode;
use crate::health_reports::Published;
use crate::metadata::{NodeMetadata, PublishError};
use crate::metrics::GossipMetrics;
use crate::peers::Peers;
use crate::relayed::{Position, RelayQueue, Relayed, SelfReport};
use crate::shares::{PeerShares, ShareBudget};
use crate::transport::network::DatagramSocket;
use crate::transport::socket::{Beacon, Link};

/// The time between exchanges while a change is spreading. The failure detector's times are
/// multiples of it.
pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(300);

/// Requested size of the socket's receive buffer (the kernel may grant less). It holds complete
/// fragmented messages from several peers at once.
const RECEIVE_BUFFER: usize = 1024 * 1024;

/// The calls of [`Gossip::contact`] that may wait for the driver. Further ones are dropped.
const CONTACTS_MAX: usize = 32;

/// The settings for [`Gossip::start`].
#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// The node's incarnation number. It must increase with every start, even if the clock was set
    /// back.
    pub generation: u64,
    /// The address to listen on; port 0 takes a free one. Other nodes are given
    /// `facts.identity.gossip_addr` if that is set (port 0 there stands for the bound port), and
    /// only then may this be a wildcard.
    pub bind: SocketAddr,
    /// The seeds of cell 0, as `HOST:PORT`. They may include this node.
    pub seeds: Vec<String>,
    /// The cell to start in.
    pub cell: Cell,
    /// The gossip keys.
    pub keys: KeyRing,
    /// The time between exchanges: [`GOSSIP_INTERVAL`] except in tests. It must be the same on all
    /// nodes.
    pub interval: Duration,
    /// This node's initial metadata.
    pub metadata: NodeMetadata,
}

/// Gossip failed to start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address cannot be bound.
    #[error(
        "cannot bind gossip address {address}/udp: {source}; free the port or choose another \
         with --gossip-addr"
    )]
    Bind {
        /// The address.
        address: SocketAddr,
        /// The I/O error.
        source: io::Error,
    },
    /// The advertised address is a wildcard.
    #[error(
        "gossip address {0} is not reachable by other nodes; set --gossip-addr to the address of \
         a network interface"
    )]
    Unspecified(SocketAddr),
    /// An IPv4 socket cannot serve an IPv6 address, nor the reverse; only `[::]` serves both.
    #[error(
        "gossip listens on {bind} but advertises {advertised}, which is of another IP version; \
         use one IP version for both"
    )]
    IpVersion {
        /// The address to listen on.
        bind: SocketAddr,
        /// The address for other nodes.
        advertised: SocketAddr,
    },
    /// A seed is malformed.
    #[error("invalid seed `{0}`; --join takes the gossip address of a node as HOST:PORT")]
    Seed(String),
    /// The initial metadata cannot be published.
    #[error(transparent)]
    Metadata(#[from] PublishError),
}

/// A running gossip instance. Dropping it looks like a crash to peers; [`Gossip::leave`] stops it
/// gracefully.
#[derive(Debug)]
pub struct Gossip {
    address: SocketAddr,
    /// Weak, so that the port is free once gossip has stopped.
    link: Weak<Link>,
    /// Whether [`Gossip::set_keys`] has been called.
    keys_are_managed: AtomicBool,
    removed: watch::Sender<BTreeSet<NodeId>>,
    cell: watch::Sender<Cell>,
    is_incomplete: watch::Sender<bool>,
    relayed: Arc<RelayQueue>,
    self_report: watch::Receiver<SelfReport>,
    local_state: watch::Sender<LocalState>,
    reports: watch::Sender<Published>,
    shares: watch::Sender<String>,
    peer_shares: watch::Receiver<PeerShares>,
    started: Instant,
    leave: watch::Sender<bool>,
    peers: watch::Receiver<Arc<Peers>>,
    wrong_key: watch::Receiver<Option<WrongKeyError>>,
    seeds: watch::Receiver<Arc<Seeds>>,
    contacts: mpsc::Sender<SocketAddr>,
    beacons: watch::Receiver<Option<Beacon>>,
    counters: GossipMetrics,
    tasks: Tasks,
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl Gossip {
    /// Binds the socket and starts gossiping, without waiting for peers. Must be called within a
    /// tokio runtime.
    pub fn start(config: GossipConfig) -> Result<Self, StartError> {
        if let Some(seed) = config.seeds.iter().find(|seed| !seeds::is_seed(seed)) {
            return Err(StartError::Seed(seed.clone()));
        }
        let (socket, addresses) = bind(config.bind, config.metadata.identity.gossip_addr)?;
        Self::launch(config, socket, addresses)
    }

    /// Like [`Gossip::start`], on a socket that is already bound to `config.bind`. The simulation
    /// uses it to replace the network.
    pub fn start_on(config: GossipConfig, socket: impl DatagramSocket) -> Result<Self, StartError> {
        let addresses = Addresses::new(config.bind, config.metadata.identity.gossip_addr);
        Self::launch(config, socket, addresses)
    }

    fn launch(
        config: GossipConfig,
        socket: impl DatagramSocket,
        addresses: Addresses,
    ) -> Result<Self, StartError> {
        let address = addresses.advertised;
        let local = local_node(&config, address);
        let (peer_shares, peers) = (watch::Sender::default(), watch::Sender::default());
        let (self_report, wrong_key) = (watch::Sender::default(), watch::Sender::default());
        let (fixed, names) = seeds::split(&config.seeds);
        let first = Seeds::new(fixed.clone(), addresses, &Seeds::default());
        let (resolved, seeds) = watch::channel(Arc::new(first));
        let (contacts, contacts_rx) = mpsc::channel(CONTACTS_MAX);
        let counters = GossipMetrics::default();
        let (link, rejected) = Link::new(socket, config.keys, counters.clone());
        let gossip = Self {
            address,
            link: Arc::downgrade(&link),
            keys_are_managed: AtomicBool::new(false),
            removed: watch::Sender::default(),
            cell: watch::Sender::new(config.cell),
            is_incomplete: watch::Sender::default(),
            relayed: Arc::default(),
            self_report: self_report.subscribe(),
            local_state: watch::Sender::new(local_state(config.metadata, address)?),
            reports: watch::Sender::default(),
            shares: watch::Sender::default(),
            peer_shares: peer_shares.subscribe(),
            started: clock::now(),
            leave: watch::Sender::new(false),
            peers: peers.subscribe(),
            wrong_key: wrong_key.subscribe(),
            seeds: seeds.clone(),
            contacts,
            beacons: link.beacons.subscribe(),
            counters: counters.clone(),
            tasks: Tasks::default(),
        };
        let channels = Channels {
            local_state: gossip.local_state.subscribe(),
            reports: gossip.reports.subscribe(),
            shares: gossip.shares.subscribe(),
            peer_shares,
            removed: gossip.removed.subscribe(),
            cell: gossip.cell.subscribe(),
            is_incomplete: gossip.is_incomplete.subscribe(),
            relayed: Arc::clone(&gossip.relayed),
            self_report,
            leave: gossip.leave.subscribe(),
            rejected,
            contacts: contacts_rx,
            seeds,
            peers,
            wrong_key,
        };
        let driver = Driver::new(link, local, counters, channels);
        gossip.tasks.spawn("gossip driver", driver.run());
        if !names.is_empty() {
            let resolver = seeds::keep_resolved(fixed, names, addresses, resolved);
            gossip.tasks.spawn("seed resolver", resolver);
        }
        Ok(gossip)
    }

    /// The advertised gossip address, by which others reach this node.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The seeds that this node cannot reach from its address, each with the cause. They are logged
    /// once and never contacted. A DNS name is listed only after it has been resolved.
    pub fn unreachable_seeds(&self) -> Vec<SeedError> {
        self.seeds.borrow().unreachable.clone()
    }

    /// Starts one exchange with a node that need not be a seed or a peer. Only in cell 0.
    pub fn contact(&self, address: SocketAddr) {
        // Like a lost datagram, a full queue is for the caller to retry.
        let _ = self.contacts.try_send(address);
    }

    /// Sends `payload` unencrypted and once, in a datagram that the node at `to` accepts whatever
    /// its keys are. It must be shorter than 1,199 bytes.
    pub fn send_beacon(&self, to: SocketAddr, payload: &[u8]) {
        if let Some(link) = self.link.upgrade() {
            link.send_beacon(to, payload);
        }
    }

    /// Subscribes to the latest beacon that was received.
    pub fn beacons(&self) -> watch::Receiver<Option<Beacon>> {
        self.beacons.clone()
    }

    /// Replaces the keys, from the next datagram on. It also disables [`Gossip::wrong_key`]: a node
    /// whose keys are outdated keeps running until it is given the current ones.
    pub fn set_keys(&self, keys: KeyRing) {
        self.keys_are_managed.store(true, Ordering::Relaxed);
        if let Some(link) = self.link.upgrade() {
            link.set_keys(keys);
        }
    }

    /// Replaces the set of nodes that were removed from the mesh. They disappear from the peers,
    /// with their health reports and rate limit shares. Only a new key stops them from gossiping.
    pub fn set_removed(&self, nodes: BTreeSet<NodeId>) {
        replace(&self.removed, nodes);
    }

    /// Moves this node to `cell`, or replaces the seeds of its cell.
    pub fn set_cell(&self, cell: Cell) {
        replace(&self.cell, cell);
    }

    /// Sets [`Peers::is_incomplete`].
    pub fn set_incomplete(&self, is_incomplete: bool) {
        replace(&self.is_incomplete, is_incomplete);
    }

    /// Adds or replaces a node of another cell, or removes it.
    pub fn relay(&self, id: NodeId, node: Option<Relayed>) {
        self.relayed.push(id, node);
    }

    /// Subscribes to what the relay needs to know about this node. It is empty for a moment after
    /// the start.
    pub fn self_report(&self) -> watch::Receiver<SelfReport> {
        self.self_report.clone()
    }

    /// Replaces this node's metadata; peers receive it at once. The closure runs under a
    /// lock, so the last publisher always publishes the newest metadata.
    ///
    /// # Errors
    /// The metadata is too large. The previous metadata stays published.
    pub fn publish(&self, metadata: impl FnOnce() -> NodeMetadata) -> Result<(), PublishError> {
        let mut outcome = Ok(());
        self.local_state.send_if_modified(|state| {
            let new = local_state(metadata(), self.address).map_err(|error| outcome = Err(error));
            new.is_ok_and(|new| std::mem::replace(state, new) != *state)
        });
        outcome
    }

    /// Replaces this node's health reports and renews their lease. Only changed reports are sent.
    /// Call it about once a second even if nothing changed: peers ignore the reports
    /// [`mesh_health::REPORT_LEASE`] after the last renewal.
    pub fn publish_reports(&self, reports: &Reports) {
        let published = Published::new(reports.clone(), clock::now() - self.started);
        replace(&self.reports, published);
    }

    /// Replaces this node's rate limit shares; an empty string withdraws them. Peers may miss a
    /// value that is replaced soon. The caller must stay within [`Gossip::share_budget`].
    pub fn publish_shares(&self, shares: String) {
        self.shares.send_replace(shares);
    }

    /// How large and how frequent this node's shares may be in its cell.
    pub fn share_budget(&self) -> ShareBudget {
        let alive = self.peers.borrow().members().count();
        ShareBudget::new(alive, self.peer_shares.borrow().len())
    }

    /// Subscribes to this node's own rate limit shares.
    pub fn own_shares(&self) -> watch::Receiver<String> {
        self.shares.subscribe()
    }

    /// Subscribes to the rate limit shares of the other members of the cell.
    pub fn peer_shares(&self) -> watch::Receiver<PeerShares> {
        self.peer_shares.clone()
    }

    /// Subscribes to the list of all other nodes.
    pub fn peers(&self) -> watch::Receiver<Arc<Peers>> {
        self.peers.clone()
    }

    /// Resolves if a seed rejects this node's key before any peer has accepted it, unless
    /// [`Gossip::set_keys`] has been called. Otherwise it never resolves.
    pub async fn wrong_key(&self) -> WrongKeyError {
        let mut wrong_key = self.wrong_key.clone();
        let error = wrong_key
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|error| error.clone());
        match error {
            Some(error) if !self.keys_are_managed.load(Ordering::Relaxed) => error,
            _ => std::future::pending().await,
        }
    }

    /// Resolves if a gossip task exits unexpectedly, after which peers or seeds are no longer
    /// updated. It never resolves after [`Gossip::leave`].
    pub async fn ended(&self) -> TaskFailure {
        self.tasks.first_failure().await
    }

    /// The gossip metrics.
    pub fn counters(&self) -> &GossipMetrics {
        &self.counters
    }

    /// Announces that this node is leaving and stops gossip, which takes about one interval. Later
    /// calls of any method have no effect.
    pub async fn leave(&self) {
        self.tasks.expect_exits();
        self.leave.send_replace(true);
        // The driver drops its channel ends when it has stopped.
        let mut peers = self.peers.clone();
        while peers.changed().await.is_ok() {}
        self.tasks.stop();
    }
}

fn replace<T: PartialEq>(sender: &watch::Sender<T>, value: T) {
    sender.send_if_modified(|current| std::mem::replace(current, value) != *current);
}

fn local_node(config: &GossipConfig, address: SocketAddr) -> LocalNode {
    LocalNode {
        node: config.metadata.identity.node_id,
        position: Position {
            generation: config.generation,
            incarnation: config.generation,
            cell: config.cell.id,
        },
        address,
        interval: config.interval,
    }
}

fn local_state(
    mut metadata: NodeMetadata,
    address: SocketAddr,
) -> Result<LocalState, PublishError> {
    metadata.identity.gossip_addr = Some(address);
    let [(_, identity), (_, state)] = metadata.encode()?;
    Ok(LocalState {
        identity,
        state,
        mesh_id: metadata.identity.mesh_id,
    })
}

fn bind(
    address: SocketAddr,
    advertised: Option<SocketAddr>,
) -> Result<(UdpSocket, Addresses), StartError> {
    let public = advertised.unwrap_or(address);
    if public.ip().is_unspecified() {
        return Err(StartError::Unspecified(public));
    }
    if public.is_ipv4() != address.is_ipv4() && !is_dual_stack(address) {
        return Err(StartError::IpVersion {
            bind: address,
            advertised: public,
        });
    }
    let failed = |source| StartError::Bind { address, source };
    let socket = open_socket(address).map_err(failed)?;
    let bound = socket.local_addr().map_err(failed)?;
    Ok((socket, Addresses::new(bound, advertised)))
}

fn is_dual_stack(address: SocketAddr) -> bool {
    address.is_ipv6() && address.ip().is_unspecified()
}

fn open_socket(address: SocketAddr) -> io::Result<UdpSocket> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(address),
        socket2::Type::DGRAM,
        Some(socket2::Protocol::UDP),
    )?;
    if is_dual_stack(address) {
        socket.set_only_v6(false)?;
    }
    socket.set_nonblocking(true)?;
    socket.set_recv_buffer_size(RECEIVE_BUFFER)?;
    socket.bind(&address.into())?;
    UdpSocket::from_std(socket.into())
}
