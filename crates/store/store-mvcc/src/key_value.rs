//! One version of one key.

use bytes::Bytes;

/// Every nth version of a key is indexed as a milestone. A historical read takes fewer than n steps
/// on either side of one.
pub(crate) const MILESTONE_INTERVAL: i64 = 64;

/// The memory accounted to a key-value besides its key and value. It decides whether a transaction
/// reads too much, so members of all releases must agree on it.
const KV_OVERHEAD: u64 = 248;

/// One version of one key. A tombstone (the version that a delete leaves) has `version` 0, no
/// value, no lease and `create_revision` 0.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeyValue {
    /// The key; never empty.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The revision that created the key (the first put since it last did not exist).
    pub create_revision: i64,
    /// The revision that wrote this version.
    pub mod_revision: i64,
    /// How many puts since the key was created, this one included: 1 for the first. 0: a tombstone.
    pub version: i64,
    /// The attached lease, or 0 for none.
    pub lease: i64,
    /// The sub-revision: the position among the events of its revision, from 0.
    pub sub: u32,
}

/// The unique id of a key-value version: etcd's main and sub revision. Ids sort in write order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyValueId {
    /// The revision that wrote the version.
    pub revision: i64,
    /// The position among the events of that revision, from 0.
    pub sub: u32,
}

impl KeyValue {
    /// Whether this version marks the key as deleted.
    pub fn is_tombstone(&self) -> bool {
        self.version == 0
    }

    /// The memory accounted to a version with this key and value.
    pub(crate) fn bytes_of(key: &[u8], value: &[u8]) -> u64 {
        KV_OVERHEAD + key.len() as u64 + value.len() as u64
    }
}
