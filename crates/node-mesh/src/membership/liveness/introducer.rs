//! The client of `Forward.Introduce`, with which a node reports its id and version.

use std::collections::HashMap;
use std::time::Duration;

use model::{NodeId, Version};
use parking_lot::Mutex;
use store_api::skeinpb::IntroduceRequest;
use store_api::skeinpb::forward_client::ForwardClient;
use store_raft::convert;
use tls::Dialer;
use tonic::transport::{Channel, Endpoint};

/// The timeout of one call, including the TLS handshake on a slow link.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);

/// The limit of cached connections. Beyond it all are dropped: members are few, so most are stale.
const CHANNELS_MAX: usize = 256;

/// Keeps a connection to each peer port whose last call succeeded.
pub(super) struct Introducer {
    tls: Option<Dialer>,
    channels: Mutex<HashMap<String, Channel>>,
}

impl Introducer {
    pub(super) fn new(tls: Option<Dialer>) -> Self {
        Self {
            tls,
            channels: Mutex::default(),
        }
    }

    /// The version of the node at `address`, if it responds and is node `id`.
    pub(super) async fn version(&self, id: NodeId, address: &str) -> Option<Version> {
        let channels = || self.channels.lock();
        let cached = channels().remove(address);
        let channel = cached.or_else(|| self.connect(address))?;
        let mut client = ForwardClient::new(channel.clone());
        let reply = tokio::time::timeout(CALL_TIMEOUT, client.introduce(IntroduceRequest {}));
        let reply = reply.await.ok()?.ok()?.into_inner();
        let mut channels = channels();
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        channels.insert(address.to_owned(), channel);
        reply.node.filter(|node| node.node_id == id.0)?;
        convert::version_from_pb(reply.version?).ok()
    }

    fn connect(&self, address: &str) -> Option<Channel> {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).ok()?;
        let endpoint = endpoint.connect_timeout(CALL_TIMEOUT);
        Some(match &self.tls {
            Some(dialer) => endpoint.connect_with_connector_lazy(dialer.clone()),
            None => endpoint.connect_lazy(),
        })
    }
}
