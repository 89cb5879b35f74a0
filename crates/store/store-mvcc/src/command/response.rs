//! The results of commands. They mirror etcd's responses, without the headers.

use model::ConfigRevision;

use crate::error::CommandError;
use crate::stored::SharedKeyValue;

/// The result of applying a proposal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outcome {
    /// The store's revision afterwards.
    pub revision: i64,
    /// The config revision afterwards.
    pub config_revision: ConfigRevision,
    /// The response, or the error if nothing changed.
    pub result: Result<Response, CommandError>,
}

/// The response to a command, or to one operation of a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Response {
    /// A range within a transaction.
    Range(RangeResult),
    /// A put.
    Put(PutResult),
    /// A delete.
    Delete(DeleteResult),
    /// A transaction.
    Txn(TxnResult),
    /// A compaction.
    Compact,
    /// A cluster version change.
    SetClusterVersion,
    /// A lease grant.
    Grant(GrantResult),
    /// A lease revocation.
    Revoke,
    /// A keep-alive.
    KeepAlive(KeepAliveResult),
    /// A lease clock tick.
    Tick(TickResult),
    /// A change to users and roles.
    Auth,
    /// A step of an import.
    Import,
}

/// The result of a range.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct RangeResult {
    /// The key-values, in the requested order.
    pub kvs: Vec<SharedKeyValue>,
    /// Whether the limit excluded any key-values.
    pub more: bool,
    /// The number of keys in the range, ignoring the limit and the revision filters.
    pub count: usize,
}

/// The result of a put.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct PutResult {
    /// The previous key-value, if there was one and it was requested.
    pub prev: Option<SharedKeyValue>,
}

/// The result of a delete.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DeleteResult {
    /// The number of deleted keys.
    pub deleted: usize,
    /// The deleted key-values, ordered by key, if they were requested.
    pub prev: Vec<SharedKeyValue>,
}

/// The result of a transaction.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TxnResult {
    /// Whether the compares were true, so that `success` ran.
    pub succeeded: bool,
    /// One response for each operation of the branch that was taken.
    pub responses: Vec<Response>,
}

/// The result of a lease grant.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct GrantResult {
    /// The lease id.
    pub id: i64,
    /// The TTL in seconds.
    pub ttl: i64,
}

/// The result of a keep-alive.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct KeepAliveResult {
    /// Each lease's TTL in seconds, in request order, or 0 if the lease does not exist.
    pub ttls: Vec<i64>,
}

/// The result of a tick.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct TickResult {
    /// Whether the lease clock was at the tick's starting reading, so that the tick advanced it.
    pub moved: bool,
    /// The lease clock afterwards.
    pub clock_ms: u64,
    /// The number of leases that expired.
    pub expired: usize,
    /// Whether more expired leases are waiting for the next tick.
    pub more: bool,
}
