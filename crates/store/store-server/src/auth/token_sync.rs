//! Spreads the last uses of auth tokens, so that a token in use on one member is valid on all.
//!
//! Each member fetches them from all others when it starts, and then periodically. They are soft
//! state, which lasts as long as one member runs.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use prost::Message;
use rpc::{Answering, Call, MessageLimits, Service};
use store_raft::{RaftStatus, Store};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};
use tonic::codegen::http::uri::PathAndQuery;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;

use crate::auth::tokens::{Nonce, Tokens, now_ms};
use crate::forward::client::{PeerChannels, mesh_of, request_of};
use crate::request::require_leader::has_leader;

const LIST_PATH: &str = "/skein.auth.v1.TokenUses/List";
/// How long a member may take to respond. It is skipped until the next round.
const FETCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after a round in which no member responded.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// At most 2.3 MB, which is within gRPC's default message limit.
#[derive(Clone, PartialEq, Message)]
struct TokenUses {
    #[prost(message, repeated, tag = "1")]
    uses: Vec<TokenUse>,
}

#[derive(Clone, PartialEq, Message)]
struct TokenUse {
    #[prost(bytes = "vec", tag = "1")]
    nonce: Vec<u8>,
    #[prost(uint64, tag = "2")]
    unix_ms: u64,
}

/// Both sides of the exchange: a task, and a service of the peer port. Cheap to clone.
#[derive(Clone)]
pub(crate) struct TokenSync {
    pub(super) tokens: Arc<Tokens>,
    /// Whether this node has asked the others since it started or was cut off. Until then, a token
    /// may only seem expired. Also notifies after each member's response.
    pub(super) is_synced: watch::Sender<bool>,
    store: Store,
    channels: PeerChannels,
}

impl TokenSync {
    pub(crate) fn new(store: Store, channels: PeerChannels, ttl: Duration) -> Self {
        Self {
            tokens: Arc::new(Tokens::new(ttl)),
            is_synced: watch::Sender::new(false),
            store,
            channels,
        }
    }

    /// Runs until dropped.
    pub(crate) async fn run(self) {
        let mut status = self.store.status_watch();
        // Until then, the image may not show that auth is enabled.
        self.store.caught_up().await;
        loop {
            if !is_connected(&self.store.status()) {
                self.is_synced.send_replace(false);
            }
            if status.wait_for(is_connected).await.is_err() {
                return std::future::pending().await;
            }
            let is_enabled = self.store.check_image(|image| image.auth().is_enabled());
            if !is_enabled || self.round().await {
                self.is_synced.send_replace(true);
                sleep(self.tokens.sync_interval()).await;
            } else {
                sleep(RETRY_INTERVAL).await;
            }
        }
    }

    /// Asks all other members. Returns false if there are some, and none responded.
    async fn round(&self) -> bool {
        let status = self.store.status();
        let mut calls = Vec::new();
        for member in status.members().filter(|member| member.id != status.id) {
            calls.push(self.sync_with(&member.peer_addr));
        }
        calls.is_empty() || join_all(calls).await.contains(&true)
    }

    /// Returns whether the member responded.
    async fn sync_with(&self, peer_addr: &str) -> bool {
        match timeout(FETCH_TIMEOUT, self.fetch(peer_addr)).await {
            Ok(Ok(TokenUses { uses })) => {
                let decode = |it: TokenUse| Some((Nonce::try_from(it.nonce).ok()?, it.unix_ms));
                self.tokens
                    .merge(uses.into_iter().filter_map(decode), now_ms());
                self.is_synced.send_modify(|_| {});
                true
            }
            Ok(Err(status)) => {
                tracing::debug!(%status, peer_addr, "failed to fetch the uses of auth tokens");
                false
            }
            Err(_) => false,
        }
    }

    async fn fetch(&self, peer_addr: &str) -> Result<TokenUses, Status> {
        let mut grpc = tonic::client::Grpc::new(self.channels.get(peer_addr)?);
        if grpc.ready().await.is_err() {
            return Err(Status::unavailable("skein: the member is unreachable"));
        }
        let request = request_of(self.store.mesh_id().unwrap_or_default(), ());
        let path = PathAndQuery::from_static(LIST_PATH);
        let codec = ProstCodec::<(), TokenUses>::default();
        Ok(grpc.unary(request, path, codec).await?.into_inner())
    }

    fn list(&self, request: &Request<()>) -> Result<Response<TokenUses>, Status> {
        let mesh = mesh_of(request);
        if mesh.is_none() || mesh != self.store.mesh_id() {
            return Err(Status::failed_precondition(
                "skein: the caller belongs to another mesh",
            ));
        }
        let uses = self.tokens.last_uses(now_ms()).into_iter();
        let uses = uses.map(|(nonce, unix_ms)| TokenUse {
            nonce: nonce.to_vec(),
            unix_ms,
        });
        Ok(Response::new(TokenUses {
            uses: uses.collect(),
        }))
    }
}

impl Service for TokenSync {
    const NAME: &'static str = "skein.auth.v1.TokenUses";

    fn call(&self, call: Call) -> Answering {
        if call.uri().path() != LIST_PATH {
            return rpc::no_such_method(&call);
        }
        let sync = self.clone();
        let list = move |request: Request<()>| std::future::ready(sync.list(&request));
        rpc::unary(call, MessageLimits::default(), list)
    }
}

fn is_connected(status: &RaftStatus) -> bool {
    status.is_member() && has_leader(status)
}
