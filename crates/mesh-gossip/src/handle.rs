//! The handle to a running mesh.
//!
//! Owns start, publishing and leaving. Never blocks on the network: what is published is the wanted
//! state, which the heart carries into gossip; a newer one replaces an older one that still waits.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use lifecycle::{TaskFailure, Tasks};
use mesh_health::Reports;
use model::MeshId;
use tokio::net::UdpSocket;
use tokio::sync::watch;

use crate::crypto::keys::KeyRing;
use crate::discovery::addresses::{Addresses, SeedError};
use crate::discovery::seeds::{self, Seeds};
use crate::driver::{Channels, Driver};
use crate::engine::LocalNode;
use crate::health_reports::Published;
use crate::metadata::{NodeMetadata, PublishError};
use crate::metrics::GossipMetrics;
use crate::peers::Peers;
use crate::transport::socket::Link;

/// The time between two rounds of gossip. After a death its last heartbeats still make the round,
/// which takes several intervals: the shorter these are, the more patient the detector may be.
pub const GOSSIP_INTERVAL: Duration = Duration::from_millis(300);

/// The kernel's buffer for arriving datagrams that we ask for (the system may give less): a whole
/// message of pieces from several peers at once.
const RECEIVE_BUFFER: usize = 1024 * 1024;

/// How a mesh is started.
#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// This incarnation of the node: must grow with every start, even if the clock was set back.
    pub generation: u64,
    /// The address to listen on; port 0 takes a free one. Other nodes are given
    /// `facts.identity.gossip_addr` if that is set (port 0 there stands for the bound port), and
    /// only then may this be a wildcard.
    pub bind: SocketAddr,
    /// Whom to ask first, as `HOST:PORT`. The node itself may be among them.
    pub seeds: Vec<String>,
    /// The keys of the mesh.
    pub keys: KeyRing,
    /// The time between two rounds; [`GOSSIP_INTERVAL`] except in tests. All nodes have the same.
    pub interval: Duration,
    /// What this node tells about itself at first.
    pub metadata: NodeMetadata,
}

/// A mesh cannot be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The address cannot be bound.
    #[error(
        "cannot bind gossip address {address}/udp: {source}; \
         stop what uses it or choose another with --gossip-addr"
    )]
    Bind {
        /// The address.
        address: SocketAddr,
        /// What the system said.
        source: io::Error,
    },
    /// Others could not reach it.
    #[error(
        "gossip address {0} is no address that others can reach; \
         give the address of an interface with --gossip-addr"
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
    #[error("`{0}` is not the gossip address of a node; give HOST:PORT with --join")]
    Seed(String),
    /// The facts cannot be told.
    #[error(transparent)]
    Metadata(#[from] PublishError),
}

/// A seed answered that it does not know our key, before anybody who does was heard.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{seed} does not know the gossip key of this node; \
     give every node of the mesh the same --gossip-key-file"
)]
pub struct WrongKeyError {
    /// The seed as it was given.
    pub seed: String,
}

/// What this node wants to say.
#[derive(Debug, Clone)]
pub(crate) struct LocalState {
    pub(crate) values: Arc<BTreeMap<String, String>>,
    pub(crate) mesh_id: Option<MeshId>,
}

/// A running mesh. Dropping it stops it without a word, as a crash does; [`Gossip::leave`] says so.
#[derive(Debug)]
pub struct Gossip {
    address: SocketAddr,
    local_state: watch::Sender<LocalState>,
    reports: watch::Sender<Published>,
    started: Instant,
    leave: watch::Sender<bool>,
    peers: watch::Receiver<Arc<Peers>>,
    wrong_key: watch::Receiver<Option<WrongKeyError>>,
    seeds: watch::Receiver<Arc<Seeds>>,
    counters: GossipMetrics,
    tasks: Tasks,
}

impl Drop for Gossip {
    fn drop(&mut self) {
        self.tasks.stop();
    }
}

impl Gossip {
    /// Binds and starts to gossip; does not wait for anybody. Must be called within a tokio
    /// runtime.
    pub fn start(config: GossipConfig) -> Result<Self, StartError> {
        if let Some(seed) = config.seeds.iter().find(|seed| !seeds::is_seed(seed)) {
            return Err(StartError::Seed(seed.clone()));
        }
        let (socket, addresses) = bind(config.bind, config.metadata.identity.gossip_addr)?;
        let address = addresses.advertised;

        let mut values = BTreeMap::new();
        insert_metadata(&mut values, &config.metadata, address)?;
        let mesh_id = config.metadata.identity.mesh_id;
        let (local_state, local_state_rx) = watch::channel(LocalState {
            values: Arc::new(values),
            mesh_id,
        });
        let reports = watch::Sender::new(Published::default());
        let (leave, leave_rx) = watch::channel(false);
        let (peers, peers_rx) = watch::channel(Arc::default());
        let (wrong_key, wrong_key_rx) = watch::channel(None);
        let (fixed, names) = seeds::split(&config.seeds);
        let first = Seeds::new(fixed.clone(), addresses, &Seeds::default());
        let (resolved, seeds) = watch::channel(Arc::new(first));
        let counters = GossipMetrics::default();
        let (link, rejected) = Link::new(socket, config.keys, counters.clone());

        let local = LocalNode {
            node: config.metadata.identity.node_id,
            generation: config.generation,
            address,
            interval: config.interval,
        };
        let channels = Channels {
            local_state: local_state_rx,
            reports: reports.subscribe(),
            leave: leave_rx,
            rejected,
            seeds: seeds.clone(),
            peers,
            wrong_key,
        };
        let tasks = Tasks::default();
        let driver = Driver::new(link, local, counters.clone(), channels);
        tasks.spawn("gossip heart", driver.run());
        if !names.is_empty() {
            let resolver = seeds::keep_resolved(fixed, names, addresses, resolved);
            tasks.spawn("seed resolver", resolver);
        }
        Ok(Self {
            address,
            local_state,
            reports,
            started: Instant::now(),
            leave,
            peers: peers_rx,
            wrong_key: wrong_key_rx,
            seeds,
            counters,
            tasks,
        })
    }

    /// The advertised gossip address, by which others reach this node.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The seeds that this node cannot reach from its address, each with the cause. They are logged
    /// once and never called. A name is listed once it has been resolved.
    pub fn unreachable_seeds(&self) -> Vec<SeedError> {
        self.seeds.borrow().unreachable.clone()
    }

    /// Replaces what this node tells about itself; peers hear of it within a round. The facts are
    /// gathered while nobody else publishes any: whoever publishes last tells what is newest.
    ///
    /// # Errors
    /// The facts are too large; what was told before stands.
    pub fn publish(&self, metadata: impl FnOnce() -> NodeMetadata) -> Result<(), PublishError> {
        let mut outcome = Ok(());
        self.update_state(|values, mesh_id| {
            let metadata = metadata();
            outcome = insert_metadata(values, &metadata, self.address);
            if outcome.is_ok() {
                *mesh_id = metadata.identity.mesh_id;
            }
        });
        outcome
    }

    /// Replaces this node's health reports, at the cost of those that changed, and renews their lease.
    /// Call it about once a second even if nothing changed: peers stop counting the reports
    /// [`mesh_health::REPORT_LEASE`] after the last renewal.
    pub fn publish_reports(&self, reports: &Reports) {
        let published = Published::new(reports.clone(), self.started.elapsed());
        self.reports.send_if_modified(|before| {
            let changed = *before != published;
            *before = published;
            changed
        });
    }

    /// Everybody else, as gossip knows them; changes whenever any of them does.
    pub fn peers(&self) -> watch::Receiver<Arc<Peers>> {
        self.peers.clone()
    }

    /// Waits for a seed to say that it does not know our key while nobody who does was heard yet;
    /// for ever when that does not happen.
    pub async fn wrong_key(&self) -> WrongKeyError {
        let mut wrong_key = self.wrong_key.clone();
        let error = wrong_key
            .wait_for(Option::is_some)
            .await
            .ok()
            .and_then(|error| error.clone());
        match error {
            Some(error) => error,
            None => std::future::pending().await,
        }
    }

    /// Waits for a task of this mesh to end that should have run on: nobody is seen any more then,
    /// or no seed is resolved again. For ever when that does not happen before [`Gossip::leave`].
    pub async fn ended(&self) -> TaskFailure {
        self.tasks.first_failure().await
    }

    /// What this mesh counts.
    pub fn counters(&self) -> &GossipMetrics {
        &self.counters
    }

    /// Tells the others that this node leaves, and stops; takes about an interval. Later calls of
    /// any method change nothing.
    pub async fn leave(&self) {
        self.tasks.expect_exits();
        self.leave.send_replace(true);
        // The heart drops its ends of the channels when it has stopped.
        let mut peers = self.peers.clone();
        while peers.changed().await.is_ok() {}
        self.tasks.stop();
    }

    fn update_state(
        &self,
        change: impl FnOnce(&mut BTreeMap<String, String>, &mut Option<MeshId>),
    ) {
        self.local_state.send_if_modified(|state| {
            let (mut values, mut mesh_id) = ((*state.values).clone(), state.mesh_id);
            change(&mut values, &mut mesh_id);
            let changed = values != *state.values || mesh_id != state.mesh_id;
            if changed {
                *state = LocalState {
                    values: Arc::new(values),
                    mesh_id,
                };
            }
            changed
        });
    }
}

fn insert_metadata(
    values: &mut BTreeMap<String, String>,
    metadata: &NodeMetadata,
    address: SocketAddr,
) -> Result<(), PublishError> {
    let mut metadata = metadata.clone();
    metadata.identity.gossip_addr = Some(address);
    values.extend(
        metadata
            .encode()?
            .map(|(key, value)| (key.to_owned(), value)),
    );
    Ok(())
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
