//! What a transaction can carry besides its operations, for the commands on applications' keys.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;

/// Accompanies a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum KeysOp {
    /// Rejects the transaction if its keys have changed.
    Expect(Expectation),
    /// Removes earlier values from a key's history.
    Erase {
        /// The key.
        key: Bytes,
        /// The revisions that wrote the values.
        revisions: RangeInclusive<i64>,
    },
    /// Drops old versions from a scope of the history.
    Trim {
        /// The scope's prefix.
        prefix: Bytes,
        /// Versions that were replaced up to this moment are dropped.
        through: Moment,
    },
    /// Drops old versions for space.
    Evict {
        /// A part of one policy's prefix.
        prefix: Bytes,
        /// Versions that were replaced up to this moment are dropped.
        through: Moment,
        /// The keys that lose nothing.
        spared: BTreeSet<Bytes>,
        /// Whether the versions of current values stay, for their authors and times.
        keeps_current: bool,
    },
    /// Drops the scope with this prefix, unless it has a policy again.
    DropScope(Bytes),
}

impl KeysOp {
    /// The length limit of a message. The history accounts it to each key.
    pub const MESSAGE_BYTES_MAX: usize = 1024;
}

/// The state that a preview saw. Compares would repeat every key, and could not skip leased ones.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expectation {
    /// For each operation of the `success` branch, its key's `mod_revision`, or 0 if it is absent.
    pub mod_revisions: Vec<i64>,
    /// A condition on the other keys.
    pub unchanged: Option<Unchanged>,
    /// The reason for the change, for the key history.
    pub message: Option<Arc<str>>,
}

/// No application key without a lease was written or deleted below `prefix` after `revision`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unchanged {
    /// The prefix.
    pub prefix: Bytes,
    /// The revision of the preview.
    pub revision: i64,
    /// The number of such keys then.
    pub count: u64,
}

/// A revision and its time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Moment {
    /// The revision.
    pub revision: i64,
    /// Milliseconds since 1970 on the leader's clock, or 0 if unknown.
    pub time_ms: u64,
}
