//! The test harness: starts, kills and queries nodes.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::ShutdownTrigger;
use model::{MeshId, NodeId};
use rpc::Services;
use store_disk::{DataDir, WalOptions};
use store_mvcc::{Command, Outcome, Proposal, PutOp};
use store_raft::{Member, ProposeError, Role, SnapshotLimits, Store, StoreConfig, Timings};
use store_sim::{Flow, Machine, network, until};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

pub(crate) const MESH: MeshId = MeshId(0x5ee);

const PEER_PORT: u16 = 2380;
/// A simulated address that refuses connections.
pub(crate) const CLOSED_PORT: &str = "10.0.0.250:1";

/// The timeout of [`until`].
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A running node.
pub(crate) struct Node {
    pub(crate) store: Store,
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

    fn config(&self, data: DataDir, machine: &Machine) -> StoreConfig {
        let mut timings = Timings::default();
        timings.request = self.request.unwrap_or(timings.request);
        if let Some(election) = self.election {
            [timings.election_min, timings.election_max] = election;
        }
        let wal = WalOptions {
            disk: machine.disk(),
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

impl Node {
    /// Starts a node on a new machine.
    pub(crate) async fn start(dir: &Path, options: &Options) -> Self {
        Self::start_on(Machine::at_next_address(), dir, options).await
    }

    async fn start_on(machine: Machine, dir: &Path, options: &Options) -> Self {
        let data = until("the directory to be free", async || DataDir::open(dir).ok()).await;
        let config = options.config(data, &machine);
        let store = machine.spawn(Store::start(config)).await.unwrap().unwrap();
        let (trigger, shutdown) = ShutdownTrigger::new();
        let services = Arc::new(Services::default().with(store.peer_service()));
        let serving = machine.serve(PEER_PORT, services, shutdown);
        machine.spawn(async move {
            let _trigger = trigger;
            serving.await;
        });
        Self {
            store,
            addr: machine.address(PEER_PORT),
            machine,
        }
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
        Member {
            id: self.store.id(),
            name: format!("node-{}", self.addr.ip()),
            peer_addr: self.addr.to_string(),
            client_addr: self.addr.to_string(),
        }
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

impl Drop for Node {
    /// As `kill -9` would: every task, connection and listener of the node is gone at once.
    fn drop(&mut self) {
        self.machine.kill();
    }
}

/// A mesh whose nodes can be killed and started again on their directory and address.
pub(crate) struct Mesh {
    pub(crate) nodes: Vec<Option<Node>>,
    dirs: Vec<TempDir>,
    machines: Vec<Machine>,
    /// Of the nodes that are started from now on.
    pub(crate) options: Options,
}

impl Mesh {
    /// Forms a mesh of `size` nodes.
    pub(crate) async fn form(size: usize, options: Options) -> Self {
        let mesh = Self::unformed(size, options).await;
        let members: Vec<Member> = mesh.running().map(Node::member).collect();
        mesh.node(0).store.initialize(members, MESH).await.unwrap();
        mesh.leader().await;
        mesh
    }

    /// Starts `size` nodes without forming a cluster.
    pub(crate) async fn unformed(size: usize, options: Options) -> Self {
        let mut mesh = Self {
            nodes: vec![],
            dirs: vec![],
            machines: vec![],
            options,
        };
        for _ in 0..size {
            mesh.add().await;
        }
        mesh
    }

    /// Starts a node that is not a member yet. Returns its index.
    pub(crate) async fn add(&mut self) -> usize {
        let dir = testkit::scratch_dir();
        let node = Node::start(dir.path(), &self.options).await;
        self.machines.push(node.machine.clone());
        self.dirs.push(dir);
        self.nodes.push(Some(node));
        self.nodes.len() - 1
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        self.nodes[index].as_ref().expect("this node runs")
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    pub(crate) fn dir(&self, index: usize) -> &Path {
        self.dirs[index].path()
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].take().expect("this node runs");
    }

    /// Starts a node on its directory, at another address.
    pub(crate) async fn restart_at_new_address(&mut self, index: usize) {
        let node = Node::start(self.dirs[index].path(), &self.options).await;
        self.machines[index] = node.machine.clone();
        self.nodes[index] = Some(node);
    }

    pub(crate) async fn restart(&mut self, index: usize) {
        let machine = self.machines[index].clone();
        let node = Node::start_on(machine, self.dirs[index].path(), &self.options).await;
        self.nodes[index] = Some(node);
    }

    /// Waits for a leader with a quorum, and returns its index.
    pub(crate) async fn leader(&self) -> usize {
        until("a leader", async || {
            self.nodes.iter().position(|node| {
                let status = node.as_ref().map(|node| node.store.status());
                status.is_some_and(|status| status.role == Role::Leader && status.quorum)
            })
        })
        .await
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
