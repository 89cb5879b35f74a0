//! The messages between `skein run` and its node, one JSON document per line.
//!
//! A connection is one session. `skein run` opens it, and the node accepts or refuses it. Closing
//! the connection removes the instance. `skein run` outlives upgrades of its node, so both sides
//! ignore fields and messages that they do not know.

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// A message from `skein run`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum RunMessage {
    /// The first message.
    Open(Open),
    /// The response to [`NodeMessage::FindSocket`].
    SocketFound {
        /// The id of the request.
        id: u64,
        /// Whether the command or one of its descendants holds the socket.
        found: bool,
    },
    /// Asks the node to drain the instance. The session keeps its identity.
    Drain,
    /// A message of a later version.
    #[serde(other)]
    Unknown,
}

/// A message from the node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum NodeMessage {
    /// The node holds the service's certificate, so the command can make calls.
    Accepted {
        /// The node's HTTP proxy for service calls.
        proxy: SocketAddr,
    },
    /// The session is refused, or no longer permitted. The node then closes the connection.
    Refused(Refusal),
    /// The session is not yet accepted, or its instance is not yet registered.
    Waiting {
        /// What the node is waiting for.
        reason: String,
    },
    /// The instance is registered and healthy.
    Registered,
    /// The instance is deregistered and has no request in flight.
    Drained,
    /// Asks whether the command or one of its descendants holds a socket.
    FindSocket {
        /// Repeated in the response.
        id: u64,
        /// The socket's inode number.
        inode: u32,
    },
    /// A message of a later version.
    #[serde(other)]
    Unknown,
}

/// A request to run a command as a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub service: String,
    /// The instance to register, unless the command only makes calls.
    pub instance: Option<Instance>,
}

/// An instance that the command will serve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Where the command listens.
    pub listen: Listen,
    /// Labels for subsets.
    pub labels: BTreeMap<String, String>,
    /// The load-balancing weight.
    pub weight: u32,
    /// Any process of the user may hold the port, not only the command and its descendants.
    pub any_process: bool,
}

/// Where a command listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Listen {
    /// A TCP port of 127.0.0.1 or ::1.
    Port(u16),
    /// The absolute path of a Unix socket.
    Unix(PathBuf),
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(port) => write!(f, "port {port}"),
            Self::Unix(path) => path.display().fmt(f),
        }
    }
}

/// Why the node refuses a session.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{message}")]
pub struct Refusal {
    /// The category, which determines the exit code of `skein run`.
    pub kind: RefusalKind,
    /// The cause and the remedy.
    pub message: String,
}

impl Refusal {
    /// A refusal of the given kind.
    pub fn new(kind: RefusalKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
        }
    }
}

/// The categories of [`Refusal`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefusalKind {
    /// There is no such Service.
    NotFound,
    /// The user or the node may not run the Service, or the instance is invalid.
    Denied,
    /// The node cannot serve the session.
    #[serde(other)]
    Unavailable,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_encoding_is_stable() {
        let text = r#"{"type":"open","namespace":"default","service":"api","instance":{"listen":{"port":80},"labels":{"a":"b"},"weight":1,"any_process":false}}"#;
        let message: RunMessage = serde_json::from_str(text).unwrap();
        assert_eq!(serde_json::to_string(&message).unwrap(), text);
    }

    #[test]
    fn additions_of_later_versions_are_ignored() {
        let parse = |text| serde_json::from_str::<NodeMessage>(text).unwrap();
        assert_eq!(parse(r#"{"type":"new","a":1}"#), NodeMessage::Unknown);
        assert_eq!(parse(r#"{"type":"drained","a":1}"#), NodeMessage::Drained);
        assert_eq!(
            parse(r#"{"type":"refused","kind":"new","message":"m"}"#),
            NodeMessage::Refused(Refusal::new(RefusalKind::Unavailable, "m"))
        );
    }
}
