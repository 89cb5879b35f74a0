//! The connections of one simulated agent. Timeouts and delays follow those of a real one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use control_api::agent::selective_feed_client::SelectiveFeedClient;
use control_api::agent::{FollowRequest, SubscribeRequest};
use control_api::identity::identity_client::IdentityClient;
use control_api::identity::{WatchRequest, WatchResponse};
use control_api::report::reporting_client::ReportingClient;
use mesh_identity::Credentials;
use model::{HostPort, NodeId};
use serde_json::json;
use tls::Dialer;
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::StreamExt;
use tonic::Streaming;
use tonic::transport::{Channel, Endpoint};

use crate::relay::{self, Progress};
use crate::tally::Tally;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const FEED_TIMEOUT: Duration = Duration::from_secs(8);
const KEEP_ALIVE: Duration = Duration::from_secs(15);
const RETRY_DELAY: Duration = Duration::from_millis(250);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(4);

pub(crate) struct Agent {
    dialer: Dialer,
    servers: Vec<HostPort>,
    id: NodeId,
    /// Its identity, as gossip encodes it.
    identity: String,
    progress: watch::Sender<Progress>,
    tally: Arc<Tally>,
}

/// What a connection is for.
#[derive(Clone, Copy)]
enum Purpose {
    Feed,
    Identity,
    /// The identity watch, only until the server has recorded the node id.
    FirstStart,
    /// Reports and the relay, with the server at this index.
    Server(usize),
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
        Ok(Self {
            dialer: credentials.dialer()?,
            servers: credentials.trust.client_addresses().cloned().collect(),
            id,
            identity: identity.to_string(),
            progress: watch::Sender::default(),
            tally: Arc::clone(tally),
        })
    }

    /// Has the servers record the node id, as a real agent does right after its join.
    pub(crate) async fn start_once(self: Arc<Self>) {
        while Box::pin(self.follow(Purpose::FirstStart, &Semaphore::new(1)))
            .await
            .is_err()
        {
            sleep(RETRY_DELAY_MAX).await;
        }
    }

    pub(crate) fn connect(
        self: &Arc<Self>,
        connections: &mut JoinSet<()>,
        handshakes: &Arc<Semaphore>,
    ) {
        let servers = (0..self.servers.len()).map(Purpose::Server);
        for purpose in servers.chain([Purpose::Feed, Purpose::Identity]) {
            connections.spawn(Arc::clone(self).stay_connected(purpose, Arc::clone(handshakes)));
        }
    }

    async fn stay_connected(self: Arc<Self>, purpose: Purpose, handshakes: Arc<Semaphore>) {
        let mut delay = RETRY_DELAY;
        loop {
            sleep(delay.mul_f64(rand::random_range(0.5..=1.0))).await;
            let started = Instant::now();
            // The driver notices a connection that never opens.
            let _ = Box::pin(self.follow(purpose, &handshakes)).await;
            delay = match started.elapsed() > RETRY_DELAY_MAX {
                true => RETRY_DELAY,
                false => RETRY_DELAY_MAX.min(2 * delay),
            };
        }
    }

    async fn follow(&self, purpose: Purpose, handshakes: &Semaphore) -> anyhow::Result<()> {
        let index = match purpose {
            Purpose::Server(index) => index,
            _ => rand::random_range(0..self.servers.len()),
        };
        let mut endpoint = Endpoint::from_shared(format!("http://{}", self.servers[index]))?;
        if !matches!(purpose, Purpose::Feed) {
            endpoint =
                (endpoint.http2_keep_alive_interval(KEEP_ALIVE)).keep_alive_timeout(KEEP_ALIVE);
        }
        let connecting = endpoint.connect_with_connector(self.dialer.clone());
        let permit = handshakes.acquire().await?;
        let channel = timeout(CONNECT_TIMEOUT, connecting).await??;
        drop(permit);
        match purpose {
            Purpose::Feed => self.follow_feed(channel).await,
            Purpose::FirstStart => self.watch_identity(channel).await.map(drop),
            Purpose::Identity => {
                let mut updates = self.watch_identity(channel).await?;
                let _open = self.tally.open();
                while updates.message().await?.is_some() {}
                Ok(())
            }
            Purpose::Server(index) => {
                let mut reporting = ReportingClient::new(channel.clone());
                let _calls = reporting.attach(tokio_stream::pending()).await?;
                let _open = self.tally.open();
                let is_source = self.id.0 as usize % self.servers.len() == index;
                relay::exchange(channel, &self.identity, &self.progress, is_source).await
            }
        }
    }

    async fn follow_feed(&self, channel: Channel) -> anyhow::Result<()> {
        let request = SubscribeRequest {
            data_key: vec![7; 32].into(),
            ..SubscribeRequest::default()
        };
        let requests = tokio_stream::once(FollowRequest {
            subscribe: Some(request),
            used_services: Vec::new(),
        });
        let requests = requests.chain(tokio_stream::pending());
        let mut client = SelectiveFeedClient::new(channel);
        let mut pages = timeout(FEED_TIMEOUT, client.follow(requests))
            .await??
            .into_inner();
        let _open = self.tally.open();
        while let Some(page) = timeout(FEED_TIMEOUT, pages.message()).await?? {
            let revision = page.position.map_or(0, |it| it.config_revision);
            if revision > self.progress.borrow().revision {
                self.progress.send_modify(|it| it.revision = revision);
                self.tally.receive(revision);
            }
        }
        Ok(())
    }

    async fn watch_identity(&self, channel: Channel) -> anyhow::Result<Streaming<WatchResponse>> {
        let (mut client, node_id) = (IdentityClient::new(channel), self.id.0);
        let watching = client.watch(WatchRequest { node_id });
        Ok(timeout(CONNECT_TIMEOUT, watching).await??.into_inner())
    }
}
