//! The stream of `Identity.Watch`: the trust document and the gossip keys, for one node.

use std::sync::Arc;
use std::time::Duration;

use control_api::identity::WatchResponse;
use futures_util::stream::{self, Stream};
use lifecycle::Shutdown;
use store_raft::RaftStatus;
use tls::PeerCertificate;
use tokio::sync::watch;
use tonic::{Code, Status};

use crate::identity::errors;
use crate::identity::registry::{Registry, RegistryWatch};

const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(3);
/// How long the server may be without a leader before its subscribers should try another, so as
/// not to miss a key rotation.
const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(2);

/// One subscriber, and what it has received.
pub(crate) struct Subscription {
    pub(crate) peer: PeerCertificate,
    pub(crate) registry: RegistryWatch,
    pub(crate) status: watch::Receiver<RaftStatus>,
    pub(crate) shutdown: Shutdown,
    pub(crate) sent: Option<Arc<Registry>>,
}

impl Subscription {
    /// The responses, up to and including the first error.
    pub(crate) fn into_stream(self) -> impl Stream<Item = Result<WatchResponse, Status>> {
        stream::unfold(Some(self), async |subscription| {
            let mut subscription = subscription?;
            let next = subscription.next().await;
            let rest = next.is_ok().then_some(subscription);
            Some((next, rest))
        })
    }

    async fn next(&mut self) -> Result<WatchResponse, Status> {
        let heartbeat = tokio::time::Instant::now() + HEARTBEAT_INTERVAL;
        loop {
            if let Some(update) = self.update()? {
                return Ok(update);
            }
            tokio::select! {
                Ok(()) = self.registry.changed() => {}
                () = tokio::time::sleep_until(heartbeat) => return Ok(WatchResponse::default()),
                () = leaderless(&mut self.status) => {
                    return Err(errors::error(Code::Unavailable, "this server has no leader"));
                }
                () = self.shutdown.requested() => {
                    return Err(errors::error(Code::Unavailable, "this server is stopping"));
                }
            }
        }
    }

    /// What has changed. The subscriber is looked up in the registry that the keys come from, so a
    /// removed node never receives those of the rotation that its removal started.
    fn update(&mut self) -> Result<Option<WatchResponse>, Status> {
        let registry = self.registry.borrow_and_update().clone();
        let registry = registry.ok_or_else(errors::not_ready)?;
        if registry.find(&self.peer).is_none() {
            // Until it has been found once, the registry may only be lagging.
            return match self.sent {
                Some(_) => Err(errors::removed()),
                None => Ok(None),
            };
        }
        let sent = self.sent.replace(Arc::clone(&registry));
        let mut update = WatchResponse::default();
        if (sent.as_ref()).is_none_or(|sent| sent.trust_json != registry.trust_json) {
            update.trust = registry.trust_json.clone();
        }
        if sent.is_none_or(|sent| sent.gossip_keys != registry.gossip_keys) {
            update.gossip_keys = registry.gossip_keys.as_ref().map(|keys| keys.to_api());
        }
        Ok((update != WatchResponse::default()).then_some(update))
    }
}

async fn leaderless(status: &mut watch::Receiver<RaftStatus>) {
    while status.wait_for(|it| !it.is_progressing()).await.is_ok() {
        let recovered = status.wait_for(RaftStatus::is_progressing);
        let recovered = tokio::time::timeout(LEADERLESS_TIMEOUT, recovered).await;
        if !recovered.is_ok_and(|recovered| recovered.is_ok()) {
            return;
        }
    }
}
