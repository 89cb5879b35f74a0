//! Nodes that serve only Raft, and the calls that the tests make on them.

use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::path::Path;
use std::time::Duration;

use model::NodeId;
use store_disk::{DataDir, WalOptions};
use store_mvcc::{Command, Outcome, Proposal, PutOp};
use store_raft::{Member, ProposeError, SnapshotLimits, StoreConfig, Timings};
pub(crate) use store_sim::MESH;
use store_sim::{Flow, Host, Machine, Node as _, Server, network, open_when_free, until};
use tonic::transport::{Channel, Endpoint};

/// A simulated address that refuses connections.
pub(crate) const CLOSED_PORT: &str = "10.0.0.250:1";

/// The timeout of [`until`].
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A running node.
pub(crate) struct Node {
    inner: Server,
    pub(crate) addr: SocketAddr,
    pub(crate) machine: Machine,
}

/// How nodes of a test are set up.
#[derive(Clone, Default)]
pub(crate) struct Options {
    pub(crate) snapshots: SnapshotLimits,
    pub(crate) request: Option<Duration>,
    /// The minimum and maximum election timeout.
    pub(crate) election: Option<[Duration; 2]>,
    pub(crate) has_backend: bool,
}

impl Options {
    pub(crate) fn with_backend() -> Self {
        Self {
            has_backend: true,
            ..Self::default()
        }
    }

    /// A backend, and a snapshot every 30 entries, with only a short log retained.
    pub(crate) fn with_frequent_snapshots() -> Self {
        Self {
            snapshots: SnapshotLimits {
                every_entries: 30,
                keep_entries: 10,
                ..SnapshotLimits::default()
            },
            ..Self::with_backend()
        }
    }

    fn config(&self, data: DataDir) -> StoreConfig {
        let mut timings = Timings::default();
        timings.request = self.request.unwrap_or(timings.request);
        if let Some(election) = self.election {
            [timings.election_min, timings.election_max] = election;
        }
        let wal = WalOptions {
            segment_bytes: 256 * 1024,
            ..WalOptions::default()
        };
        StoreConfig {
            timings,
            snapshots: self.snapshots,
            wal,
            has_backend: self.has_backend,
            ..StoreConfig::new(data)
        }
    }
}

impl store_sim::Node for Node {
    type Options = Options;

    async fn start_on(host: &Host, data: DataDir, options: &Options) -> Self {
        let mut inner = Server::start(host, options.config(data)).await.unwrap();
        inner.serve_raft();
        Self {
            addr: inner.peer,
            machine: host.machine.clone().unwrap(),
            inner,
        }
    }
}

impl Node {
    /// Starts a node on a new machine, outside any mesh.
    pub(crate) async fn start(dir: &Path, options: &Options) -> Self {
        Self::start_on(&Host::new("single"), open_when_free(dir).await, options).await
    }

    /// Drops all incoming connections. Peers can reconnect.
    pub(crate) fn drop_connections(&self) {
        network().reset_connections(self.machine.ip());
    }

    /// Sets how this node's requests reach `callee`.
    pub(crate) fn set_requests(&self, callee: &Self, flow: Flow) {
        network().change(self.machine.ip(), callee.machine.ip(), |link| {
            link.requests = flow;
        });
    }

    /// Sets how the responses of `callee` reach this node.
    pub(crate) fn set_responses(&self, callee: &Self, flow: Flow) {
        network().change(self.machine.ip(), callee.machine.ip(), |link| {
            link.responses = flow;
        });
    }

    pub(crate) async fn channel(&self) -> Channel {
        let endpoint = Endpoint::from_shared(format!("http://{}", self.addr)).unwrap();
        endpoint
            .connect_with_connector(tls::Dialer::plain())
            .await
            .unwrap()
    }

    pub(crate) fn member(&self) -> Member {
        self.inner.member()
    }

    pub(crate) async fn put(&self, key: &str, value: &str) -> Result<Outcome, ProposeError> {
        let put = PutOp::new(key.to_owned(), value.to_owned());
        self.store.propose(&Proposal::new(Command::Put(put))).await
    }

    pub(crate) fn value(&self, key: &str) -> Option<String> {
        let image = self.store.image();
        image
            .get(key.as_bytes())
            .map(|kv| String::from_utf8(kv.value().to_vec()).unwrap())
    }

    /// Waits until the node has `value` for `key`.
    pub(crate) async fn has(&self, key: &str, value: &str) {
        let found = async || (self.value(key).as_deref() == Some(value)).then_some(());
        until(&format!("{key} = {value} on {}", self.addr), found).await;
    }
}

impl Deref for Node {
    type Target = Server;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.inner.kill();
    }
}

pub(crate) struct Mesh(store_sim::Mesh<Node>);

impl Deref for Mesh {
    type Target = store_sim::Mesh<Node>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for Mesh {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl Mesh {
    pub(crate) async fn form(size: usize, options: Options) -> Self {
        Self(store_sim::Mesh::form(size, options).await)
    }

    pub(crate) async fn unformed(size: usize, options: Options) -> Self {
        Self(store_sim::Mesh::unformed(size, options).await)
    }

    pub(crate) async fn add(&mut self) -> usize {
        self.add_next().await
    }

    pub(crate) async fn restart_at_new_address(&mut self, index: usize) {
        self.start_again(index).await;
    }

    pub(crate) async fn restart(&mut self, index: usize) {
        self.start_in_place(index).await;
    }

    pub(crate) async fn leader_node(&self) -> &Node {
        self.node(self.leader().await)
    }

    /// Writes through the current leader, retrying until the write is acknowledged.
    pub(crate) async fn put(&self, key: &str, value: &str) {
        until(&format!("{key} to be written"), async || {
            self.leader_node().await.put(key, value).await.ok()
        })
        .await;
    }

    /// Waits until all running nodes applied the same entries.
    pub(crate) async fn settle(&self) {
        until("all nodes to agree", async || {
            let mut applied = self.running().map(|node| node.store.status().applied);
            let first = applied.next()?;
            let last_log = self.leader_node().await.store.status().last_log;
            (first == last_log && applied.all(|other| other == first)).then_some(())
        })
        .await;
    }
}

pub(crate) fn id_of(node: &Node) -> NodeId {
    node.store.id()
}
