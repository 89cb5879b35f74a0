//! `skein.agent.v1.Feed`: streams to each agent the part of the store that it needs.
//!
//! A change is read once per server into a `catalog`, and narrowed once per class of agents into a
//! `view`. An `agent_view` adds endpoints: those that one agent uses, and `samples` of the others.
//! What is left for each `subscription` is to compare two of those, reseal private keys and send
//! the `pages`.

mod agent_view;
mod catalog;
mod entry;
mod pages;
mod reversion;
mod samples;
mod subscription;
#[cfg(test)]
mod tests;
mod view;
mod views;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use agent_view::Used;
use catalog::Catalog;
use control_api::agent::{self as pb, feed_server, selective_feed_server};
use entry::Resealer;
use futures_util::StreamExt;
use futures_util::stream::{BoxStream, pending, try_unfold};
use lifecycle::Shutdown;
use mesh_identity::{IdentityId, IdentityRecord, record_key};
use model::{INTERNAL_PREFIX, NodeName};
use node_base::blocking;
use node_base::state::images::{ImageStream, VerifiedImage};
use node_config::cache::ConfigCache;
use node_config::staging::record::{self, Current};
use node_trust::identity::verifier::MeshCaller;
use node_trust::secrets::data_keys::{AgentKey, DataKeys};
use pages::Pages;
use parking_lot::{Mutex, MutexGuard};
use prometheus_client::metrics::gauge::Gauge;
use proxy_config::compiled::TargetNode;
use store_mvcc::Image;
use store_raft::Store;
use store_server::StoreServer;
use subscription::{NO_QUORUM, Subscription};
use telemetry::Registry;
use tokio::sync::{Notify, watch};
use tonic::{Request, Response, Status, Streaming};
use views::{ViewStream, Views};

use crate::wire::STAMP_KEY;

/// How long a call waits for this server to reach the agent's revision.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a call waits for a quorum, so that an election refuses no agent.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);
/// The streams of one agent on one server; further ones are refused. An agent needs one, but those
/// of its broken connections linger until they time out.
const STREAMS_PER_AGENT_MAX: usize = 4;
/// How long a call waits for its first request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const BEHIND: &str = "skein: this server has not reached the agent's revision yet";

type Responses = BoxStream<'static, Result<pb::SubscribeResponse, Status>>;

/// The feed of one server. Clones share it.
#[derive(Clone)]
pub struct Feed(Arc<Shared>);

struct Shared {
    store: Store,
    server: StoreServer,
    keys: DataKeys,
    shutdown: Shutdown,
    /// Notified by each call, so that a server that has never had an agent reads nothing.
    wanted: Notify,
    catalogs: watch::Sender<Arc<Catalog>>,
    /// The store revision up to which the feed has followed the store.
    progress: watch::Sender<i64>,
    views: Arc<Views>,
    streams: Mutex<BTreeMap<IdentityId, usize>>,
    stream_count: Gauge,
}

impl Feed {
    pub fn new(server: StoreServer, keys: DataKeys, shutdown: Shutdown) -> Self {
        Self(Arc::new(Shared {
            store: server.store().clone(),
            server,
            keys,
            shutdown,
            wanted: Notify::new(),
            catalogs: watch::Sender::default(),
            progress: watch::Sender::new(0),
            views: Arc::default(),
            streams: Mutex::default(),
            stream_count: Gauge::default(),
        }))
    }

    pub fn register(&self, registry: &mut Registry) {
        let help = "Streams from this server to agents";
        registry.register("skein_feed_streams", help, self.0.stream_count.clone());
    }

    /// Follows the store; never returns.
    pub async fn run(self, cache: ConfigCache) {
        let feed = &*self.0;
        feed.wanted.notified().await;
        let mut images = ImageStream::of(&feed.store);
        let mut before: Option<Image> = None;
        let mut rollout = None;
        loop {
            let VerifiedImage {
                mut image,
                repaired,
            } = images.next().await;
            if repaired {
                cache.invalidate();
                (before, rollout) = (None, None);
            }
            record::refresh(&mut rollout, &image);
            let staged = rollout.as_ref().filter(|it| Current::is_staged(it));
            let known = Arc::clone(&feed.catalogs.borrow());
            if image.config_revision() != known.config_revision
                || !record::has_same_nodes(staged, known.staged.as_ref())
                || before
                    .as_ref()
                    .is_none_or(|it| catalog::is_changed(it, &image))
            {
                let mut next = Catalog::clone(&known);
                let (cache, store) = (cache.clone(), feed.store.clone());
                let advance = move || {
                    let config = cache.at_least(&image).clone();
                    if config.config_revision != image.config_revision() {
                        // The cache is ahead, and its Plugins may name newer modules.
                        image = store.image();
                    }
                    next.advance(before.as_ref(), &image, config);
                    (next, image)
                };
                let (next, read) = blocking::run(advance).await;
                feed.catalogs.send_replace(Arc::new(next));
                image = read;
            }
            feed.progress.send_replace(image.revision());
            before = Some(image);
        }
    }

    /// Waits until the catalog is at least as new as this server's store and as the agent.
    async fn catch_up(
        &self,
        request: &pb::SubscribeRequest,
        agent: &NodeName,
        mesh_id: u64,
    ) -> Result<(), Status> {
        let feed = &*self.0;
        feed.wanted.notify_one();
        let mut revision = feed.store.image().revision();
        let mut config_revision = 0;
        if request.mesh_id == mesh_id {
            revision = revision.max(request.revision);
            config_revision = request.config_revision;
        }
        let mut progress = feed.progress.subscribe();
        let reached = progress.wait_for(|progress| {
            let offered = feed.catalogs.borrow().for_agent(agent).config_revision;
            *progress >= revision && offered.0 >= config_revision
        });
        match tokio::time::timeout(CATCH_UP_TIMEOUT, reached).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(Status::unavailable(BEHIND)),
        }
    }

    /// A server that may miss changes accepts only an agent for which it has something newer.
    /// Otherwise it would end the stream after a few heartbeats, and accept the agent again.
    async fn require_quorum(
        &self,
        request: &pb::SubscribeRequest,
        agent: &NodeName,
        mesh_id: u64,
    ) -> Result<(), Status> {
        let feed = &*self.0;
        let catalog = Arc::clone(feed.catalogs.borrow().for_agent(agent));
        if request.mesh_id != mesh_id
            || request.revision < catalog.revision
            || request.config_revision < catalog.config_revision.0
        {
            return Ok(());
        }
        let mut status = feed.store.status_watch();
        let reached = tokio::time::timeout(
            QUORUM_TIMEOUT,
            status.wait_for(store_raft::RaftStatus::is_progressing),
        );
        let has_quorum = matches!(reached.await, Ok(Ok(_)));
        if has_quorum && feed.store.corruption().is_none() {
            return Ok(());
        }
        Err(Status::unavailable(NO_QUORUM))
    }

    async fn start(
        &self,
        agent: &IdentityRecord,
        mut request: pb::SubscribeRequest,
        used: Used,
        used_updates: BoxStream<'static, Result<Used, Status>>,
    ) -> Result<Response<Responses>, Status> {
        let agent_key = AgentKey::from_bytes(&request.data_key)
            .ok_or_else(|| Status::invalid_argument("skein: a data key has 32 bytes"))?;
        let permit = StreamPermit::acquire(&self.0, agent.id)?;
        let feed = &*self.0;
        let mesh_id = feed.store.mesh_id().map_or(0, |id| id.0);
        let stamp = request.digests.remove(STAMP_KEY);
        if request.mesh_id == mesh_id {
            let check = reversion::resynchronize(&feed.server, &agent.name, &mut request, stamp);
            let checked = tokio::time::timeout(QUORUM_TIMEOUT, Box::pin(check)).await;
            if !matches!(checked, Ok(Ok(()))) {
                return Err(Status::unavailable(BEHIND));
            }
        }
        self.catch_up(&request, &agent.name, mesh_id).await?;
        self.require_quorum(&request, &agent.name, mesh_id).await?;

        let resealer = Resealer {
            mesh_keys: feed.keys.clone(),
            agent_key,
        };
        let catalogs = feed.catalogs.subscribe();
        let subscription = Subscription {
            store: feed.store.clone(),
            mesh_id,
            record_key: format!("{INTERNAL_PREFIX}{}", record_key::identity(agent.id)),
            views: ViewStream::new(Arc::clone(&feed.views), catalogs, target(agent)),
            used,
            used_updates: used_updates.chain(pending()).boxed(),
            pages: Pages::new(resealer, request.digests),
            wants_stamps: stamp.is_some(),
            data_key_changes: feed.keys.changes(),
            shutdown: feed.shutdown.clone(),
            position: None,
            heartbeats_without_quorum: 0,
        };
        let responses = try_unfold((subscription, permit), |mut state| async move {
            Ok(Some((state.0.next().await?, state)))
        });
        Ok(Response::new(responses.boxed()))
    }
}

impl feed_server::Feed for Feed {
    type SubscribeStream = Responses;

    async fn subscribe(
        &self,
        request: Request<pb::SubscribeRequest>,
    ) -> Result<Response<Responses>, Status> {
        let (agent, request) = (calling_agent(&request)?, request.into_inner());
        self.start(&agent, request, Used::All, pending().boxed())
            .await
    }
}

impl selective_feed_server::SelectiveFeed for Feed {
    type FollowStream = Responses;

    async fn follow(
        &self,
        request: Request<Streaming<pb::FollowRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let (agent, mut requests) = (calling_agent(&request)?, request.into_inner());
        let first = tokio::time::timeout(REQUEST_TIMEOUT, requests.message()).await;
        let first = first.unwrap_or(Ok(None))?.unwrap_or_default();
        let missing = || Status::invalid_argument("skein: the first request must set `subscribe`");
        let request = first.subscribe.ok_or_else(missing)?;
        let used = Used::parse(&first.used_services)?;
        let updates = requests.map(|request| Used::parse(&request?.used_services));
        self.start(&agent, request, used, updates.boxed()).await
    }
}

fn calling_agent<T>(request: &Request<T>) -> Result<Arc<IdentityRecord>, Status> {
    let caller = request.extensions().get::<MeshCaller>();
    let agent = caller.map(|caller| Arc::clone(&caller.record));
    let agent = agent.filter(|record| record.role == mesh_identity::Role::Agent);
    agent.ok_or_else(|| Status::permission_denied("skein: only an agent may subscribe to the feed"))
}

/// The name and labels come from the record, and thus from the agent's token.
pub fn target(agent: &IdentityRecord) -> TargetNode {
    TargetNode {
        node: agent.name.clone(),
        labels: agent.labels.clone(),
        // The address decides nothing that an agent receives.
        proxy_ip: std::net::Ipv4Addr::UNSPECIFIED.into(),
    }
}

impl Shared {
    fn streams(&self) -> MutexGuard<'_, BTreeMap<IdentityId, usize>> {
        self.streams.lock()
    }
}

/// Counts one stream of an agent until it is dropped.
struct StreamPermit {
    feed: Arc<Shared>,
    agent: IdentityId,
}

impl StreamPermit {
    fn acquire(feed: &Arc<Shared>, agent: IdentityId) -> Result<Self, Status> {
        let mut streams = feed.streams();
        let count = streams.entry(agent).or_default();
        if *count >= STREAMS_PER_AGENT_MAX {
            return Err(Status::resource_exhausted(format!(
                "skein: this agent already has {STREAMS_PER_AGENT_MAX} streams from this server; \
                 check whether its data directory was copied"
            )));
        }
        *count += 1;
        feed.stream_count.inc();
        let feed = Arc::clone(feed);
        Ok(Self { feed, agent })
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        let mut streams = self.feed.streams();
        match streams.get_mut(&self.agent) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(streams.remove(&self.agent)),
        }
        self.feed.stream_count.dec();
    }
}
