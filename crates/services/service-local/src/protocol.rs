//! The messages between a holder (`skein run` or `skein docker`) and its node, one JSON document
//! per line.
//!
//! A connection is one session. The holder opens it, and the node accepts or refuses it. Closing
//! the connection removes the instance. A holder outlives upgrades of its node, so both sides
//! ignore fields and messages that they do not know.

mod history;
mod settings;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::history::{Evidence, History, Proof};
pub use self::settings::{
    OnChange, RestartOrder, SecretSources, SettingBytes, Settings, SettingsPhase, SettingsState,
    Verdict,
};

/// The most descriptors that one message carries.
pub const MAX_DESCRIPTORS: usize = 16;

/// A message from a holder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum RunMessage {
    /// The first message. A holder of release 0.6 calls it `open_extended` if it uses certain fields.
    ///
    /// For a workload, the first descriptor is the listener for its calls. Any others are sockets
    /// that the node only stores for [`Self::Reclaim`].
    #[serde(alias = "open_extended")]
    Open(Open),
    /// Asks for the descriptors of a resumable workload of the same user. It is the only message
    /// of its connection, and changes nothing.
    Reclaim {
        /// The workload's [`Workload::id`].
        id: String,
    },
    /// Replaces the problems that the node reports for this connection, until it closes. Root and
    /// the node's user may send it without opening a session.
    Problems {
        /// Each names its subject, the cause and the remedy.
        problems: Vec<String>,
    },
    /// The response to [`NodeMessage::FindSocket`].
    SocketFound {
        /// The id of the request.
        id: u64,
        /// Whether the command or one of its descendants holds the socket.
        found: bool,
        /// If not, the users of the descendants that could not be inspected.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        hidden_users: Vec<u32>,
    },
    /// The response to [`NodeMessage::NeedSockets`]. Its descriptors are unconnected TCP sockets
    /// of the workload, bound to their source address. It has none if they could not be made.
    Sockets {
        /// As in the request.
        ipv6: bool,
    },
    /// Where a workload listens. It is sent in each session, and after each change.
    Listening {
        /// The address to dial for each of the instance's ports that has a listener.
        addresses: Vec<SocketAddr>,
    },
    /// The result of the holder's own health check. It is sent in each session, and after each
    /// change.
    Health {
        /// Why the instance is unhealthy, if it is.
        problem: Option<String>,
    },
    /// A workload's DNS query.
    Resolve {
        /// Repeated in the response.
        id: u64,
        /// In lower case, without the final dot.
        name: String,
    },
    /// Asks the node to drain the instance. The session keeps its identity.
    Drain,
    /// Asks the node to host the instance again, even if the drain has not finished.
    Resume,
    /// Sent in each session that has had [`NodeMessage::Settings`], and after each change. If the
    /// command already runs, it also follows the request at once.
    SettingsState(SettingsState),
    /// Ends the session, also that of a resumable workload. The node sends its last warnings, and
    /// closes the connection.
    Close,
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
    /// In place of [`Self::Accepted`]: the node serves the workload's listener.
    Attached {
        /// The entries of the Service's `egress` list; `None` if it has no list.
        egress: Option<Vec<String>>,
        /// The names of Services that no pattern of `no_proxy` matches, up to a limit.
        short_names: Vec<String>,
    },
    /// Precedes the acceptance if the Service has `keys`.
    Keys(Keys),
    /// Precedes the acceptance if [`Open::takes_settings`], and is sent after each change.
    Settings(Settings),
    /// Precedes the first [`Self::Settings`] of a connection.
    History(History<Arc<Settings>>),
    /// The result of `skein restart`. It is also the permit.
    RestartOrder(RestartOrder),
    /// Follows an order that awaits it. It may be repeated.
    Verdict(Verdict),
    /// The permit to restart the command.
    Restart {
        /// The holder ignores the permit unless it is waiting for this version.
        version: Option<String>,
    },
    /// The result of the node's probe. It is sent in each session that takes settings, after
    /// [`RunMessage::Resume`], and after each change.
    InstanceHealth {
        /// Whether the instance listens and passes its checks.
        is_healthy: bool,
    },
    /// The Service's `egress` list has changed.
    Egress {
        /// As in [`Self::Attached`].
        egress: Option<Vec<String>>,
    },
    /// The response to [`RunMessage::Reclaim`]. It carries copies of the descriptors with which
    /// the workload was opened, in their order, or none if the node does not have the workload.
    Reclaimed,
    /// The session is refused, or no longer permitted. The node then closes the connection.
    Refused(Refusal),
    /// The session is not yet accepted, or its instance is not yet registered.
    Waiting {
        /// What the node is waiting for.
        reason: String,
    },
    /// Something that the user should know, although the session continues.
    Warning {
        /// The cause and the remedy.
        message: String,
    },
    /// The command also listens where other machines can reach it. It precedes [`Self::Ready`],
    /// and is sent for each start of the command, and after each change.
    Exposed {
        /// An address other than loopback, usually a wildcard.
        address: SocketAddr,
        /// Whether an enforced policy decides who may call the Service.
        is_restricted: bool,
    },
    /// The instance is healthy, and either registered or waiting only for the store.
    #[serde(rename = "registered")]
    Ready {
        /// The store is unavailable, so the instance is not registered yet.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_pending: bool,
    },
    /// The instance is deregistered, and its command can stop.
    Drained,
    /// Asks whether the command or one of its descendants holds a socket.
    FindSocket {
        /// Repeated in the response.
        id: u64,
        /// The socket's inode number.
        inode: u32,
    },
    /// Asks for sockets with which to dial the workload.
    NeedSockets {
        /// Their address family.
        ipv6: bool,
        /// At most [`MAX_DESCRIPTORS`].
        count: usize,
    },
    /// The response to [`RunMessage::Resolve`].
    Resolved {
        /// The id of the request.
        id: u64,
        /// A `proxy_dns::server::Answer`, on which this crate cannot depend.
        answer: serde_json::Value,
    },
    /// A message of a later version.
    #[serde(other)]
    Unknown,
}

/// Where a service finds its keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keys {
    /// The address of etcd's API, in the service's network.
    pub endpoint: SocketAddr,
    /// The prefix of its keys.
    pub prefix: String,
    /// The path of its keys over HTTP. A node of version 0.6 has only the general one.
    #[serde(default)]
    pub path: Option<String>,
}

/// A request to run a command or a container as a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Open {
    /// The Service's namespace.
    pub namespace: String,
    /// The Service's name.
    pub service: String,
    /// The instance to register, unless the command only makes calls.
    pub instance: Option<Instance>,
    /// Its network namespace, unless it shares the machine's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub workload: Option<Workload>,
    /// The holder asks for the Service's Settings.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takes_settings: bool,
}

/// A network namespace, all of whose calls have the identity of one service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Workload {
    /// Unique among the user's workloads on this machine, and the same in each of its sessions.
    pub id: String,
    /// It outlives its holder, as a container does. If the connection ends without
    /// [`RunMessage::Close`], the node serves it for a while, and an equal request resumes it.
    pub is_resumable: bool,
}

/// An instance that the command will serve.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instance {
    /// Where the command listens. The instance is registered once it does.
    pub listen: Listen,
    /// Labels for subsets.
    pub labels: BTreeMap<String, String>,
    /// The load-balancing weight.
    pub weight: u32,
    /// Any process of the user may hold the port, not only the command and its descendants.
    pub any_process: bool,
    /// The further ports that it offers, and every offer of the port of `listen` if one has a name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
    /// Its DNS label; by default the node's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// It is unhealthy unless the latest [`RunMessage::Health`] has no problem.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reports_health: bool,
    /// How long the holder waits for a drain.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub drain_timeout: Option<Duration>,
}

impl Instance {
    /// An instance with the default settings.
    pub fn new(listen: Listen) -> Self {
        Self {
            listen,
            labels: BTreeMap::new(),
            weight: 1,
            any_process: false,
            ports: Vec::new(),
            name: None,
            reports_health: false,
            drain_timeout: None,
        }
    }
}

/// A TCP port that an instance offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// The name of the Service's port that it serves. Without one, it serves the ports whose
    /// `target` is its number.
    pub name: Option<String>,
    /// The port on which the command listens.
    pub number: u16,
}

/// Where a command listens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Listen {
    /// A TCP port of the workload, or else of 127.0.0.1 or ::1.
    Port(u16),
    /// The absolute path of a Unix socket.
    Unix(PathBuf),
    /// An address that the node dials from the machine's network, such as a container's.
    Address(SocketAddr),
}

impl fmt::Display for Listen {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Port(port) => write!(f, "port {port}"),
            Self::Unix(path) => path.display().fmt(f),
            Self::Address(address) => address.fmt(f),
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
    fn both_first_messages_of_release_0_6_open_a_session() {
        for kind in ["open", "open_extended"] {
            let text = format!(r#"{{"type":"{kind}","namespace":"a","service":"b"}}"#);
            let message = serde_json::from_str(&text).unwrap();
            assert!(matches!(message, RunMessage::Open(open) if open.service == "b"));
        }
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
