//! Which instances of a service hold its current keys, as a part of several views.

use serde::{Deserialize, Serialize};

/// The keys of one service.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct ServiceKeys {
    /// The prefix that `$SKEIN_KEYS_URL` stands for.
    pub prefix: String,
    /// Its commands, containers and static instances, by node.
    pub instances: Vec<KeysRow>,
}

/// One instance.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct KeysRow {
    /// The node that runs it.
    pub node: String,
    /// Its holder, such as `pid 12`; or its address, if its node does not report holders.
    pub id: String,
    /// Whether it has what the store has.
    pub state: KeysState,
    /// Whether it asks for changes, instead of reading its keys once.
    pub follows: bool,
    /// The keys and prefixes that `state` is about.
    pub keys: Vec<String>,
    /// Since when it holds its version of them, by its node's clock.
    pub since_ms: Option<u64>,
    /// Why its state is unknown, or why it stays behind.
    pub reason: Option<String>,
    /// The last of its reads that failed, even if later ones succeeded.
    pub last_error: Option<KeysError>,
}

impl KeysRow {
    /// The instance in messages, such as `pid 12 on n1`.
    pub fn name(&self) -> String {
        format!("{} on {}", self.id, self.node)
    }
}

/// How an instance's keys compare with those in the store.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(rename_all = "snake_case")]
pub enum KeysState {
    /// They are equal.
    Current,
    /// It has another version, or none.
    Behind,
    /// They cannot be compared.
    #[default]
    #[serde(other)]
    Unknown,
}

/// A failed read.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
#[serde(default)]
pub struct KeysError {
    /// When it failed, by its node's clock.
    pub time_ms: u64,
    /// The HTTP status.
    pub status: u16,
    /// The response's `error`.
    pub message: String,
}

/// What a node has seen of one instance's reads over HTTP. Views never show it, because an entity
/// tag confirms a guess of the values.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct KeysHolder {
    /// Its Service, as `namespace/name`.
    pub service: String,
    /// Identifies it on the node, such as `pid 12`.
    pub id: String,
    /// Whether it has waited for a change, or sent `If-None-Match`.
    pub follows: bool,
    /// What it follows, or else what it has read. At [`Self::HELD_MAX`], there may be more.
    pub held: Vec<HeldKeys>,
    /// The last of its reads that failed.
    pub last_error: Option<KeysError>,
}

impl KeysHolder {
    /// How many keys and prefixes a node remembers for one instance.
    pub const HELD_MAX: usize = 64;
}

/// An instance's version of one key or prefix.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HeldKeys {
    /// The key, or a prefix that ends in `/`.
    pub key: String,
    /// The parameter `values` of the read.
    pub values: Option<String>,
    /// The entity tag, with its quotes; `None` until a read has succeeded.
    pub tag: Option<String>,
    /// When the node first saw that tag.
    pub since_ms: Option<u64>,
}
