//! Discovery requests and responses, in a form that is the same for both protocol variants.

use std::sync::Arc;

use xds_resources::{Resource, ResourceType};

/// A variant of the xDS protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// Each request lists all subscriptions, and each response all clusters or listeners.
    StateOfTheWorld,
    /// Requests and responses carry only changes.
    Delta,
}

impl Protocol {
    /// The name in logs and `status`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::StateOfTheWorld => "sotw",
            Self::Delta => "delta",
        }
    }
}

/// A client's rejection of a response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Nack {
    /// The type of the rejected resources.
    pub kind: ResourceType,
    /// The config revision at which the client first reported this error.
    pub revision: i64,
    /// The client's message: bounded, with control characters escaped.
    pub message: String,
}

#[derive(Debug, Clone)]
pub(crate) struct Request {
    pub(crate) kind: ResourceType,
    pub(crate) names: Names,
    /// The response that this request accepts or rejects.
    pub(crate) nonce: Option<u64>,
    /// Present in a NACK.
    pub(crate) error: Option<String>,
    /// Counts only in the first request for a type.
    pub(crate) resume: Option<Resume>,
}

#[derive(Debug, Clone)]
pub(crate) enum Names {
    /// All subscriptions (state of the world).
    All(Vec<String>),
    /// Changes to the subscriptions (delta).
    Changes {
        subscribe: Vec<String>,
        unsubscribe: Vec<String>,
    },
}

/// What a client has kept from an earlier stream.
#[derive(Debug, Clone, Default)]
pub(crate) struct Resume {
    /// The latest config revision among its versions; 0 if another control plane issued them.
    pub(crate) revision: i64,
    /// The hash of the last response that it accepted (state of the world only).
    pub(crate) hash: Option<u64>,
    /// Its resources, with their content hashes where Skein issued them (delta only).
    pub(crate) versions: Vec<(String, Option<u64>)>,
}

#[derive(Debug, Clone)]
pub(crate) struct Response {
    pub(crate) kind: ResourceType,
    pub(crate) nonce: u64,
    pub(crate) revision: i64,
    pub(crate) resources: Vec<Arc<Resource>>,
    /// Empty in the state-of-the-world protocol.
    pub(crate) removed: Vec<Arc<str>>,
}

/// Why a client's stream is ended.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    #[error("too many {0} subscriptions; subscribe to fewer names")]
    TooManyNames(ResourceType),
    #[error("the client does not acknowledge {0} responses; send an ACK or a NACK for each")]
    Unacknowledged(ResourceType),
}
