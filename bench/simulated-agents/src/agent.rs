//! The streams of one simulated agent, on the same `ServerLink` as those of a real one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use control_api::agent::selective_feed_client::SelectiveFeedClient;
use control_api::agent::{FollowRequest, SubscribeRequest};
use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{WatchRequest, WatchResponse};
use control_api::report::reporting_client::ReportingClient;
use mesh_identity::{Credentials, Trust};
use mesh_link::{Connection, Failover, ServerLink, Session};
use model::{HostPort, NodeId};
use serde_json::json;
use tls::MeshCredentials;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tokio_stream::StreamExt;
use tonic::{Status, Streaming};

use crate::relay::{self, Progress};
use crate::tally::Tally;

const WATCH_TIMEOUT: Duration = Duration::from_secs(3);
const FEED_TIMEOUT: Duration = Duration::from_secs(8);

pub(crate) struct Agent {
    tls: Arc<MeshCredentials>,
    trust: watch::Sender<Arc<Trust>>,
    pub(crate) link: ServerLink,
    /// The server that relays the other cells to it.
    source: Option<HostPort>,
    id: NodeId,
    /// Its identity, as gossip encodes it.
    identity: String,
    progress: watch::Sender<Progress>,
    tally: Arc<Tally>,
}

impl Agent {
    pub(crate) fn new(
        credentials: &Credentials,
        gossip: SocketAddr,
        tally: &Arc<Tally>,
    ) -> anyhow::Result<Self> {
        let id = NodeId(rand::random());
        let identity = json!({
            "node_id": id,
            "name": credentials.profile.name,
            "mesh_id": credentials.trust.mesh_id,
            "gossip_addr": gossip,
            "version": env!("CARGO_PKG_VERSION"),
        });
        let tls = credentials.to_tls()?;
        let trust = watch::Sender::new(Arc::new(credentials.trust.clone()));
        let link = ServerLink::new(Arc::clone(&tls), trust.subscribe(), Vec::new());
        Ok(Self {
            source: link.servers().pop(),
            tls,
            trust,
            link,
            id,
            identity: identity.to_string(),
            progress: watch::Sender::default(),
            tally: Arc::clone(tally),
        })
    }

    /// Has the servers record the node id, as a real agent does right after its join.
    pub(crate) async fn start_once(self: Arc<Self>) {
        // A link of its own leaves the first `run` the budget of a process that has just started.
        let link = ServerLink::new(Arc::clone(&self.tls), self.trust.subscribe(), Vec::new());
        let record = async {
            while link
                .call_any(WATCH_TIMEOUT, |it| self.watch_trust(it))
                .await
                .is_err()
            {
                sleep(WATCH_TIMEOUT).await;
            }
        };
        tokio::select! {
            () = link.clone().run() => {}
            () = record => {}
        }
    }

    /// Never returns. Dropping it closes the connections, as a restart of the servers would.
    pub(crate) async fn run(self: Arc<Self>, starts: Arc<Semaphore>) {
        let mut permit = starts.acquire_owned().await.ok();
        // Errors are ignored, because the driver notices a stream that never opens.
        let feed = Box::pin(async {
            let mut failover = self.link.failover();
            loop {
                let _ = self.follow_feed(&mut failover, &mut permit).await;
                sleep(failover.failed()).await;
            }
        });
        let trust = Box::pin(async {
            let mut failover = self.link.failover();
            loop {
                let _ = self.follow_trust(&mut failover).await;
                sleep(failover.failed()).await;
            }
        });
        let agent = Arc::clone(&self);
        let attach = move |connection| Arc::clone(&agent).attach(connection);
        let attachments = self.link.clone().attach_to_each(attach);
        let ((), (), (), ()) = tokio::join!(self.link.clone().run(), feed, trust, attachments);
    }

    async fn attach(self: Arc<Self>, connection: Connection) -> Result<(), Status> {
        let mut reporting = ReportingClient::new(connection.session.clone());
        let _calls = reporting.attach(tokio_stream::pending()).await?;
        let _open = self.tally.open();
        let is_source = self.source == Some(connection.server);
        relay::exchange(
            connection.session,
            &self.identity,
            &self.progress,
            is_source,
        )
        .await
    }

    async fn follow_feed(
        &self,
        failover: &mut Failover,
        permit: &mut Option<OwnedSemaphorePermit>,
    ) -> anyhow::Result<()> {
        let session = failover.select().await.map_err(anyhow::Error::msg)?.session;
        let request = SubscribeRequest {
            data_key: vec![7; 32].into(),
            ..SubscribeRequest::default()
        };
        let requests = tokio_stream::once(FollowRequest {
            subscribe: Some(request),
            used_services: Vec::new(),
        });
        let requests = requests.chain(tokio_stream::pending());
        let mut client = SelectiveFeedClient::new(session);
        let mut pages = timeout(FEED_TIMEOUT, client.follow(requests))
            .await??
            .into_inner();
        let (_open, mut feed) = (self.tally.open(), None);
        while let Some(page) = timeout(FEED_TIMEOUT, pages.message()).await?? {
            *permit = None;
            feed.get_or_insert_with(|| self.tally.feed());
            failover.succeeded();
            let revision = page.position.map_or(0, |it| it.config_revision);
            if revision > self.progress.borrow().revision {
                self.progress.send_modify(|it| it.revision = revision);
                self.tally.receive(revision);
            }
        }
        Ok(())
    }

    async fn follow_trust(&self, failover: &mut Failover) -> anyhow::Result<()> {
        let session = failover.select().await.map_err(anyhow::Error::msg)?.session;
        let mut updates = timeout(WATCH_TIMEOUT, self.watch_trust(session.clone())).await??;
        let _open = self.tally.open();
        loop {
            let update = tokio::select! {
                update = updates.message() => update?,
                () = session.silence(WATCH_TIMEOUT) => None,
            };
            let Some(update) = update else { return Ok(()) };
            failover.succeeded();
            if !update.trust.is_empty() {
                let trust = Trust::from_json(&update.trust)?;
                self.trust.send_replace(Arc::new(trust));
            }
        }
    }

    async fn watch_trust(&self, session: Session) -> Result<Streaming<WatchResponse>, Status> {
        let (mut client, node_id) = (IdentityClient::new(session), self.id.0);
        Ok(client.watch(WatchRequest { node_id }).await?.into_inner())
    }
}
