//! What a node tests for `skein doctor`: other nodes' ports, and its own disks, logs and backups.

use std::fmt;

use model::reason::Explanation;
use serde::{Deserialize, Serialize};

/// A port that nodes call on each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Port {
    /// Raft.
    Peer,
    /// The etcd and control APIs.
    Client,
    /// Calls to service instances.
    Service,
    /// Gossip, the only one that uses UDP.
    Gossip,
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Peer => "peer",
            Self::Client => "client",
            Self::Service => "service",
            Self::Gossip => "gossip",
        })
    }
}

/// A port to dial. It has no address: a node dials only what it knows the target to advertise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct DialTarget {
    /// Which port.
    pub port: Port,
    /// The name of its node.
    pub node: String,
}

/// The result of dialing one port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Dial {
    /// The port.
    pub target: DialTarget,
    /// The address that was dialed.
    pub address: String,
    /// Why it was not reached.
    pub error: Option<String>,
    /// Whether the error is a refused connection. Version 0.5 does not report it.
    #[serde(default)]
    pub is_refused: bool,
    /// Whether a client port connected, but did not respond. Version 0.5 does not test that.
    #[serde(default)]
    pub is_unserved: bool,
    /// How long it took to reach. Version 0.3 does not report it.
    #[serde(default)]
    pub round_trip_ms: Option<u32>,
}

/// The results of one node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Checkup {
    /// One for each requested port whose address the node knows.
    pub dials: Vec<Dial>,
    /// The directories that it writes to.
    pub disks: Vec<Disk>,
    /// The log files that it cannot write, each with its path and cause.
    pub log_errors: Vec<String>,
    /// `None` unless it saves scheduled snapshots.
    pub backup: Option<Backup>,
    /// The filters whose logins fail, which 0.3 does not report.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub login_errors: Vec<LoginError>,
}

impl Checkup {
    /// Whether the data directory has no space for the next files, or cannot be written.
    pub fn is_data_directory_full(&self) -> bool {
        let mut disks = self.disks.iter().enumerate();
        disks.any(|(index, disk)| disk.holds_data.unwrap_or(index == 0) && disk.is_full())
    }
}

/// The latest error of an `oidc` filter that has had no success since.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoginError {
    /// The filter and its resource.
    pub filter: String,
    /// The error, with the provider's own words.
    pub cause: String,
    /// Otherwise it is an outage, or only a browser has reported it.
    pub is_misconfigured: bool,
}

/// The file system of one directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Disk {
    /// The directory's purpose and path, such as `data directory /var/lib/skein`.
    pub directory: String,
    /// Whether it is the data directory. 0.6 does not report that, but lists it first.
    pub holds_data: Option<bool>,
    /// The space that is available without privileges.
    pub free_bytes: u64,
    /// Its size.
    pub total_bytes: u64,
    /// The space that the node's next files need.
    pub needed_bytes: u64,
    /// What prevents writing, other than a lack of bytes.
    pub error: Option<String>,
}

impl Disk {
    /// Whether it has the problem `disk-full`.
    pub(crate) fn is_full(&self) -> bool {
        self.error.is_some() || self.free_bytes < self.needed_bytes
    }
}

/// The state of a server's scheduled snapshots.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Backup {
    /// The time between snapshots.
    pub interval_secs: u64,
    /// The age of the last one, if there is one.
    pub age_secs: Option<u64>,
    /// Whether that one was saved for a recovery key. Otherwise its keys may be kept elsewhere.
    pub has_recovery_key: bool,
    /// Why that one cannot be restored completely, as `problem; remedy`.
    pub unrestorable: Option<String>,
    /// The parts of that sentence. Version 0.6 does not send them.
    pub unrestorable_parts: Option<Explanation>,
    /// Why the last attempt failed.
    pub error: Option<String>,
}
