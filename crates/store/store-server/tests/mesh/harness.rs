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
use serde_json::Value;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use store_client::{Client, ClientOptions};
use store_disk::DataDir;
use store_mvcc::{Command, Image, Op};
use store_raft::{Member, Role, Store, StoreConfig};
use store_server::{
    Admission, AdmissionError, DataKeyStore, KeyRules, Limits, Liveness, MemberState, MetricsText,
    NodeDescription, StoreServer, request_rejoin,
};
use store_sim::{Machine, until};
use tempfile::TempDir;
use tls::{ClientStream, Dialer};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response};

pub(crate) const MESH: MeshId = MeshId(0x5ee);
const CLIENT_PORT: u16 = 2379;
const PEER_PORT: u16 = 2380;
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

    /// `max_age` is a number of seconds here, and `max_size` a number of bytes.
    fn key_rules(&self, stored: &[u8]) -> KeyRules {
        let policy: Value = serde_json::from_slice(stored).unwrap_or_default();
        let mut rules = KeyRules {
            max_age: policy["history"]["max_age"]
                .as_u64()
                .map(Duration::from_secs),
            max_size: policy["max_size"].as_u64(),
            check: None,
        };
        if policy["format"] == "json" {
            rules.check = Some(Arc::new(|value: &[u8]| {
                let parsed = serde_json::from_slice::<Value>(value);
                parsed.map(drop).map_err(|error| error.to_string())
            }));
        }
        rules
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
    host: Host,
}

impl Node {
    async fn start(host: Host, name: &str, dir: &TempDir, settings: &NodeSettings) -> Self {
        let NodeSettings {
            gossip,
            limits,
            version,
            gossiped_version,
            has_backend,
            keep_entries,
        } = settings.clone();
        let data = DataDir::open(dir.path()).unwrap();
        let mut config = StoreConfig {
            version,
            has_backend,
            ..StoreConfig::new(data)
        };
        config.wal.segment_bytes = 1 << 20;
        config.snapshots.keep_entries = keep_entries.unwrap_or(config.snapshots.keep_entries);
        if let Host::Simulated(machine) = &host {
            config.wal.disk = machine.disk();
        }
        let store = host.spawn(Store::start(config)).await.unwrap().unwrap();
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
        host.spawn(server.watch_task());
        host.spawn(server.autopilot_task());
        host.spawn(server.lease_task());
        let metrics: MetricsText = Arc::new(|| "skein_up 1\n# EOF\n".to_owned());
        let clients = server.client_services(metrics, Services::default().with(FakeMeshService));
        let client = host
            .serve(CLIENT_PORT, |_| clients, requested.clone())
            .await;
        let peers = |peer: SocketAddr| -> Arc<dyn Handler> {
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
            Arc::new(server.peer_services(describe, Arc::new(NoKeys)))
        };
        let peer = host.serve(PEER_PORT, peers, requested).await;
        Self {
            store,
            server,
            admission,
            peer,
            client,
            name: name.to_owned(),
            shutdown,
            host,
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
        channel_to(self.client)
    }

    /// Opens a raw connection to the client port.
    pub(crate) async fn connect(&self) -> std::io::Result<ClientStream> {
        let uri = format!("http://{}", self.client).parse().unwrap();
        Dialer::plain().dial(uri).await
    }

    pub(crate) fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel())
    }

    pub(crate) fn value(&self, key: &str) -> Option<Bytes> {
        self.store
            .image()
            .get(key.as_bytes())
            .map(|kv| kv.shared_value())
    }

    /// Requests shutdown, and returns whether the client port closed in time.
    pub(crate) async fn stop(&self) -> bool {
        self.shutdown.request();
        let closed = async {
            while self.connect().await.is_ok() {
                sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(TIMEOUT, closed).await.is_ok()
    }
}

pub(crate) fn channel_to(address: SocketAddr) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
    endpoint.connect_with_connector_lazy(Dialer::plain())
}

/// Where a node runs.
#[derive(Clone)]
enum Host {
    Simulated(Machine),
    TestRuntime,
}

impl Host {
    fn new() -> Self {
        match store_sim::current_ip() {
            Some(_) => Self::Simulated(Machine::at_next_address()),
            None => Self::TestRuntime,
        }
    }

    fn spawn<T: Send + 'static>(
        &self,
        task: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        match self {
            Self::Simulated(machine) => machine.spawn(task),
            Self::TestRuntime => tokio::spawn(task),
        }
    }

    /// Serves `port`, or any free port on loopback, and returns the address.
    async fn serve(
        &self,
        port: u16,
        handler: impl FnOnce(SocketAddr) -> Arc<dyn Handler>,
        shutdown: Shutdown,
    ) -> SocketAddr {
        if let Self::Simulated(machine) = self {
            let address = machine.address(port);
            machine.spawn(machine.serve(port, handler(address), shutdown));
            return address;
        }
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let port = Port::plain(Protocols::Http1Or2);
        tokio::spawn(rpc::serve(listener, port, handler(address), shutdown));
        address
    }
}

impl Drop for Node {
    /// Like `kill -9`: drops every task, connection and listener of the node at once.
    fn drop(&mut self) {
        if let Host::Simulated(machine) = &self.host {
            machine.kill();
        }
    }
}

/// A mesh whose nodes can be killed.
pub(crate) struct Mesh {
    nodes: Vec<Option<Node>>,
    names: Vec<String>,
    pub(crate) gossip: Arc<FakeGossip>,
    settings: NodeSettings,
    hosts: Vec<Host>,
    pub(crate) dirs: Vec<TempDir>,
}

#[derive(Clone)]
pub(crate) struct NodeSettings {
    pub(crate) gossip: Arc<FakeGossip>,
    pub(crate) limits: Limits,
    pub(crate) version: Version,
    /// A version to gossip instead of the real one.
    pub(crate) gossiped_version: Option<Version>,
    pub(crate) has_backend: bool,
    /// The log entries to keep after a snapshot, instead of the default.
    pub(crate) keep_entries: Option<u64>,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            gossip: Arc::default(),
            limits: Limits::default(),
            version: Version::CURRENT,
            gossiped_version: None,
            has_backend: false,
            keep_entries: None,
        }
    }
}

impl Mesh {
    pub(crate) async fn form(size: usize) -> Self {
        Self::form_with_settings(size, NodeSettings::default()).await
    }

    pub(crate) async fn form_with_backend(size: usize) -> Self {
        let settings = NodeSettings {
            has_backend: true,
            ..NodeSettings::default()
        };
        Self::form_with_settings(size, settings).await
    }

    pub(crate) async fn form_with(size: usize, limits: Limits) -> Self {
        let settings = NodeSettings {
            limits,
            ..NodeSettings::default()
        };
        Self::form_with_settings(size, settings).await
    }

    pub(crate) async fn form_with_settings(size: usize, settings: NodeSettings) -> Self {
        let mut mesh = Self {
            nodes: vec![],
            names: vec![],
            gossip: settings.gossip.clone(),
            settings,
            hosts: vec![],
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
        let node = Node::start(Host::new(), name, &dir, &settings).await;
        self.names.push(name.to_owned());
        self.hosts.push(node.host.clone());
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

    pub(crate) fn machine(&self, index: usize) -> &Machine {
        match &self.hosts[index] {
            Host::Simulated(machine) => machine,
            Host::TestRuntime => panic!("this test is not simulated"),
        }
    }

    pub(crate) fn kill(&mut self, index: usize) {
        self.nodes[index].take().expect("this node is running");
    }

    /// Kills a node and restarts it on its data directory, with new addresses.
    pub(crate) async fn restart(&mut self, index: usize) {
        self.kill(index);
        self.start_again(index).await;
    }

    /// Starts a node that was killed, with new addresses.
    pub(crate) async fn start_again(&mut self, index: usize) {
        self.hosts[index] = Host::new();
        self.start_in_place(index).await;
    }

    /// Starts a node that was killed, on the same machine.
    pub(crate) async fn start_in_place(&mut self, index: usize) {
        let (host, name) = (self.hosts[index].clone(), self.names[index].clone());
        until("the data directory to be free", async || {
            DataDir::open(self.dirs[index].path()).ok().map(drop)
        })
        .await;
        let node = Node::start(host, &name, &self.dirs[index], &self.settings).await;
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
