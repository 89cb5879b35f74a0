//! What the server needs from the node: who may connect, and what each client sees.

use std::collections::BTreeMap;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::watch;
use tonic::Status;
use tonic::codegen::http::Extensions;
use xds_resources::Resources;

use crate::snapshot::Snapshot;

/// Admits clients and supplies their resources.
pub trait Source: Send + Sync + 'static {
    /// Decides what a client may see. `peer` holds the identity from the TLS handshake, and
    /// `client` is what the client claims. May wait, for example until the node has a config.
    fn admit<'a>(
        &'a self,
        peer: &'a Extensions,
        client: &'a ClientInfo,
    ) -> BoxFuture<'a, Result<Admission, Status>>;

    /// Whether the node has caught up with the store. Only then does it serve a client that has
    /// seen a later config revision.
    fn is_current(&self) -> bool;
}

/// The result of admitting a client.
pub struct Admission {
    /// The authenticated identity, if there is one.
    pub identity: Option<String>,
    /// The client's resources. Dropping the sender ends the stream with `UNAVAILABLE`.
    pub snapshots: watch::Receiver<Arc<Snapshot>>,
    /// If set, receives the names of the route configurations that the client subscribes to. It is
    /// dropped when the stream ends.
    pub route_names: Option<watch::Sender<Vec<Arc<str>>>>,
    /// Supplies the clusters that the client still has, and that the snapshots do not remember.
    pub earlier_clusters: EarlierClusters,
}

/// The clusters that a client had at an earlier config revision; none if that is unknown.
pub type EarlierClusters = Box<dyn Fn(i64) -> BoxFuture<'static, Resources> + Send + Sync>;

/// What a client says about itself in its `Node`. The texts are bounded, and have no control
/// characters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClientInfo {
    /// `node.id`.
    pub id: String,
    /// The kind of program.
    pub kind: ClientKind,
    /// The program's version; empty if it reports none.
    pub version: String,
    /// The string fields of `node.metadata.labels`.
    pub labels: BTreeMap<String, String>,
    /// `node.locality.zone`.
    pub zone: Option<String>,
}

/// The kind of program that a client is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ClientKind {
    /// Envoy, or any client that is not gRPC.
    Envoy,
    /// A proxyless gRPC client.
    Grpc,
}

impl ClientKind {
    /// The name in logs and `status`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Envoy => "envoy",
            Self::Grpc => "grpc",
        }
    }
}
