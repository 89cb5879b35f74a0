//! The steps of an import of another store's data.
//!
//! Every step can be repeated without changing the result, so an importer retries freely.

use crate::auth::Permission;
use crate::key_value::KeyValue;

/// One step of an import.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportOp {
    /// Identifies the importer. Only the session that began or last resumed the import may
    /// continue it.
    pub session: u64,
    /// What to do.
    pub step: ImportStep,
}

/// What an [`ImportOp`] does. The sub-revisions of its key-values are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ImportStep {
    /// Starts an empty copy, and discards any other.
    Begin {
        /// The source's cluster id.
        source_id: u64,
        /// The source's revision at which [`ImportStep::Keys`] are read.
        base_revision: i64,
    },
    /// Takes over the unfinished import.
    Resume {
        /// The source's cluster id.
        source_id: u64,
    },
    /// Adds key-values of the base revision, in key order.
    Keys(Vec<KeyValue>),
    /// Applies revisions that follow the base revision.
    Changes(ImportedChanges),
    /// Changes the copy's leases.
    Leases {
        /// The leases to add or replace.
        leases: Vec<ImportedLease>,
        /// The ids of the leases to remove.
        removed: Vec<i64>,
    },
    /// Replaces the copy's roles and users.
    Accounts {
        /// The roles.
        roles: Vec<ImportedRole>,
        /// The users.
        users: Vec<ImportedUser>,
    },
    /// Makes the copy visible, and reopens the store.
    Finish {
        /// The source's revision that the importer expects the copy to be at.
        revision: i64,
    },
    /// Discards the copy, whatever the session.
    Abort,
}

/// The source's events in a range of revisions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedChanges {
    /// The last revision before the range.
    pub after: i64,
    /// New versions and tombstones, in order. They may end with a part of revision `through + 1`.
    pub events: Vec<KeyValue>,
    /// The last complete revision.
    pub through: i64,
}

/// A lease of the source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImportedLease {
    /// Its id.
    pub id: i64,
    /// The granted TTL in seconds.
    pub ttl: i64,
    /// The seconds that remain, counted from the cut-over.
    pub remaining: i64,
}

/// A role of the source.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedRole {
    /// Its name.
    pub name: String,
    /// Its permissions.
    pub permissions: Vec<Permission>,
}

/// A user of the source. etcd does not reveal password hashes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ImportedUser {
    /// Its name.
    pub name: String,
    /// The names of its roles.
    pub roles: Vec<String>,
}

impl ImportOp {
    /// Whether the step could increase memory use.
    pub(crate) fn could_grow(&self) -> bool {
        match &self.step {
            ImportStep::Keys(_) | ImportStep::Accounts { .. } => true,
            ImportStep::Changes(changes) => changes.events.iter().any(|kv| !kv.is_tombstone()),
            ImportStep::Leases { leases, .. } => !leases.is_empty(),
            ImportStep::Begin { .. }
            | ImportStep::Resume { .. }
            | ImportStep::Finish { .. }
            | ImportStep::Abort => false,
        }
    }
}
