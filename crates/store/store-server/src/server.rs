//! Builds the services and background tasks of one node's store.
//!
//! Nothing is spawned here: the node runs the tasks and serves the services.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::time::SystemTime;

use bytes::Bytes;
use lifecycle::Shutdown;
use model::NodeId;
use rpc::{CallMetrics, Handler, MessageLimits, Services};
use store_api::etcdserverpb::MemberRemoveRequest;
use store_api::etcdserverpb::auth_server::AuthServer;
use store_api::etcdserverpb::cluster_server::ClusterServer;
use store_api::etcdserverpb::kv_server::KvServer;
use store_api::etcdserverpb::lease_server::LeaseServer;
use store_api::etcdserverpb::maintenance_server::MaintenanceServer;
use store_api::skeinpb::change_members_request::Change;
use store_api::v3electionpb::election_server::ElectionServer;
use store_api::v3lockpb::lock_server::LockServer;
use store_mvcc::{Caller, Command, Image};
use store_raft::Store;
use telemetry::Registry;
use tokio::sync::{Semaphore, broadcast};
use tonic::Status;
use tonic::metadata::MetadataMap;

use crate::auth::authorizer::Authorizer;
use crate::auth::guard::GuardedServices;
use crate::auth::passwords::Passwords;
use crate::auth::token_sync::TokenSync;
use crate::compaction;
use crate::document::check::DocumentCheck;
use crate::document::failures::FailedReads;
use crate::document::guard::DocumentGuard;
use crate::forward::client::{LeaderClient, PeerChannels};
use crate::gateway::{self, HttpKeys, KeyReader, MetricsText, Pages, ReadMetrics};
use crate::key_retention;
use crate::lease::clock::LeaseClock;
use crate::limits::{KEY_SCANS_MAX, Limits, REQUEST_SLACK};
use crate::lost_history;
use crate::membership::autopilot::{self, Liveness};
use crate::membership::changes::MembershipChanges;
use crate::membership::cluster_version::ClusterVersion;
use crate::membership::removal::MemberRemoval;
use crate::metrics::{StoreCollector, call_metrics};
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::header::HeaderBuilder;
use crate::request::require_leader::{self, RequireLeader};
use crate::services::auth::AuthService;
use crate::services::cluster::ClusterService;
use crate::services::election::ElectionService;
use crate::services::forward::{DataKeyStore, ForwardService, NodeDescription};
use crate::services::health::HealthService;
use crate::services::import::ImportService;
use crate::services::keys::KeysService;
use crate::services::kv::KvService;
use crate::services::lease::LeaseService;
use crate::services::lock::LockService;
use crate::services::maintenance::MaintenanceService;
use crate::services::wait_queue::{LocalWaiters, WaitQueues};
use crate::services::watch::WatchService;
use crate::watch::hub::WatchHub;
use crate::watch::reset::reset_on_corruption;
use crate::write::Writer;
use crate::write::admission::Admission;

/// The services of one store, and the state that they share. Cheap to clone.
#[derive(Clone)]
pub struct StoreServer {
    store: Store,
    writer: Writer,
    reader: Reader,
    authorizer: Authorizer,
    token_sync: TokenSync,
    lease_clock: LeaseClock,
    leader: Arc<LeaderClient>,
    members: MembershipChanges,
    hub: Arc<WatchHub>,
    headers: HeaderBuilder,
    documents: DocumentCheck,
    calls: CallMetrics,
    http_reads: ReadMetrics,
    failed_reads: FailedReads,
    liveness: Arc<dyn Liveness>,
    limits: Limits,
    shutdown: Shutdown,
    removal: Option<Arc<dyn MemberRemoval>>,
    history_losses: broadcast::Sender<Bytes>,
}

impl StoreServer {
    /// Builds the services of `store`. On `shutdown`, watch streams are closed, so that a port that
    /// is draining its connections can stop.
    pub fn new(
        store: Store,
        admission: Arc<dyn Admission>,
        liveness: Arc<dyn Liveness>,
        limits: Limits,
        shutdown: Shutdown,
        channels: PeerChannels,
    ) -> Self {
        let token_sync = TokenSync::new(store.clone(), channels.clone(), limits.auth_token_ttl);
        let leader = Arc::new(LeaderClient::new(store.status_watch(), channels));
        let versions = ClusterVersion::new(store.clone(), liveness.clone());
        let lease_clock = LeaseClock::default();
        let reader = Reader::new(store.clone(), leader.clone(), limits.clone());
        let authorizer = Authorizer::new(
            store.clone(),
            reader.clone(),
            token_sync.clone(),
            limits.clone(),
        );
        let documents = DocumentCheck {
            guard: Arc::new(DocumentGuard::of(admission.clone())),
            authorizer: authorizer.clone(),
            reader: reader.clone(),
        };
        let writer = Writer::new(
            admission,
            versions,
            leader.clone(),
            authorizer.clone(),
            lease_clock.clone(),
            limits.clone(),
        );
        let calls = call_metrics();
        Self {
            writer,
            reader,
            authorizer,
            documents,
            token_sync,
            leader,
            members: MembershipChanges::new(store.clone(), liveness.clone()),
            hub: WatchHub::new(
                store.images(),
                store.uncompacted(),
                store.status_watch(),
                shutdown.clone(),
            ),
            headers: HeaderBuilder::new(store.status_watch()),
            http_reads: ReadMetrics::new(calls.clone()),
            failed_reads: FailedReads::default(),
            calls,
            lease_clock,
            store,
            liveness,
            limits,
            shutdown,
            removal: None,
            history_losses: broadcast::Sender::new(key_retention::LOSSES_MAX),
        }
    }

    /// The prefixes whose key history this node drops for space, as the leader. Each is sent at most
    /// once in ten minutes.
    pub fn history_losses(&self) -> broadcast::Receiver<Bytes> {
        self.history_losses.subscribe()
    }

    /// A server whose client services pass `MemberRemove` to `removal`.
    #[must_use]
    pub fn with_member_removal(self, removal: Arc<dyn MemberRemoval>) -> Self {
        let removal = Some(removal);
        Self { removal, ..self }
    }

    /// Removes a member from the store cluster, through the current leader.
    ///
    /// # Errors
    /// Those of etcd's `MemberRemove`.
    pub async fn remove_member(&self, id: NodeId) -> Result<(), Status> {
        let change = Change::Remove(MemberRemoveRequest { id: id.0 });
        let changed = self.cluster().change(&MetadataMap::new(), change).await;
        changed.map(drop)
    }

    /// Skips revisions because an agent claims to have seen a lost history up to revision `seen`,
    /// unless an earlier skip covers that or is too recent. `seen` never affects the target.
    ///
    /// # Errors
    /// Those of a write.
    pub async fn skip_for_agent(&self, seen: i64, now: SystemTime) -> Result<(), Status> {
        lost_history::skip_for_agent(&self.writer, &self.limits, seen, now).await
    }

    /// Adds the store's metrics to `registry`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register_collector(Box::new(StoreCollector {
            store: self.store.clone(),
            hub: self.hub.clone(),
            limits: self.limits.clone(),
        }));
        registry.register_collector(Box::new(self.calls.clone()));
        self.http_reads.register(registry);
    }

    /// The counters of the calls to this server. They do not keep the store open.
    pub fn calls(&self) -> CallMetrics {
        self.calls.clone()
    }

    /// The documents that clients of this server have failed to read.
    pub fn failed_reads(&self) -> FailedReads {
        self.failed_reads.clone()
    }

    /// The store that these services run on.
    pub fn store(&self) -> &Store {
        &self.store
    }

    /// This node's view of the other members.
    pub fn liveness(&self) -> &dyn Liveness {
        &*self.liveness
    }

    /// The write path, for the node's own services.
    pub fn writer(&self) -> Writer {
        self.writer.clone()
    }

    /// An image that includes every write acknowledged before this call, for the node's own
    /// services.
    ///
    /// # Errors
    /// `Unavailable` if no leader responded in time.
    pub async fn linearizable_image(
        &self,
        leader_deadline: LeaderDeadline,
    ) -> Result<Image, Status> {
        self.reader.linearizable(leader_deadline).await
    }

    /// Checks that `caller` may execute `command`, for the node's own services.
    ///
    /// # Errors
    /// etcd's auth errors.
    pub async fn authorize(
        &self,
        caller: &Caller,
        command: &Command,
        leader_deadline: LeaderDeadline,
    ) -> Result<(), Status> {
        self.authorizer
            .authorize(caller, command, leader_deadline)
            .await
    }

    /// The deadline for finding a leader, for a request with this metadata that arrives now.
    pub fn leader_deadline(&self, metadata: &MetadataMap) -> LeaderDeadline {
        LeaderDeadline::of(metadata, &self.limits)
    }

    /// The handler of the client port: etcd's services, `node_services` and the JSON gateway.
    /// `metrics` renders the node's metrics. Every call is authenticated; [`crate::caller_of`]
    /// returns its caller.
    pub fn client_services(
        &self,
        metrics: MetricsText,
        node_services: Services,
    ) -> Arc<dyn Handler> {
        let Self {
            store,
            writer,
            reader,
            authorizer,
            headers,
            ..
        } = self;
        let kv = KvService::new(
            store.clone(),
            writer.clone(),
            reader.clone(),
            headers.clone(),
            self.limits.clone(),
            self.documents.clone(),
        );
        let queues = WaitQueues {
            writer: writer.clone(),
            reader: reader.clone(),
            hub: self.hub.clone(),
            headers: headers.clone(),
            limits: self.limits.clone(),
            waiters: LocalWaiters::default(),
        };
        let maintenance = self.maintenance();
        let keys = self.http_keys();
        let auth = self.auth(keys.passwords.clone());
        let pages = Pages::new(
            store.clone(),
            reader.clone(),
            maintenance.clone(),
            self.limits.clone(),
            metrics,
        );
        let limits = MessageLimits {
            request: self.limits.request_bytes + REQUEST_SLACK,
            ..MessageLimits::default()
        };
        let services = node_services
            .with(self.watch())
            .with(self.import().into_server())
            .with(self.keys().into_server())
            .with(self.keys().into_changes_server())
            .with(self.keys().into_preview_server())
            .with(ClusterServer::new(self.cluster()))
            .with(MaintenanceServer::new(maintenance))
            .with(HealthService::new(
                self.store.clone(),
                self.shutdown.clone(),
            ))
            .with(LeaseServer::new(self.lease()))
            .with(AuthServer::new(auth))
            .with(LockServer::new(LockService::new(queues.clone())))
            .with(ElectionServer::new(ElectionService::new(queues)))
            // Last, because it gets the most calls.
            .with(KvServer::new(kv).with_limits(limits));
        let grace_period = require_leader::grace_period(self.store.timings());
        let require_leader = RequireLeader::new(self.store.status_watch(), grace_period);
        let guarded = GuardedServices::new(services, authorizer.clone(), require_leader);
        gateway::with_gateway(guarded, &self.calls, pages, keys)
    }

    fn auth(&self, passwords: Passwords) -> AuthService {
        let (writer, reader) = (self.writer.clone(), self.reader.clone());
        let headers = self.headers.clone();
        AuthService::new(writer, reader, headers, passwords, &self.limits)
    }

    fn http_keys(&self) -> HttpKeys {
        let (authorizer, reader) = (self.authorizer.clone(), self.reader.clone());
        let (hub, limits) = (self.hub.clone(), self.limits.clone());
        HttpKeys {
            reader: KeyReader::new(authorizer, reader, hub, limits, self.failed_reads()),
            metrics: self.http_reads.clone(),
            passwords: Passwords::default(),
        }
    }

    fn cluster(&self) -> ClusterService {
        ClusterService {
            store: self.store.clone(),
            reader: self.reader.clone(),
            members: self.members.clone(),
            leader: self.leader.clone(),
            headers: self.headers.clone(),
            limits: self.limits.clone(),
            removal: self.removal.clone(),
        }
    }

    fn import(&self) -> ImportService {
        ImportService {
            writer: self.writer.clone(),
            reader: self.reader.clone(),
            limits: self.limits.clone(),
        }
    }

    fn keys(&self) -> KeysService {
        KeysService {
            writer: self.writer.clone(),
            reader: self.reader.clone(),
            hub: self.hub.clone(),
            limits: self.limits.clone(),
            documents: self.documents.clone(),
            scans: Arc::new(Semaphore::new(KEY_SCANS_MAX)),
        }
    }

    fn lease(&self) -> LeaseService {
        LeaseService::new(
            self.writer.clone(),
            self.reader.clone(),
            self.headers.clone(),
            self.limits.clone(),
            self.store.timings().election_min,
            self.shutdown.clone(),
        )
    }

    fn maintenance(&self) -> MaintenanceService {
        MaintenanceService::new(
            self.writer.clone(),
            self.reader.clone(),
            self.authorizer.clone(),
            self.headers.clone(),
            self.limits.clone(),
            self.shutdown.clone(),
        )
    }

    fn watch(&self) -> WatchService {
        WatchService::new(
            self.hub.clone(),
            Some(self.reader.clone()),
            self.headers.clone(),
            self.limits.clone(),
        )
    }

    /// The store's services on the peer port: Raft, `Forward` and `TokenUses`.
    /// `describe` returns this node's current description, and `keys` holds its data keys.
    pub fn peer_services(
        &self,
        describe: Arc<dyn Fn() -> NodeDescription + Send + Sync>,
        keys: Arc<dyn DataKeyStore>,
    ) -> Services {
        let forward = ForwardService::new(
            self.store.clone(),
            self.writer.clone(),
            self.members.clone(),
            self.liveness.clone(),
            describe,
            keys,
        );
        Services::default()
            .with(self.store.peer_service())
            .with(forward.into_server())
            .with(self.token_sync.clone())
    }

    /// The task that delivers changes to watchers until the store or the node stops.
    ///
    /// It is boxed, so that this crate compiles it with full optimisation, whichever crate spawns it.
    pub fn watch_task(&self) -> Pin<Box<dyn Future<Output = ()> + Send>> {
        let reset = reset_on_corruption(self.store.clone(), self.hub.clone());
        let leader_wait = require_leader::grace_period(self.store.timings());
        let hub = self.hub.clone().run(leader_wait);
        Box::pin(async move {
            tokio::select! {
                () = hub => {}
                () = reset => {}
            }
        })
    }

    /// The task that advances the lease clock while this node is the leader, and learns which auth
    /// tokens are in use on other members.
    pub fn lease_task(&self) -> impl Future<Output = ()> + Send + 'static {
        let lease_clock = self.lease_clock.clone();
        let leases = lease_clock.run(self.store.clone(), self.shutdown.clone());
        let tokens = self.token_sync.clone().run();
        async move {
            tokio::select! {
                biased;
                () = leases => {}
                () = tokens => {}
            }
        }
    }

    /// The task that maintains the membership, the cluster version and the history while this node
    /// is the leader, and skips revisions after a revert.
    pub fn autopilot_task(&self) -> impl Future<Output = ()> + Send + 'static {
        let members = autopilot::run(
            self.store.clone(),
            self.liveness.clone(),
            self.limits.remove_dead_after,
            self.shutdown.clone(),
        );
        let versions = ClusterVersion::new(self.store.clone(), self.liveness.clone());
        let versions = versions.run(self.shutdown.clone());
        let (limits, shutdown) = (self.limits.clone(), self.shutdown.clone());
        let history = compaction::run(self.store.clone(), limits, shutdown);
        let skips = lost_history::run(
            self.store.clone(),
            self.writer(),
            self.limits.clone(),
            self.shutdown.clone(),
        );
        let keys = key_retention::run(
            self.store.clone(),
            self.writer.policies(),
            self.limits.quota_bytes,
            self.history_losses.clone(),
            self.shutdown.clone(),
        );
        async move {
            tokio::join!(members, versions, history, keys, skips);
        }
    }
}
