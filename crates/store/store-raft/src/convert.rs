//! Converts commands to and from the protobuf used by the log, peers and etcd clients.
//!
//! An unknown operation, comparison or sort order is an error, both in the API and in the log. It
//! is never replaced by a default.

use bytes::Bytes;
use model::{ConfigRevision, Version};
use store_api::etcdserverpb as etcd;
use store_api::mvccpb;
use store_api::skeinpb as pb;
use store_mvcc::{
    Command, Compare, CompareResult, CompareTarget, DeleteOp, KeyRange, KeyValue, Op, Proposal,
    ProposalId, PutOp, RangeOp, SetVersionOp, SharedKeyValue, SortOrder, SortTarget, TxnOp,
};

pub(crate) mod auth;
mod envelope;
pub(crate) mod import;
pub(crate) mod keys;
pub(crate) mod leases;

pub use auth::{permission_from_pb, permission_to_pb};
pub use envelope::{attach, detach};
pub use import::{import_meta_to_pb, import_step_from_pb};
pub use keys::{content_to_pb, unchanged_from_pb};

/// An error from converting a request or a log entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ConvertError {
    /// A field is missing, or has a value that this version does not know.
    #[error("the request has an unknown or missing {0}; send it to a node with a newer version")]
    Unknown(&'static str),
    /// A transaction is nested deeper than [`TXN_DEPTH_MAX`].
    #[error(
        "the transaction has more than {TXN_DEPTH_MAX} levels; send the nested transactions \
         separately"
    )]
    TooDeep,
}

/// The maximum nesting depth of transactions. Deeper ones are rejected before they are traversed.
pub const TXN_DEPTH_MAX: usize = 16;

// ---- proposals

/// Encodes a proposal for the log.
pub fn proposal_to_pb(proposal: &Proposal) -> pb::Proposal {
    use pb::proposal::Command as Encoded;
    let command = match &proposal.command {
        Command::Put(op) => Encoded::Put(put_to_pb(op)),
        Command::Delete(op) => Encoded::DeleteRange(delete_to_pb(op)),
        Command::Txn(op) => Encoded::Txn(txn_to_pb(op)),
        Command::Compact { revision } => Encoded::Compaction(etcd::CompactionRequest {
            revision: *revision,
            physical: false,
        }),
        Command::SetClusterVersion(op) => Encoded::SetClusterVersion(pb::SetClusterVersion {
            version: Some(version_to_pb(op.version)),
            downgrade: op.downgrade,
        }),
        Command::Grant(op) => Encoded::LeaseGrant(leases::grant_to_pb(*op)),
        Command::Revoke { lease } => Encoded::LeaseRevoke(pb::LeaseRevoke { id: *lease }),
        Command::KeepAlive(op) => Encoded::LeaseKeepAlive(leases::keep_alive_to_pb(op)),
        Command::Tick(op) => Encoded::LeaseTick(leases::tick_to_pb(*op)),
        Command::Auth(op) => Encoded::Auth(auth::change_to_pb(op)),
        Command::Import(op) => Encoded::Put(import::step_to_put(op)),
    };
    let mut encoded = pb::Proposal {
        command: Some(command),
        caller: auth::caller_to_pb(&proposal.caller),
        id: proposal.id.as_ref().map(|id| pb::ProposalId {
            position: id.position,
            nonce: id.nonce,
            cancels: id.cancels,
            note: id.note.clone(),
        }),
        config_guard: proposal.config_guard.map(|revision| revision.0),
        author: proposal.author.as_deref().map(str::to_owned),
        keys: proposal
            .keys
            .as_deref()
            .map(|op| Box::new(keys::op_to_pb(op))),
    };
    if let Some(history) = &proposal.history {
        attach(&mut encoded, &envelope::history_to_pb(history));
    }
    encoded
}

/// Decodes a proposal. Keys and values share the message's buffers.
pub fn proposal_from_pb(mut proposal: pb::Proposal) -> Result<Proposal, ConvertError> {
    use pb::proposal::Command as Encoded;
    let history = detach(&mut proposal)?.map(envelope::history_from_pb);
    let command = match proposal.command.ok_or(ConvertError::Unknown("command"))? {
        Encoded::Put(request) => match import::step_from_put(&request)? {
            Some(op) => Command::Import(op),
            None => Command::Put(put_from_pb(request)),
        },
        Encoded::DeleteRange(request) => Command::Delete(delete_from_pb(request)),
        Encoded::Txn(request) => Command::Txn(txn_from_pb(request)?),
        Encoded::Compaction(request) => Command::Compact {
            revision: request.revision,
        },
        Encoded::SetClusterVersion(request) => Command::SetClusterVersion(SetVersionOp {
            version: version_from_pb(request.version.ok_or(ConvertError::Unknown("version"))?)?,
            downgrade: request.downgrade,
        }),
        Encoded::LeaseGrant(request) => Command::Grant(leases::grant_from_pb(request)),
        Encoded::LeaseRevoke(request) => Command::Revoke { lease: request.id },
        Encoded::LeaseKeepAlive(request) => Command::KeepAlive(leases::keep_alive_from_pb(request)),
        Encoded::LeaseTick(request) => Command::Tick(leases::tick_from_pb(request)),
        Encoded::Auth(change) => Command::Auth(auth::change_from_pb(change)?),
    };
    Ok(Proposal {
        command,
        caller: auth::caller_from_pb(proposal.caller),
        config_guard: proposal.config_guard.map(ConfigRevision),
        history: history.transpose()?.map(Box::new),
        author: proposal.author.map(Into::into),
        keys: proposal
            .keys
            .map(|op| keys::op_from_pb(*op).map(Box::new))
            .transpose()?,
        id: proposal.id.map(|id| ProposalId {
            position: id.position,
            nonce: id.nonce,
            cancels: id.cancels,
            note: id.note,
        }),
    })
}

/// Encodes a version.
pub fn version_to_pb(version: Version) -> pb::Version {
    pb::Version {
        major: version.major.into(),
        minor: version.minor.into(),
    }
}

/// Decodes a version.
pub fn version_from_pb(version: pb::Version) -> Result<Version, ConvertError> {
    let number = |number| u16::try_from(number).map_err(|_| ConvertError::Unknown("version"));
    Ok(Version {
        major: number(version.major)?,
        minor: number(version.minor)?,
    })
}

// ---- operations

/// Encodes a put.
pub fn put_to_pb(op: &PutOp) -> etcd::PutRequest {
    etcd::PutRequest {
        key: op.key.clone(),
        value: op.value.clone(),
        lease: op.lease,
        prev_kv: op.prev_kv,
        ignore_value: op.ignore_value,
        ignore_lease: op.ignore_lease,
    }
}

/// Decodes a put.
pub fn put_from_pb(request: etcd::PutRequest) -> PutOp {
    PutOp {
        key: request.key,
        value: request.value,
        lease: request.lease,
        prev_kv: request.prev_kv,
        ignore_value: request.ignore_value,
        ignore_lease: request.ignore_lease,
    }
}

/// Encodes a delete.
pub fn delete_to_pb(op: &DeleteOp) -> etcd::DeleteRangeRequest {
    let (key, range_end) = op.range.to_etcd();
    etcd::DeleteRangeRequest {
        key,
        range_end,
        prev_kv: op.prev_kv,
    }
}

/// Decodes a delete.
pub fn delete_from_pb(request: etcd::DeleteRangeRequest) -> DeleteOp {
    let range = KeyRange::from_etcd(request.key, request.range_end);
    DeleteOp {
        range,
        prev_kv: request.prev_kv,
    }
}

/// Encodes a range.
pub fn range_to_pb(op: &RangeOp) -> etcd::RangeRequest {
    use etcd::range_request::{SortOrder as Order, SortTarget as Target};
    let (key, range_end) = op.range.to_etcd();
    let (target, order) = op.order.unwrap_or_default();
    let target = match target {
        SortTarget::Key => Target::Key,
        SortTarget::Version => Target::Version,
        SortTarget::Create => Target::Create,
        SortTarget::Mod => Target::Mod,
        SortTarget::Value => Target::Value,
    };
    let order = match order {
        SortOrder::None => Order::None,
        SortOrder::Ascend => Order::Ascend,
        SortOrder::Descend => Order::Descend,
    };
    etcd::RangeRequest {
        key,
        range_end,
        limit: i64::try_from(op.limit).unwrap_or(i64::MAX),
        revision: op.revision,
        sort_order: order.into(),
        sort_target: target.into(),
        serializable: false,
        keys_only: op.keys_only,
        count_only: op.count_only,
        min_mod_revision: op.min_mod_revision,
        max_mod_revision: op.max_mod_revision,
        min_create_revision: op.min_create_revision,
        max_create_revision: op.max_create_revision,
    }
}

/// Decodes a range. The `serializable` flag is not part of the operation.
pub fn range_from_pb(request: etcd::RangeRequest) -> Result<RangeOp, ConvertError> {
    use etcd::range_request::{SortOrder as Order, SortTarget as Target};
    let target = match Target::try_from(request.sort_target)
        .map_err(|_| ConvertError::Unknown("sort target"))?
    {
        Target::Key => SortTarget::Key,
        Target::Version => SortTarget::Version,
        Target::Create => SortTarget::Create,
        Target::Mod => SortTarget::Mod,
        Target::Value => SortTarget::Value,
    };
    let order = match Order::try_from(request.sort_order)
        .map_err(|_| ConvertError::Unknown("sort order"))?
    {
        Order::None => SortOrder::None,
        Order::Ascend => SortOrder::Ascend,
        Order::Descend => SortOrder::Descend,
    };
    let by_key = (target, order) == (SortTarget::Key, SortOrder::None);
    Ok(RangeOp {
        range: KeyRange::from_etcd(request.key, request.range_end),
        limit: usize::try_from(request.limit).unwrap_or(0),
        revision: request.revision,
        order: (!by_key).then_some((target, order)),
        keys_only: request.keys_only,
        count_only: request.count_only,
        min_mod_revision: request.min_mod_revision,
        max_mod_revision: request.max_mod_revision,
        min_create_revision: request.min_create_revision,
        max_create_revision: request.max_create_revision,
    })
}

// ---- transactions

/// Encodes a transaction.
pub fn txn_to_pb(op: &TxnOp) -> etcd::TxnRequest {
    etcd::TxnRequest {
        compare: op.compares.iter().map(compare_to_pb).collect(),
        success: op.success.iter().map(op_to_pb).collect(),
        failure: op.failure.iter().map(op_to_pb).collect(),
    }
}

/// Whether the command is nested at most [`TXN_DEPTH_MAX`] deep. A deeper one could not be decoded.
pub(crate) fn is_within_depth_limit(command: &Command) -> bool {
    fn fits(txn: &TxnOp, depth: usize) -> bool {
        depth > 0
            && txn.success.iter().chain(&txn.failure).all(|op| match op {
                Op::Txn(txn) => fits(txn, depth - 1),
                Op::Range(_) | Op::Put(_) | Op::Delete(_) => true,
            })
    }
    match command {
        Command::Txn(txn) => fits(txn, TXN_DEPTH_MAX),
        _ => true,
    }
}

/// Decodes a transaction. Rejects nesting deeper than [`TXN_DEPTH_MAX`].
pub fn txn_from_pb(request: etcd::TxnRequest) -> Result<TxnOp, ConvertError> {
    txn_at_depth(request, TXN_DEPTH_MAX)
}

fn txn_at_depth(request: etcd::TxnRequest, depth: usize) -> Result<TxnOp, ConvertError> {
    let depth = depth.checked_sub(1).ok_or(ConvertError::TooDeep)?;
    let ops = |ops: Vec<etcd::RequestOp>| -> Result<Vec<Op>, ConvertError> {
        ops.into_iter().map(|op| op_from_pb(op, depth)).collect()
    };
    Ok(TxnOp {
        compares: request
            .compare
            .into_iter()
            .map(compare_from_pb)
            .collect::<Result<_, _>>()?,
        success: ops(request.success)?,
        failure: ops(request.failure)?,
    })
}

fn op_to_pb(op: &Op) -> etcd::RequestOp {
    use etcd::request_op::Request;
    let request = match op {
        Op::Range(op) => Request::RequestRange(range_to_pb(op)),
        Op::Put(op) => Request::RequestPut(put_to_pb(op)),
        Op::Delete(op) => Request::RequestDeleteRange(delete_to_pb(op)),
        Op::Txn(op) => Request::RequestTxn(txn_to_pb(op)),
    };
    etcd::RequestOp {
        request: Some(request),
    }
}

fn op_from_pb(op: etcd::RequestOp, depth: usize) -> Result<Op, ConvertError> {
    use etcd::request_op::Request;
    Ok(
        match op
            .request
            .ok_or(ConvertError::Unknown("operation in a transaction"))?
        {
            Request::RequestRange(request) => Op::Range(range_from_pb(request)?),
            Request::RequestPut(request) => Op::Put(put_from_pb(request)),
            Request::RequestDeleteRange(request) => Op::Delete(delete_from_pb(request)),
            Request::RequestTxn(request) => Op::Txn(Box::new(txn_at_depth(request, depth)?)),
        },
    )
}

fn compare_to_pb(compare: &Compare) -> etcd::Compare {
    use etcd::compare::{CompareResult as Result, CompareTarget as Target, TargetUnion};
    let (key, range_end) = compare.range.to_etcd();
    let result = match compare.result {
        CompareResult::Equal => Result::Equal,
        CompareResult::NotEqual => Result::NotEqual,
        CompareResult::Greater => Result::Greater,
        CompareResult::Less => Result::Less,
    };
    let (target, value) = match &compare.target {
        CompareTarget::Version(n) => (Target::Version, TargetUnion::Version(*n)),
        CompareTarget::Create(n) => (Target::Create, TargetUnion::CreateRevision(*n)),
        CompareTarget::Mod(n) => (Target::Mod, TargetUnion::ModRevision(*n)),
        CompareTarget::Value(v) => (Target::Value, TargetUnion::Value(v.clone())),
        CompareTarget::Lease(n) => (Target::Lease, TargetUnion::Lease(*n)),
    };
    etcd::Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end,
        target_union: Some(value),
    }
}

/// As in etcd, a missing operand compares as 0 or the empty value.
fn compare_from_pb(compare: etcd::Compare) -> Result<Compare, ConvertError> {
    use etcd::compare::{CompareResult as Encoded, CompareTarget as Target, TargetUnion};
    let result =
        match Encoded::try_from(compare.result).map_err(|_| ConvertError::Unknown("comparison"))? {
            Encoded::Equal => CompareResult::Equal,
            Encoded::NotEqual => CompareResult::NotEqual,
            Encoded::Greater => CompareResult::Greater,
            Encoded::Less => CompareResult::Less,
        };
    let value = compare.target_union;
    let target =
        Target::try_from(compare.target).map_err(|_| ConvertError::Unknown("comparison target"))?;
    let target = match (target, value) {
        (Target::Version, Some(TargetUnion::Version(n))) => CompareTarget::Version(n),
        (Target::Version, _) => CompareTarget::Version(0),
        (Target::Create, Some(TargetUnion::CreateRevision(n))) => CompareTarget::Create(n),
        (Target::Create, _) => CompareTarget::Create(0),
        (Target::Mod, Some(TargetUnion::ModRevision(n))) => CompareTarget::Mod(n),
        (Target::Mod, _) => CompareTarget::Mod(0),
        (Target::Value, Some(TargetUnion::Value(v))) => CompareTarget::Value(v),
        (Target::Value, _) => CompareTarget::Value(Bytes::new()),
        (Target::Lease, Some(TargetUnion::Lease(n))) => CompareTarget::Lease(n),
        (Target::Lease, _) => CompareTarget::Lease(0),
    };
    let range = KeyRange::from_etcd(compare.key, compare.range_end);
    Ok(Compare {
        range,
        result,
        target,
    })
}

// ---- key-values

/// Encodes a key-value for etcd clients.
pub fn kv_to_pb(kv: &SharedKeyValue) -> mvccpb::KeyValue {
    plain_kv_to_pb(kv.unpack())
}

fn plain_kv_to_pb(kv: KeyValue) -> mvccpb::KeyValue {
    mvccpb::KeyValue {
        key: kv.key,
        create_revision: kv.create_revision,
        mod_revision: kv.mod_revision,
        version: kv.version,
        value: kv.value,
        lease: kv.lease,
    }
}

/// Decodes a key-value from a snapshot or the backend, which also store its sub-revision.
pub(crate) fn stored_kv_from_pb(stored: pb::Row) -> Result<SharedKeyValue, ConvertError> {
    let kv = stored.kv.ok_or(ConvertError::Unknown("key-value"))?;
    let (sub, kv) = (stored.sub, import::kv_from_pb(kv));
    Ok(KeyValue { sub, ..kv }.detach())
}

/// The inverse of [`stored_kv_from_pb`].
pub(crate) fn stored_kv_to_pb(kv: &SharedKeyValue) -> pb::Row {
    pb::Row {
        kv: Some(kv_to_pb(kv)),
        sub: kv.sub,
    }
}

#[cfg(test)]
mod tests;
