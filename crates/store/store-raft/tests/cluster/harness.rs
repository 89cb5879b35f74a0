//! The test harness: starts, kills and queries nodes.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::ShutdownTrigger;
use model::{MeshId, NodeId};
use rpc::{Port, Protocols, Services};
use store_disk::{DataDir, Disk, WalOptions};
use store_mvcc::{Command, Outcome, Proposal, PutOp};
use store_raft::{Member, ProposeError, Role, SnapshotLimits, Store, StoreConfig, Timings};
use tempfile::TempDir;
use testkit::until;
use tokio::net::{TcpListener, TcpSocket};
use tokio::runtime::Runtime;

use crate::files::Files;

/// Tests that a stall would fail, and whose own meshes are too idle to cause one.
pub(crate) const IDLE: testkit::machine::Group = testkit::machine::Group {
    name: "idle",
    limit: 5,
};

pub(crate) const MESH: MeshId = MeshId(0x5ee);

/// Far above what anything takes on an idle machine, because tests run concurrently.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// A running node.
pub(crate) struct Node {
    pub(crate) store: Store,
    pub(crate) addr: SocketAddr,
    /// One for the store and one for its peer port.
    runtimes: Vec<Runtime>,
}

fn runtime() -> Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

/// Serves the peer port until the runtime is shut down.
fn serve(store: &Store, listener: std::net::TcpListener) -> Runtime {
    let service = store.peer_service();
    let runtime = runtime();
    runtime.spawn(async move {
        let listener = TcpListener::from_std(listener).unwrap();
        // Shutdown is never requested: the server ends with the runtime.
        let (_stop, shutdown) = ShutdownTrigger::new();
        let services = Arc::new(Services::default().with(service));
        rpc::serve(listener, Port::plain(Protocols::Http2), services, shutdown).await;
    });
    runtime
}

/// How nodes of a test are set up.
#[derive(Clone, Default)]
pub(crate) struct Options {
    pub(crate) snapshots: SnapshotLimits,
    pub(crate) request: Option<Duration>,
    /// The minimum and maximum election timeout.
    pub(crate) election: Option<[Duration; 2]>,
    pub(crate) disk: Option<Arc<dyn Disk>>,
}

impl Options {
    /// A snapshot every 30 entries, with only a short log retained.
    pub(crate) fn with_frequent_snapshots() -> Self {
        Self {
            snapshots: SnapshotLimits {
                every_entries: 30,
                keep_entries: 10,
                ..SnapshotLimits::default()
            },
            ..Self::default()
        }
    }

    fn config(&self, data: DataDir) -> StoreConfig {
        let mut timings = Timings::default();
        timings.request = self.request.unwrap_or(timings.request);
        if let Some(election) = self.election {
            [timings.election_min, timings.election_max] = election;
        }
        let mut wal = WalOptions {
            segment_bytes: 256 * 1024,
            ..WalOptions::default()
        };
        if let Some(disk) = &self.disk {
            wal.disk = disk.clone();
        }
        StoreConfig {
            timings,
            snapshots: self.snapshots,
            wal,
            ..StoreConfig::new(data)
        }
    }
}

impl Node {
    pub(crate) async fn start(dir: &Path, addr: Option<SocketAddr>, options: &Options) -> Self {
        testkit::machine::share();
        let data = until("the directory to be free", async || DataDir::open(dir).ok()).await;
        let addr = addr.unwrap_or_else(|| "127.0.0.1:0".parse().unwrap());
        let listener = until("the port to be free", async || {
            TcpListener::bind(addr).await.ok()
        });
        let listener = listener.await.into_std().unwrap();
        let addr = listener.local_addr().unwrap();
        let core = runtime();
        let config = options.config(data);
        let store = core.spawn(Store::start(config)).await.unwrap().unwrap();
        let port = serve(&store, listener);
        Self {
            store,
            addr,
            runtimes: vec![core, port],
        }
    }

    /// Drops all incoming connections. Peers can reconnect.
    pub(crate) async fn drop_connections(&mut self) {
        self.runtimes.pop().unwrap().shutdown_background();
        let listener = until("the port to be free", async || {
            TcpListener::bind(self.addr).await.ok()
        });
        let listener = listener.await.into_std().unwrap();
        self.runtimes.push(serve(&self.store, listener));
    }

    pub(crate) fn member(&self) -> Member {
        Member {
            id: self.store.id(),
            name: format!("node-{}", self.addr.port()),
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
            .map(|kv| String::from_utf8(kv.value.to_vec()).unwrap())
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
        for runtime in self.runtimes.drain(..) {
            runtime.shutdown_background();
        }
    }
}

/// A mesh whose nodes can be killed and started again on their directory and address.
pub(crate) struct Mesh {
    pub(crate) nodes: Vec<Option<Node>>,
    files: Vec<Files>,
    dirs: Vec<TempDir>,
    addrs: Vec<SocketAddr>,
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
        testkit::machine::admit(size);
        let mut mesh = Self {
            nodes: vec![],
            files: vec![],
            dirs: vec![],
            addrs: vec![],
            options,
        };
        for _ in 0..size {
            mesh.add().await;
        }
        mesh
    }

    /// Starts a node that is not a member yet. Returns its index.
    pub(crate) async fn add(&mut self) -> usize {
        testkit::machine::admit(self.nodes.len() + 1);
        let dir = testkit::scratch_dir();
        let node = Node::start(dir.path(), None, &self.options).await;
        self.addrs.push(node.addr);
        self.files.push(Files(dir.path().to_owned()));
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
        let node = Node::start(self.dirs[index].path(), None, &self.options).await;
        self.addrs[index] = node.addr;
        self.nodes[index] = Some(node);
    }

    pub(crate) async fn restart(&mut self, index: usize) {
        let addr = Some(self.addrs[index]);
        let node = Node::start(self.dirs[index].path(), addr, &self.options).await;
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

/// A port that refuses connections: it stays bound, without listening, until it is dropped.
pub(crate) fn closed_port() -> TcpSocket {
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket
}

pub(crate) fn id_of(node: &Node) -> NodeId {
    node.store.id()
}
