//! Converts the state machine's results and errors to etcd's responses and statuses.
//!
//! Response headers are left to the services, except for the revisions that etcd puts into the
//! nested responses of a transaction.

use model::ConfigRevision;
use model::reason::Reason;
use store_api::etcdserverpb as pb;
use store_api::verdict::{Proposed, with_reason};
use store_api::{errors, write_id};
use store_mvcc::{
    AuthError, CommandError, DeleteResult, GrantResult, ImportError, Outcome, PutResult,
    RangeResult, Response, TxnResult,
};
use store_raft::convert;
use tonic::Status;

use crate::request::offload;

/// The outcome of a command that was committed and succeeded.
#[derive(Debug, Clone, PartialEq)]
pub struct WriteOutcome {
    /// The store's revision after the command.
    pub revision: i64,
    /// The config revision after the command.
    pub config_revision: ConfigRevision,
    /// The response, without a header.
    pub response: CommandResponse,
}

impl WriteOutcome {
    pub(crate) fn new(outcome: Outcome) -> Result<Self, Status> {
        let Outcome {
            revision,
            config_revision,
            result,
        } = outcome;
        let response = result.map_err(|error| command_error(&error))?;
        let response = CommandResponse::new(response, revision)
            .ok_or_else(|| Status::internal("skein: the outcome does not match the command"))?;
        Ok(Self {
            revision,
            config_revision,
            response,
        })
    }
}

/// The response to a command.
#[derive(Debug, Clone, PartialEq)]
pub enum CommandResponse {
    /// A put.
    Put(pb::PutResponse),
    /// A delete.
    Delete(pb::DeleteRangeResponse),
    /// A transaction.
    Txn(pb::TxnResponse),
    /// A compaction.
    Compact(pb::CompactionResponse),
    /// A change of the cluster version.
    SetClusterVersion,
    /// A lease grant.
    Grant(pb::LeaseGrantResponse),
    /// A lease revocation.
    Revoke(pb::LeaseRevokeResponse),
    /// A keep-alive: the new TTL of each lease in seconds, or 0 if the lease does not exist.
    KeepAlive(Vec<i64>),
    /// A change of users or roles.
    Auth,
}

impl CommandResponse {
    /// Converts the state machine's response at `revision`. Returns `None` for a range or a lease
    /// tick, which clients cannot propose.
    pub(crate) fn new(response: Response, revision: i64) -> Option<Self> {
        Some(match response {
            Response::Put(result) => Self::Put(put(result)),
            Response::Delete(result) => Self::Delete(delete(result)),
            Response::Txn(result) => Self::Txn(txn(result, revision)),
            Response::Compact => Self::Compact(pb::CompactionResponse::default()),
            Response::SetClusterVersion => Self::SetClusterVersion,
            Response::Grant(GrantResult { id, ttl }) => Self::Grant(pb::LeaseGrantResponse {
                id,
                ttl,
                ..Default::default()
            }),
            Response::Revoke => Self::Revoke(pb::LeaseRevokeResponse::default()),
            Response::KeepAlive(result) => Self::KeepAlive(result.ttls),
            Response::Auth => Self::Auth,
            // Between nodes, a step of an import has the form of a put.
            Response::Import => Self::Put(pb::PutResponse::default()),
            Response::Range(_) | Response::Tick(_) => return None,
        })
    }
}

pub(crate) fn range(result: RangeResult) -> pb::RangeResponse {
    pb::RangeResponse {
        header: None,
        kvs: offload::key_values(result.kvs),
        more: result.more,
        count: count(result.count),
    }
}

fn put(result: PutResult) -> pb::PutResponse {
    pb::PutResponse {
        header: None,
        prev_kv: result.prev.map(|kv| convert::kv_to_pb(&kv)),
    }
}

fn delete(result: DeleteResult) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: None,
        deleted: count(result.deleted),
        prev_kvs: offload::key_values(result.prev),
    }
}

/// The response to a transaction that left the store at `revision`.
pub(crate) fn txn(result: TxnResult, revision: i64) -> pb::TxnResponse {
    let before = revision - i64::from(has_changes(&result));
    txn_response(
        result,
        &mut TxnRevision {
            before,
            current: before,
        },
    )
}

/// The revision in the nested responses of a transaction. As in etcd, it is the previous revision
/// until the first change, and the transaction's own revision from then on.
struct TxnRevision {
    before: i64,
    current: i64,
}

impl TxnRevision {
    fn header(&mut self, changes: bool) -> Option<pb::ResponseHeader> {
        if changes {
            self.current = self.before + 1;
        }
        Some(pb::ResponseHeader {
            revision: self.current,
            ..Default::default()
        })
    }
}

fn has_changes(result: &TxnResult) -> bool {
    result.responses.iter().any(|response| match response {
        Response::Put(_) => true,
        Response::Delete(result) => result.deleted > 0,
        Response::Txn(result) => has_changes(result),
        _ => false,
    })
}

fn txn_response(result: TxnResult, revision: &mut TxnRevision) -> pb::TxnResponse {
    use pb::response_op::Response as Part;
    let op_response = |response| {
        let part = match response {
            Response::Range(result) => Part::ResponseRange(pb::RangeResponse {
                header: revision.header(false),
                ..range(result)
            }),
            Response::Put(result) => Part::ResponsePut(pb::PutResponse {
                header: revision.header(true),
                ..put(result)
            }),
            Response::Delete(result) => Part::ResponseDeleteRange(pb::DeleteRangeResponse {
                header: revision.header(result.deleted > 0),
                ..delete(result)
            }),
            // A nested transaction has an empty header; only its operations carry a revision.
            Response::Txn(result) => Part::ResponseTxn(pb::TxnResponse {
                header: Some(pb::ResponseHeader::default()),
                ..txn_response(result, revision)
            }),
            // The other variants cannot occur in a transaction.
            _ => return None,
        };
        Some(pb::ResponseOp {
            response: Some(part),
        })
    };
    pb::TxnResponse {
        header: None,
        succeeded: result.succeeded,
        responses: result
            .responses
            .into_iter()
            .filter_map(op_response)
            .collect(),
    }
}

fn count(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// The error for a response of the wrong type, which only a leader of an incompatible version
/// sends.
pub(crate) fn unexpected_response() -> Status {
    Status::internal(
        "skein: the leader's response does not match the command; check the nodes' versions",
    )
}

/// etcd's error for a command that failed.
pub(crate) fn command_error(error: &CommandError) -> Status {
    match error {
        CommandError::EmptyKey => errors::empty_key(),
        CommandError::KeyNotFound => errors::key_not_found(),
        CommandError::ValueProvided => errors::value_provided(),
        CommandError::LeaseProvided => errors::lease_provided(),
        CommandError::LeaseNotFound => errors::lease_not_found(),
        CommandError::LeaseExists => errors::lease_exists(),
        CommandError::LeaseTtlTooLarge => errors::lease_ttl_too_large(),
        CommandError::ConfigLease | CommandError::TooMuchRead => {
            Status::invalid_argument(format!("skein: {error}"))
        }
        CommandError::Auth(error) => auth_error(*error),
        CommandError::Compacted(_) => errors::compacted(),
        CommandError::FutureRevision { .. } => errors::future_revision(),
        CommandError::DuplicateKey => errors::duplicate_key(),
        CommandError::TooManyOps { .. } => errors::too_many_ops(),
        CommandError::ExpiredId => write_id::expired(),
        CommandError::RepeatedId => with_reason(
            Reason::IdRepeated,
            Status::aborted(format!("skein: {error}")),
        ),
        CommandError::ConfigGuardMismatch { .. }
        | CommandError::VersionConflict { .. }
        | CommandError::Import(ImportError::SessionEnded) => {
            Status::aborted(format!("skein: {error}"))
        }
        CommandError::Importing => {
            let status = Status::unavailable(format!("skein: {error}"));
            Proposed::No.mark(with_reason(Reason::Importing, status))
        }
        CommandError::Import(_) | CommandError::KeyChanged(_) => {
            Status::failed_precondition(format!("skein: {error}"))
        }
    }
}

/// etcd's error for a denied call or an invalid change of users or roles.
pub fn auth_error(error: AuthError) -> Status {
    match error {
        AuthError::RootUserMissing => errors::root_user_not_exist(),
        AuthError::RootRoleMissing => errors::root_role_not_exist(),
        AuthError::UserEmpty => errors::user_empty(),
        AuthError::UserExists => errors::user_already_exists(),
        AuthError::UserNotFound => errors::user_not_found(),
        AuthError::RoleEmpty => errors::role_empty(),
        AuthError::RoleExists => errors::role_already_exists(),
        AuthError::RoleNotFound => errors::role_not_found(),
        AuthError::RoleNotGranted => errors::role_not_granted(),
        AuthError::PermissionNotGranted => errors::permission_not_granted(),
        AuthError::InvalidManagement => errors::invalid_auth_management(),
        AuthError::Denied => errors::permission_denied(),
        AuthError::InvalidToken => errors::invalid_auth_token(),
    }
}
