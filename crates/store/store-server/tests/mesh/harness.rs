//! Starts and kills nodes, with fake admission and gossip.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lifecycle::{Shutdown, ShutdownTrigger};
use model::{CONFIG_PREFIX, MeshId, NodeId, Version};
use parking_lot::Mutex;
use rpc::{Answering, Call, Handler, MessageLimits, Port, Protocols, Service, Services};
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use store_client::{Client, ClientOptions};
use store_disk::{DataDir, WalOptions};
use store_mvcc::{Command, Image, Op};
use store_raft::{Member, Role, Store, StoreConfig};
use store_server::{
    Admission, AdmissionError, DataKeyStore, Limits, Liveness, MemberState, MetricsText,
    NodeDescription, StoreServer, request_rejoin,
};
use tempfile::TempDir;
use testkit::until;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response};

use crate::files::Files;

pub(crate) const MESH: MeshId = MeshId(0x5ee);
/// Generous, because tests run in parallel on loaded machines.
const TIMEOUT: Duration = Duration::from_secs(30);

/// The forwarded form of the value "wrapped".
const WRAPPING: &str = "wrapped up, which is longer";

/// A callback that runs at every admission check.
type Hook = Box<dyn Fn(&Image, usize) + Send + Sync>;

/// Rejects config puts of the value "bad", and counts its checks. For forwarding, it replaces
/// "private" with "concealed" and "wrapped" with a longer value.
#[derive(Default)]
pub(crate) struct FakeAdmission {
    checks: Mutex<usize>,
    hook: Mutex<Option<Hook>>,
}

impl FakeAdmission {
    pub(crate) fn checks(&self) -> usize {
        *self.checks.lock()
    }

    pub(crate) fn on_check(&self, hook: impl Fn(&Image, usize) + Send + Sync + 'static) {
        *self.hook.lock() = Some(Box::new(hook));
    }
}

impl Admission for FakeAdmission {
    fn admit(&self, image: &Image, mut command: Command) -> Result<Command, AdmissionError> {
        let check = {
            let mut checks = self.checks.lock();
            *checks += 1;
            *checks
        };
        let hook = self.hook.lock().take();
        if let Some(hook) = hook {
            hook(image, check);
            self.hook.lock().get_or_insert(hook);
        }
        if has_bad(&command) {
            let message = "Cluster/web: endpoints: empty; name at least one".to_owned();
            return Err(AdmissionError { message });
        }
        if let Command::Put(put) = &mut command
            && put.value == WRAPPING
        {
            put.value = "wrapped".into();
        }
        Ok(command)
    }

    fn may_be_slow(&self, command: &Command) -> bool {
        matches!(command, Command::Put(put) if put.value == "slow")
    }

    fn seal_for_forwarding(&self, mut command: Command) -> Command {
        if let Command::Put(put) = &mut command {
            match &*put.value {
                b"private" => put.value = "concealed".into(),
                b"wrapped" => put.value = WRAPPING.into(),
                _ => {}
            }
        }
        command
    }
}

/// No node here has data keys.
struct NoKeys;

impl DataKeyStore for NoKeys {
    fn share(&self, _: &[u8]) -> Result<Vec<u8>, String> {
        Err("there are none".to_owned())
    }
}

/// Stands in for the node's `skein.v1.Mesh` service.
struct FakeMeshService;

impl Service for FakeMeshService {
    const NAME: &'static str = "skein.v1.Mesh";

    fn call(&self, call: Call) -> Answering {
        let respond = |_: Request<()>| async { Ok(Response::new(())) };
        rpc::unary(call, MessageLimits::default(), respond)
    }
}

fn has_bad(command: &Command) -> bool {
    let bad =
        |key: &Bytes, value: &Bytes| key.starts_with(CONFIG_PREFIX.as_bytes()) && value == "bad";
    match command {
        Command::Put(put) => bad(&put.key, &put.value),
        Command::Txn(txn) => txn.success.iter().chain(&txn.failure).any(|op| match op {
            Op::Put(put) => bad(&put.key, &put.value),
            _ => false,
        }),
        _ => false,
    }
}

/// Every member is alive unless a test sets another state.
#[derive(Default)]
pub(crate) struct FakeGossip {
    states: Mutex<HashMap<NodeId, MemberState>>,
    versions: Mutex<HashMap<NodeId, Version>>,
}

impl FakeGossip {
    pub(crate) fn set_state(&self, id: NodeId, state: MemberState) {
        self.states.lock().insert(id, state);
    }

    pub(crate) fn set_version(&self, id: NodeId, version: Version) {
        self.versions.lock().insert(id, version);
    }

    /// Makes a node's version unknown.
    pub(crate) fn forget(&self, id: NodeId) {
        self.versions.lock().remove(&id);
    }
}

impl Liveness for FakeGossip {
    fn state(&self, id: NodeId) -> MemberState {
        self.states
            .lock()
            .get(&id)
            .copied()
            .unwrap_or(MemberState::Alive)
    }

    fn version(&self, id: NodeId) -> Option<Version> {
        self.versions.lock().get(&id).copied()
    }
}

/// A running node.
pub(crate) struct Node {
    pub(crate) store: Store,
    pub(crate) server: StoreServer,
    pub(crate) admission: Arc<FakeAdmission>,
    pub(crate) peer: SocketAddr,
    pub(crate) client: SocketAddr,
    name: String,
    shutdown: ShutdownTrigger,
    runtime: Option<Runtime>,
}

impl Node {
    async fn start(name: &str, dir: &TempDir, settings: &NodeSettings) -> Self {
        let NodeSettings {
            gossip,
            limits,
            version,
            gossiped_version,
        } = settings.clone();
        let data = DataDir::open(dir.path()).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let wal = WalOptions {
            segment_bytes: 1 << 20,
            ..WalOptions::default()
        };
        let config = StoreConfig {
            wal,
            version,
            ..StoreConfig::new(data)
        };
        let store = runtime.spawn(Store::start(config)).await.unwrap().unwrap();
        gossip.set_version(store.id(), gossiped_version.unwrap_or(version));
        let (shutdown, requested) = ShutdownTrigger::new();
        let admission = Arc::new(FakeAdmission::default());
        let server = StoreServer::new(
            store.clone(),
            admission.clone(),
            gossip,
            limits,
            requested.clone(),
            store_server::PeerChannels::new(store.peer_tls().cloned()),
        );
        runtime.spawn(server.watch_task());
        runtime.spawn(server.autopilot_task());
        runtime.spawn(server.lease_task());
        let metrics: MetricsText = Arc::new(|| "skein_up 1\n# EOF\n".to_owned());
        let clients = server.client_services(metrics, Services::default().with(FakeMeshService));
        let port = Port::plain(Protocols::Http1Or2);
        let client = serve(&runtime, port, clients, requested.clone(), listener());
        let listening = listener();
        let peer = listening.local_addr().unwrap();
        let description = NodeDescription {
            node: Member {
                id: store.id(),
                name: name.to_owned(),
                peer_addr: peer.to_string(),
                client_addr: client.to_string(),
            },
            is_bootstrapping: false,
        };
        let describe = Arc::new(move || description.clone());
        let peers = server.peer_services(describe, Arc::new(NoKeys));
        let port = Port::plain(Protocols::Http2);
        serve(&runtime, port, Arc::new(peers), requested, listening);
        let (name, runtime) = (name.to_owned(), Some(runtime));
        Self {
            store,
            server,
            admission,
            peer,
            client,
            name,
            shutdown,
            runtime,
        }
    }

    pub(crate) fn member(&self) -> Member {
        Member {
            id: self.store.id(),
            name: self.name.clone(),
            peer_addr: self.peer.to_string(),
            client_addr: self.client.to_string(),
        }
    }

    pub(crate) fn channel(&self) -> Channel {
        Endpoint::from_shared(format!("http://{}", self.client))
            .unwrap()
            .connect_lazy()
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    pub(crate) fn value(&self, key: &str) -> Option<Bytes> {
        self.store
            .image()
            .get(key.as_bytes())
            .map(|kv| kv.value.clone())
    }

    /// Requests shutdown, and returns whether the client port closed in time.
    pub(crate) async fn stop(&self) -> bool {
        self.shutdown.request();
        let closed = async {
            while TcpListener::bind(self.client).await.is_err() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, closed).await.is_ok()
    }
}

fn listener() -> std::net::TcpListener {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    listener
}

fn serve(
    runtime: &Runtime,
    port: Port,
    services: Arc<dyn Handler>,
    shutdown: Shutdown,
    listener: std::net::TcpListener,
) -> SocketAddr {
    let addr = listener.local_addr().unwrap();
    runtime.spawn(async move {
        let listener = TcpListener::from_std(listener).unwrap();
        rpc::serve(listener, port, services, shutdown).await;
    });
    addr
}

impl Drop for Node {
    /// Like `kill -9`: drops every task, connection and listener of the node at once.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// A mesh whose nodes can be killed.
pub(crate) struct Mesh {
    nodes: Vec<Option<Node>>,
    names: Vec<String>,
    pub(crate) gossip: Arc<FakeGossip>,
    settings: NodeSettings,
    files: Vec<Files>,
    pub(crate) dirs: Vec<TempDir>,
}

#[derive(Clone)]
pub(crate) struct NodeSettings {
    pub(crate) gossip: Arc<FakeGossip>,
    pub(crate) limits: Limits,
    pub(crate) version: Version,
    /// A version to gossip instead of the real one.
    pub(crate) gossiped_version: Option<Version>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            gossip: Arc::default(),
            limits: Limits::default(),
            version: Version::CURRENT,
            gossiped_version: None,
        }
    }
}

impl Mesh {
    pub(crate) async fn form(size: usize) -> Self {
        Self::form_with_settings(size, NodeSettings::default()).await
    }

    pub(crate) async fn form_with(size: usize, limits: Limits) -> Self {
        let settings = NodeSettings {
            limits,
            ..NodeSettings::default()
        };
        Self::form_with_settings(size, settings).await
    }

    pub(crate) async fn form_with_settings(size: usize, settings: NodeSettings) -> Self {
        testkit::machine::admit(size);
        let mut mesh = Self {
            nodes: vec![],
            names: vec![],
            gossip: settings.gossip.clone(),
            settings,
            files: vec![],
            dirs: vec![],
        };
        for index in 0..size {
            mesh.add(&format!("node-{index}")).await;
        }
        let members = mesh.running().map(Node::member).collect();
        mesh.node(0).store.initialize(members, MESH).await.unwrap();
        mesh.leader().await;
        mesh.settle().await;
        // This is the last entry that a new cluster writes by itself.
        until("all to know a version", async || {
            mesh.running()
                .all(|node| node.store.image().meta().version.is_some())
                .then_some(())
        })
        .await;
        mesh
    }

    /// Starts a node that is not a member yet, and returns its index.
    pub(crate) async fn add(&mut self, name: &str) -> usize {
        let version = self.settings.version;
        self.add_with_version(name, version).await
    }

    pub(crate) async fn add_with_version(&mut self, name: &str, version: Version) -> usize {
        let dir = testkit::scratch_dir();
        let settings = NodeSettings {
            version,
            ..self.settings.clone()
        };
        let node = Node::start(name, &dir, &settings).await;
        self.names.push(name.to_owned());
        self.files.push(Files(dir.path().to_owned()));
        self.dirs.push(dir);
        self.nodes.push(Some(node));
        self.nodes.len() - 1
    }

    pub(crate) fn node(&self, index: usize) -> &Node {
        self.nodes[index].as_ref().expect("this node is running")
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Node> {
        self.nodes.iter().flatten()
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].take().expect("this node is running");
    }

    /// Kills a node and restarts it on its data directory, with new addresses.
    pub(crate) async fn restart(&mut self, index: usize) {
        self.kill(index);
        self.start_again(index).await;
    }

    /// Starts a node that was killed.
    pub(crate) async fn start_again(&mut self, index: usize) {
        let name = self.names[index].clone();
        // The old node's threads release their files one by one.
        until("the data directory to be free", async || {
            DataDir::open(self.dirs[index].path()).ok().map(drop)
        })
        .await;
        let node = Node::start(&name, &self.dirs[index], &self.settings).await;
        self.nodes[index] = Some(node);
    }

    /// Kills a follower, writes a lot, and restarts it. Returns its index and the newest revision
    /// as soon as it has found the leader.
    pub(crate) async fn lagging_follower(&mut self) -> (usize, i64) {
        let late = self.follower().await;
        self.kill(late);
        let mut kv = self.node(self.leader().await).kv();
        let mut newest = 0;
        for _ in 0..100 {
            let written = kv.put(put("much", &"x".repeat(200_000))).await;
            newest = written.unwrap().into_inner().header.unwrap().revision;
        }
        self.start_again(late).await;
        let node = self.node(late);
        let seeds: Vec<String> = self.running().map(|node| node.peer.to_string()).collect();
        request_rejoin(None, &seeds, &node.member(), MESH)
            .await
            .unwrap();
        let mut status = node.store.status_watch();
        let known = status.wait_for(|status| status.leader.is_some());
        known.await.unwrap();
        (late, newest)
    }

    pub(crate) async fn leader(&self) -> usize {
        until("a leader", async || {
            self.nodes.iter().position(|node| {
                let status = node.as_ref().map(|node| node.store.status());
                status.is_some_and(|status| status.role == Role::Leader && status.quorum)
            })
        })
        .await
    }

    pub(crate) async fn follower(&self) -> usize {
        let leader = self.leader().await;
        let follows = |(index, node): (usize, &Option<Node>)| {
            (node.is_some() && index != leader).then_some(index)
        };
        self.nodes
            .iter()
            .enumerate()
            .find_map(follows)
            .expect("a follower runs")
    }

    /// Waits until all running nodes know the same leader.
    pub(crate) async fn settle(&self) {
        until("all to know the leader", async || {
            let mut leaders = self.running().map(|node| node.store.status().leader);
            let first = leaders.next()??;
            leaders
                .all(|leader| leader.as_ref() == Some(&first))
                .then_some(())
        })
        .await;
    }

    /// A client whose first endpoint is the node at `first`.
    pub(crate) fn client(&self, first: usize) -> Client {
        let (before, from) = self.nodes.split_at(first);
        let endpoints = from
            .iter()
            .chain(before)
            .flatten()
            .map(|node| node.client.to_string());
        Client::new(endpoints, ClientOptions::default()).unwrap()
    }
}

pub(crate) fn put(key: &str, value: &str) -> PutRequest {
    PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

pub(crate) fn get(key: &str) -> RangeRequest {
    RangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}

pub(crate) fn delete(key: &str) -> DeleteRangeRequest {
    DeleteRangeRequest {
        key: key.to_owned().into(),
        ..Default::default()
    }
}
