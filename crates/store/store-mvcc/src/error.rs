//! Errors from commands, reads and rebuilds.
//!
//! Command errors are deterministic: every member that applies the same log rejects the same
//! commands with the same errors.

use model::{ConfigRevision, Version};

use crate::auth::AuthError;
use crate::lease::LEASE_TTL_MAX;

/// The reason a command was rejected. Most variants map to an etcd error.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// A key is empty.
    #[error("key is not provided: a key needs at least one byte")]
    EmptyKey,
    /// A transaction's ranges return far more than the store holds.
    #[error("the transaction returns over 64 MiB more than the store holds: read each key once")]
    TooMuchRead,
    /// `ignore_value` or `ignore_lease` on a key that does not exist.
    #[error("key not found: `ignore_value` and `ignore_lease` need a key that exists")]
    KeyNotFound,
    /// `ignore_value` together with a value.
    #[error("value is provided: omit it, or unset `ignore_value`")]
    ValueProvided,
    /// `ignore_lease` together with a lease.
    #[error("lease is provided: omit it, or unset `ignore_lease`")]
    LeaseProvided,
    /// The lease does not exist.
    #[error("requested lease not found: grant it first")]
    LeaseNotFound,
    /// The id of a new lease is taken.
    #[error("lease already exists: choose another id, or 0 to generate one")]
    LeaseExists,
    /// The TTL exceeds [`LEASE_TTL_MAX`].
    #[error("too large lease TTL: use at most {LEASE_TTL_MAX} s")]
    LeaseTtlTooLarge,
    /// A put of a config key has a lease. Config must not expire.
    #[error("a config key cannot have a lease: put it without one")]
    ConfigLease,
    /// The caller lacks permission, or the change to users and roles is invalid.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// The revision has been compacted.
    #[error(transparent)]
    Compacted(#[from] Compacted),
    /// The revision does not exist yet.
    #[error("required revision is a future revision: the newest is {revision}")]
    FutureRevision {
        /// The newest revision.
        revision: i64,
    },
    /// One branch of a transaction writes a key twice.
    #[error("duplicate key given in txn request: a transaction may write a key once")]
    DuplicateKey,
    /// A transaction has more operations than the limit.
    #[error("too many operations in txn request: split it into transactions of at most {limit}")]
    TooManyOps {
        /// The limit.
        limit: usize,
    },
    /// A command that modifies config was validated against another config revision.
    #[error(
        "the config changed concurrently (now at revision {now}): validate the command against \
         it and try again"
    )]
    ConfigGuardMismatch {
        /// The current config revision.
        now: ConfigRevision,
    },
    /// The requested cluster version cannot follow the current one.
    #[error("the cluster version is now {now}: check it and try again")]
    VersionConflict {
        /// The current cluster version.
        now: Version,
    },
    /// An unfinished import holds back writes, and reads of the keys that it may add.
    #[error(
        "an import from etcd is in progress; try again after its cut-over, or cancel it with \
         `skein import etcd --abort`"
    )]
    Importing,
    /// A step of an import was rejected.
    #[error(transparent)]
    Import(#[from] ImportError),
    /// An earlier proposal had the same id.
    #[error("a write with this id has already been applied or cancelled")]
    RepeatedId,
    /// An earlier proposal may have had the same id.
    #[error("the write's id is too old to be remembered")]
    ExpiredId,
    /// An [`Expectation`](crate::Expectation) failed at this key or prefix.
    #[error("`{0}` has changed since the preview; nothing was written")]
    KeyChanged(String),
}

/// The reason a step of an import was rejected. Keys and names in it are escaped.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ImportError {
    /// The store has this key.
    #[error(
        "the store already has keys outside /skein/, such as `{0}`; delete them, or import into \
         a new mesh"
    )]
    NotEmpty(String),
    /// The session does not own the import.
    #[error("the import was aborted, finished or taken over by another importer")]
    SessionEnded,
    /// The import cannot be resumed from this source.
    #[error(
        "the unfinished import is from another etcd cluster; cancel it with \
         `skein import etcd --abort`"
    )]
    OtherSource,
    /// The store has this lease, role or user.
    #[error("{0} exists in both stores; cancel the import, and remove it from one of them")]
    Exists(String),
    /// The step is malformed, or does not fit the copy.
    #[error("the import cannot continue: {0}; cancel it with `skein import etcd --abort`")]
    Invalid(String),
}

impl ImportError {
    pub(crate) fn invalid(problem: impl Into<String>) -> Self {
        Self::Invalid(problem.into())
    }
}

/// The requested revision has been compacted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("required revision has been compacted: start at {compact_revision} or later")]
pub struct Compacted {
    /// The oldest revision that can still be read.
    pub compact_revision: i64,
}

/// The key-values do not form a valid image: the snapshot or the backend is corrupt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RebuildError {
    /// A key-value is out of order, or has an impossible revision.
    #[error(
        "key-value {sub} of revision {revision} is out of order; rebuild the state from a \
         snapshot or from another member"
    )]
    OutOfOrder {
        /// The key-value's revision.
        revision: i64,
        /// Its position within that revision.
        sub: u32,
    },
    /// A revision has no key-values.
    #[error(
        "revision {revision} is missing; rebuild the state from a snapshot or from another \
         member"
    )]
    Missing {
        /// The first revision that is missing.
        revision: i64,
    },
    /// A lease is duplicated, or is missing although keys are attached to it.
    #[error(
        "lease {id} is duplicated or missing; rebuild the state from a snapshot or from another \
         member"
    )]
    Lease {
        /// The lease.
        id: i64,
    },
}

/// The start of a key or a name, escaped for a message.
pub fn printable(bytes: &[u8]) -> String {
    const SHOWN_BYTES: usize = 200;
    let shown = bytes.get(..SHOWN_BYTES).unwrap_or(bytes);
    shown.escape_ascii().to_string()
}
