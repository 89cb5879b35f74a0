//! Commands, transactions and proposals. They mirror etcd's requests.

pub(crate) mod history;
pub(crate) mod import;
pub(crate) mod keys;
pub(crate) mod response;
pub(crate) mod validate;
pub(crate) mod write_set;

use std::sync::Arc;

use bytes::Bytes;
use model::{CONFIG_PREFIX, ConfigRevision, Version};

use crate::auth::{AuthOp, Caller};
use crate::command::history::HistoryOp;
use crate::command::import::ImportOp;
use crate::command::keys::KeysOp;
use crate::key_range::KeyRange;

/// A command with its caller and the config revision that it was validated against.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// The command.
    pub command: Command,
    /// While auth is enabled, the command applies only if this caller has permission.
    pub caller: Caller,
    /// The command applies only if this is still the config revision. It is required for a command
    /// that modifies config ([`touches_config`]).
    pub config_guard: Option<ConfigRevision>,
    /// Records the command in the config history.
    pub history: Option<Box<HistoryOp>>,
    /// Has the command applied at most once. The log's owner enforces this, not the machine.
    pub id: Option<ProposalId>,
    /// The name for the key history. The default is the caller's.
    pub author: Option<Arc<str>>,
    /// A condition on the command, or a change to the key history.
    pub keys: Option<Box<KeysOp>>,
}

/// What a proposal's result is remembered under.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ProposalId {
    /// A log index from before the write was first sent.
    pub position: u64,
    /// A random number.
    pub nonce: u64,
    /// Uses up the id, so that the write can no longer be applied.
    pub cancels: bool,
    /// Is kept with the result. A transaction with a note uses up its id only if it succeeds.
    pub note: Option<Bytes>,
}

/// A state machine command, replicated through the log.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Command {
    /// Writes one key.
    Put(PutOp),
    /// Deletes a range of keys.
    Delete(DeleteOp),
    /// Evaluates compares, then runs one of two lists of operations as one revision.
    Txn(TxnOp),
    /// Discards old history.
    Compact {
        /// The oldest revision that remains available to reads and watches.
        revision: i64,
    },
    /// Sets the cluster version: the lowest version that the members run.
    SetClusterVersion(SetVersionOp),
    /// Grants a lease.
    Grant(GrantOp),
    /// Revokes a lease, and deletes its keys, if any, in one revision.
    Revoke {
        /// The lease.
        lease: i64,
    },
    /// Renews leases to their full TTL.
    KeepAlive(KeepAliveOp),
    /// Advances the lease clock, and revokes the leases that have expired.
    Tick(TickOp),
    /// Changes users or roles, or enables or disables auth. Creates no revision.
    Auth(AuthOp),
    /// A step of an import of another store's data.
    Import(ImportOp),
}

/// Sets the cluster version, above which features are not used. Members raise it automatically, and
/// lower it only for a requested downgrade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SetVersionOp {
    /// The new version.
    pub version: Version,
    /// If set, this starts a downgrade: `version` is the previous minor version, and is pinned.
    /// Otherwise `version` must not be below the current one. Ending a downgrade requires the
    /// pinned version.
    pub downgrade: bool,
}

/// One operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Op {
    /// Reads a range; sees the earlier writes of the same transaction.
    Range(RangeOp),
    /// Writes one key.
    Put(PutOp),
    /// Deletes a range of keys.
    Delete(DeleteOp),
    /// A nested transaction. Its compares see the state before the outermost transaction.
    Txn(Box<TxnOp>),
}

/// Reads a range of keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RangeOp {
    /// The keys to read.
    pub range: KeyRange,
    /// The maximum number of key-values, or 0 for no limit.
    pub limit: usize,
    /// The revision to read at, or 0 or less for the latest.
    pub revision: i64,
    /// The sort order. `None` is ascending by key.
    pub order: Option<(SortTarget, SortOrder)>,
    /// Omit the values.
    pub keys_only: bool,
    /// Return only the count.
    pub count_only: bool,
    /// Only keys modified at or after this revision; 0 disables the filter.
    pub min_mod_revision: i64,
    /// Only keys modified at or before this revision; 0 disables the filter.
    pub max_mod_revision: i64,
    /// Only keys created at or after this revision; 0 disables the filter.
    pub min_create_revision: i64,
    /// Only keys created at or before this revision; 0 disables the filter.
    pub max_create_revision: i64,
}

/// The field to sort by. Ties stay in key order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortTarget {
    /// The key.
    #[default]
    Key,
    /// The version.
    Version,
    /// The revision that created the key.
    Create,
    /// The revision that last wrote the key.
    Mod,
    /// The value, bytewise.
    Value,
}

/// The direction of a sort.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum SortOrder {
    /// Unspecified. As in etcd, a limit then takes the first `limit + 1` key-values *by key*, sorts
    /// them in ascending order, and drops the last.
    #[default]
    None,
    /// Smallest first.
    Ascend,
    /// Largest first.
    Descend,
}

/// Writes one key. The key and value are copied, so the store never pins the request's buffer.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PutOp {
    /// The key; must not be empty.
    pub key: Bytes,
    /// The value.
    pub value: Bytes,
    /// The lease to attach the key to, or 0 for none.
    pub lease: i64,
    /// Return the previous key-value.
    pub prev_kv: bool,
    /// Keep the current value. The key must exist.
    pub ignore_value: bool,
    /// Keep the current lease. The key must exist.
    pub ignore_lease: bool,
}

/// Deletes a range of keys. Creates no revision if the range is empty.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeleteOp {
    /// The keys to delete.
    pub range: KeyRange,
    /// Return the deleted key-values.
    pub prev_kv: bool,
}

/// Grants a lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GrantOp {
    /// The lease id, which must be unused and nonzero.
    pub id: i64,
    /// The TTL in seconds.
    pub ttl: i64,
    /// The age of the proposer's reading of the lease clock, in milliseconds.
    pub age_ms: u64,
}

/// Renews leases to their full TTL.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeepAliveOp {
    /// The lease ids.
    pub ids: Vec<i64>,
    /// The age of the proposer's reading of the lease clock, in milliseconds.
    pub age_ms: u64,
}

/// Advances the lease clock by the time that has elapsed since it read `from_ms`. If the clock has
/// already moved, that time has been counted, and the clock is left unchanged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TickOp {
    /// The clock reading that the measurement started from.
    pub from_ms: u64,
    /// The elapsed milliseconds, of which at most [`crate::LEASE_STEP_MAX_MS`] count.
    pub advance_ms: u64,
    /// The term in which the leader measured the time; see [`TickOp::in_term`].
    pub term: u64,
}

/// Runs `success` if all compares are true and `failure` otherwise, as one revision.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnOp {
    /// The conditions. An empty list is true.
    pub compares: Vec<Compare>,
    /// The operations to run if all compares are true.
    pub success: Vec<Op>,
    /// The operations to run otherwise.
    pub failure: Vec<Op>,
}

/// A condition that must be true for every key in a range. If the range is empty, numeric fields
/// compare as 0 and a value compare is false.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Compare {
    /// The keys to compare.
    pub range: KeyRange,
    /// The comparison operator.
    pub result: CompareResult,
    /// The field to compare, and the operand.
    pub target: CompareTarget,
}

/// A comparison operator, with the key's field on the left and the operand on the right.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CompareResult {
    /// `==`
    Equal,
    /// `!=`
    NotEqual,
    /// `>`
    Greater,
    /// `<`
    Less,
}

/// A field of a key-value, with the operand that it is compared to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum CompareTarget {
    /// The version.
    Version(i64),
    /// The revision that created the key.
    Create(i64),
    /// The revision that last wrote the key.
    Mod(i64),
    /// The value, bytewise.
    Value(Bytes),
    /// The lease.
    Lease(i64),
}

impl Proposal {
    /// An anonymous proposal without a config guard.
    pub fn new(command: Command) -> Self {
        Self {
            command,
            caller: Caller::Anonymous,
            config_guard: None,
            history: None,
            id: None,
            author: None,
            keys: None,
        }
    }

    /// A proposal by Skein itself, without a config guard. It bypasses permission checks.
    pub fn internal(command: Command) -> Self {
        Self {
            caller: Caller::Internal,
            ..Self::new(command)
        }
    }
}

impl RangeOp {
    /// Reads all of `range` at the latest revision, ordered by key.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            limit: 0,
            revision: 0,
            order: None,
            keys_only: false,
            count_only: false,
            min_mod_revision: 0,
            max_mod_revision: 0,
            min_create_revision: 0,
            max_create_revision: 0,
        }
    }
}

impl PutOp {
    /// Sets `key` to `value`, without a lease.
    pub fn new(key: impl Into<Bytes>, value: impl Into<Bytes>) -> Self {
        Self {
            key: key.into(),
            value: value.into(),
            ..Self::default()
        }
    }
}

impl TickOp {
    /// The tick as it applies in a log entry of `term`. Time measured in another term counts as
    /// zero: a leader that was deposed and re-elected without noticing would include time during
    /// which other leaders granted and renewed leases.
    #[must_use]
    pub fn in_term(self, term: u64) -> Self {
        Self {
            advance_ms: if self.term == term {
                self.advance_ms
            } else {
                0
            },
            ..self
        }
    }
}

impl DeleteOp {
    /// Deletes `range` and returns only the count.
    pub fn new(range: KeyRange) -> Self {
        Self {
            range,
            prev_kv: false,
        }
    }
}

impl TxnOp {
    fn any_put(&self, test: &mut impl FnMut(&PutOp) -> bool) -> bool {
        self.ops().any(|op| match op {
            Op::Put(put) => test(put),
            Op::Txn(txn) => txn.any_put(test),
            Op::Range(_) | Op::Delete(_) => false,
        })
    }

    /// Whether neither branch can write, nested transactions included.
    pub fn is_read_only(&self) -> bool {
        self.ops().all(|op| match op {
            Op::Range(_) => true,
            Op::Put(_) | Op::Delete(_) => false,
            Op::Txn(txn) => txn.is_read_only(),
        })
    }

    /// Whether some write of either branch, nested transactions included, could change a key that
    /// begins with `prefix`.
    pub fn writes_below(&self, prefix: &[u8]) -> bool {
        self.ops().any(|op| match op {
            Op::Range(_) => false,
            Op::Put(put) => put.key.starts_with(prefix),
            Op::Delete(delete) => delete.range.intersects_prefix(prefix),
            Op::Txn(txn) => txn.writes_below(prefix),
        })
    }

    pub(crate) fn ops(&self) -> impl Iterator<Item = &Op> {
        self.success.iter().chain(&self.failure)
    }
}

impl Command {
    /// Whether `test` holds for a put in any branch.
    pub fn any_put(&self, mut test: impl FnMut(&PutOp) -> bool) -> bool {
        match self {
            Self::Put(put) => test(put),
            Self::Txn(txn) => txn.any_put(&mut test),
            _ => false,
        }
    }

    /// Whether the command could change a key that begins with `prefix`, in any branch. Keys
    /// deleted with their lease are ignored, because config keys cannot have a lease.
    pub fn writes_below(&self, prefix: &[u8]) -> bool {
        match self {
            Self::Put(put) => put.key.starts_with(prefix),
            Self::Delete(delete) => delete.range.intersects_prefix(prefix),
            Self::Txn(txn) => txn.writes_below(prefix),
            Self::Compact { .. }
            | Self::SetClusterVersion(_)
            | Self::Grant(_)
            | Self::Revoke { .. }
            | Self::KeepAlive(_)
            | Self::Tick(_)
            | Self::Auth(_)
            | Self::Import(_) => false,
        }
    }

    /// The version that this command needs, if that is above [`Version::FLOOR`]. Update this when
    /// adding a command or a field.
    pub fn since(&self) -> Version {
        match self {
            Self::Put(_)
            | Self::Delete(_)
            | Self::Txn(_)
            | Self::Compact { .. }
            | Self::Grant(_)
            | Self::Revoke { .. }
            | Self::KeepAlive(_)
            | Self::Tick(_)
            | Self::Auth(_)
            | Self::Import(_) => Version::FIRST,
            // Older members must stop when the cluster version passes theirs.
            Self::SetClusterVersion(op) => op.version,
        }
    }

    /// The command's name, for error messages.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Put(_) => "a put",
            Self::Delete(_) => "a delete",
            Self::Txn(_) => "a transaction",
            Self::Compact { .. } => "a compaction",
            Self::SetClusterVersion(_) => "a cluster version change",
            Self::Grant(_) => "a lease grant",
            Self::Revoke { .. } => "a lease revocation",
            Self::KeepAlive(_) => "a keep-alive",
            Self::Tick(_) => "a lease clock tick",
            Self::Auth(_) => "a change to users and roles",
            Self::Import(_) => "an import",
        }
    }
}

/// Whether `command` could change config, so that it needs a guard.
pub fn touches_config(command: &Command) -> bool {
    command.writes_below(CONFIG_PREFIX.as_bytes())
}
