//! Nodes with fake admission and gossip, and the calls that the tests make on them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use model::{CONFIG_PREFIX, NodeId, Version};
use parking_lot::Mutex;
use rpc::{Answering, Call, MessageLimits, Service, Services};
use serde_json::Value;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use store_client::{Client, ClientOptions};
use store_disk::DataDir;
use store_mvcc::{Command, Image, Op};
use store_raft::{Member, StoreConfig};
use store_server::{
    Admission, AdmissionError, KeyRules, Limits, Liveness, MemberState, StoreServer, request_rejoin,
};
pub(crate) use store_sim::MESH;
use store_sim::{Host, Server, StandIns, until};
use tls::{ClientStream, Dialer};
use tokio::time::sleep;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response};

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
            return Err(AdmissionError::new(message));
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
            is_initial: policy["is_initial"] == true,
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
    inner: Server,
    pub(crate) server: StoreServer,
    pub(crate) admission: Arc<FakeAdmission>,
}

impl store_sim::Node for Node {
    type Options = NodeSettings;

    async fn start_on(host: &Host, data: DataDir, settings: &NodeSettings) -> Self {
        let NodeSettings {
            gossip,
            limits,
            version,
            gossiped_version,
            has_backend,
            keep_entries,
        } = settings.clone();
        let mut config = StoreConfig {
            version,
            has_backend,
            ..StoreConfig::new(data)
        };
        config.wal.segment_bytes = 1 << 20;
        config.snapshots.keep_entries = keep_entries.unwrap_or(config.snapshots.keep_entries);
        let mut inner = Server::start(host, config).await.unwrap();
        gossip.set_version(inner.store.id(), gossiped_version.unwrap_or(version));
        let admission = Arc::new(FakeAdmission::default());
        let server = inner.serve(StandIns {
            admission: admission.clone(),
            liveness: gossip,
            limits,
            services: Services::default().with(FakeMeshService),
        });
        Self {
            inner,
            server,
            admission,
        }
    }
}

impl Node {
    pub(crate) fn member(&self) -> Member {
        self.inner.member()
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
        self.request_shutdown();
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

pub(crate) struct Mesh {
    inner: store_sim::Mesh<Node>,
    pub(crate) gossip: Arc<FakeGossip>,
}

impl Deref for Mesh {
    type Target = store_sim::Mesh<Node>;

    fn deref(&self) -> &Self::Target {
        &self.inner
    }
}

impl DerefMut for Mesh {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.inner
    }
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
        let mesh = Self {
            gossip: settings.gossip.clone(),
            inner: store_sim::Mesh::form(size, settings).await,
        };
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

    pub(crate) async fn add_with_version(&mut self, name: &str, version: Version) -> usize {
        let usual = std::mem::replace(&mut self.options.version, version);
        let index = self.add(name).await;
        self.options.version = usual;
        index
    }

    /// Kills a node and restarts it on its data directory, with new addresses.
    pub(crate) async fn restart(&mut self, index: usize) {
        self.kill(index);
        self.start_again(index).await;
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
        let (before, from) = self.nodes().split_at(first);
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
