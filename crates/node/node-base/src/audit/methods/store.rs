//! The targets of etcd's methods.

use std::any::Any;

use bytes::Bytes;
use model::NodeId;
use serde_json::{Value, json};
use store_api::etcdserverpb::request_op::Request;
use store_api::etcdserverpb::response_op::Response;
use store_api::importpb::step::Action;
use store_api::{etcdserverpb as pb, importpb, keyspb, v3electionpb as election, v3lockpb as lock};
use store_mvcc::KeyRange;

use super::read;
use crate::audit::entry::{list, text};

pub(super) fn keys(method: &str, request: Bytes, response: Option<&dyn Any>) -> Option<Value> {
    match method {
        "Range" | "RangeStream" => read(request, |it: pb::RangeRequest| {
            range(&it.key, &it.range_end)
        }),
        "Put" => read(request, |it: pb::PutRequest| put(&it)),
        "DeleteRange" => read(request, |it: pb::DeleteRangeRequest| {
            range(&it.key, &it.range_end)
        }),
        "Txn" => read(request, |it: pb::TxnRequest| {
            transaction(&it, response.and_then(|it| it.downcast_ref()))
        }),
        "Compact" => read(
            request,
            |it: pb::CompactionRequest| json!({ "revision": it.revision }),
        ),
        "LeaseGrant" => read(
            request,
            |it: pb::LeaseGrantRequest| json!({ "ttl": it.ttl }),
        ),
        "LeaseRevoke" => read(
            request,
            |it: pb::LeaseRevokeRequest| json!({ "lease": lease(it.id) }),
        ),
        "LeaseTimeToLive" => read(
            request,
            |it: pb::LeaseTimeToLiveRequest| json!({ "lease": lease(it.id) }),
        ),
        "Lock" => read(
            request,
            |it: lock::LockRequest| json!({ "name": text(it.name), "lease": lease(it.lease) }),
        ),
        "Unlock" => read(
            request,
            |it: lock::UnlockRequest| json!({ "key": text(it.key) }),
        ),
        "Campaign" => read(
            request,
            |it: election::CampaignRequest| json!({ "name": text(it.name), "lease": lease(it.lease) }),
        ),
        "Proclaim" => read(
            request,
            |it: election::ProclaimRequest| json!({ "key": it.leader.map(|leader| text(leader.key)) }),
        ),
        "Resign" => read(
            request,
            |it: election::ResignRequest| json!({ "key": it.leader.map(|leader| text(leader.key)) }),
        ),
        "Leader" | "Observe" => read(
            request,
            |it: election::LeaderRequest| json!({ "name": text(it.name) }),
        ),
        _ => None,
    }
}

/// The text of a search is left out, because it may be a leaked value.
pub(super) fn key_history(method: &str, request: Bytes) -> Option<Value> {
    let selected = |selection: Option<keyspb::Selection>| {
        let selection = selection.unwrap_or_default();
        match selection.prefix {
            true => json!({ "prefix": text(selection.key) }),
            false => json!({ "key": text(selection.key) }),
        }
    };
    match method {
        "History" => read(request, |it: keyspb::HistoryRequest| selected(it.selection)),
        "PlanRestore" => read(request, |it: keyspb::PlanRestoreRequest| {
            selected(it.selection)
        }),
        "Search" => read(
            request,
            |it: keyspb::SearchRequest| json!({ "prefix": text(it.prefix) }),
        ),
        "Commit" => read(request, commit),
        "Erase" => read(
            request,
            |it: keyspb::EraseRequest| json!({ "key": text(it.key), "revision": it.revision }),
        ),
        _ => None,
    }
}

pub(super) fn annotated_commit(request: Bytes) -> Option<Value> {
    read(request, |it: keyspb::AnnotatedCommit| {
        commit(it.commit.unwrap_or_default())
    })
}

fn commit(request: keyspb::CommitRequest) -> Value {
    let operation = |write: keyspb::Write| match write.value {
        Some(_) => json!({ "put": range(&write.key, &[]) }),
        None => json!({ "delete": range(&write.key, &[]) }),
    };
    json!({ "operations": list(request.writes, operation) })
}

pub(super) fn accounts(method: &str, request: Bytes) -> Option<Value> {
    let user = |name: String| json!({ "user": text(name) });
    let role = |name: String| json!({ "role": text(name) });
    match method {
        "Authenticate" => read(request, |it: pb::AuthenticateRequest| user(it.name)),
        "UserAdd" => read(request, |it: pb::AuthUserAddRequest| user(it.name)),
        "UserGet" => read(request, |it: pb::AuthUserGetRequest| user(it.name)),
        "UserDelete" => read(request, |it: pb::AuthUserDeleteRequest| user(it.name)),
        "UserChangePassword" => read(request, |it: pb::AuthUserChangePasswordRequest| {
            user(it.name)
        }),
        "UserGrantRole" => read(
            request,
            |it: pb::AuthUserGrantRoleRequest| json!({ "user": text(it.user), "role": text(it.role) }),
        ),
        "UserRevokeRole" => read(
            request,
            |it: pb::AuthUserRevokeRoleRequest| json!({ "user": text(it.name), "role": text(it.role) }),
        ),
        "RoleAdd" => read(request, |it: pb::AuthRoleAddRequest| role(it.name)),
        "RoleGet" => read(request, |it: pb::AuthRoleGetRequest| role(it.role)),
        "RoleDelete" => read(request, |it: pb::AuthRoleDeleteRequest| role(it.role)),
        "RoleGrantPermission" => read(request, |it: pb::AuthRoleGrantPermissionRequest| {
            let permission = it.perm.unwrap_or_default();
            let mut target = range(&permission.key, &permission.range_end);
            target["role"] = text(it.name).into();
            target["access"] = permission.perm_type().as_str_name().into();
            target
        }),
        "RoleRevokePermission" => read(
            request,
            |it: pb::AuthRoleRevokePermissionRequest| json!({ "key": text(it.key), "range_end": text(it.range_end), "role": text(it.role) }),
        ),
        _ => None,
    }
}

pub(super) fn maintenance(method: &str, request: Bytes) -> Option<Value> {
    let urls = |urls: Vec<String>| list(urls, |url| text(url).into());
    match method {
        "MemberAdd" => read(
            request,
            |it: pb::MemberAddRequest| json!({ "peer_urls": urls(it.peer_ur_ls) }),
        ),
        "MemberUpdate" => read(
            request,
            |it: pb::MemberUpdateRequest| json!({ "member": NodeId(it.id).to_string(), "peer_urls": urls(it.peer_ur_ls) }),
        ),
        "MemberRemove" => read(request, |it: pb::MemberRemoveRequest| member(it.id)),
        "MemberPromote" => read(request, |it: pb::MemberPromoteRequest| member(it.id)),
        "MoveLeader" => read(request, |it: pb::MoveLeaderRequest| member(it.target_id)),
        "Alarm" => read(
            request,
            |it: pb::AlarmRequest| json!({ "step": it.action().as_str_name(), "alarm": it.alarm().as_str_name() }),
        ),
        "Downgrade" => read(
            request,
            |it: pb::DowngradeRequest| json!({ "step": it.action().as_str_name(), "version": text(&it.version) }),
        ),
        "Write" => read(
            request,
            |it: importpb::Step| json!({ "step": it.action.as_ref().map(import_step) }),
        ),
        _ => None,
    }
}

/// What only the response contains, or the range of a denied watcher.
pub(super) fn of_response(response: &dyn Any) -> Option<Value> {
    if let Some(it) = response.downcast_ref::<pb::DeleteRangeResponse>() {
        Some(json!({ "deleted": it.deleted }))
    } else if let Some(it) = response.downcast_ref::<keyspb::CommitResponse>() {
        Some(json!({ "revision": it.revision }))
    } else if let Some(it) = response.downcast_ref::<keyspb::AnnotatedCommitResponse>() {
        Some(json!({ "revision": it.revision }))
    } else if let Some(it) = response.downcast_ref::<pb::LeaseGrantResponse>() {
        Some(json!({ "lease": lease(it.id) }))
    } else if let Some(it) = response.downcast_ref::<lock::LockResponse>() {
        Some(json!({ "key": text(&it.key) }))
    } else if let Some(it) = response.downcast_ref::<pb::MemberAddResponse>() {
        Some(member(it.member.as_ref()?.id))
    } else {
        let (key, range_end) = response.downcast_ref::<KeyRange>()?.to_etcd();
        Some(range(&key, &range_end))
    }
}

pub(super) fn has_writes(txn: &pb::TxnRequest) -> bool {
    operations(txn, None).into_iter().any(is_write)
}

fn is_write(operation: &Request) -> bool {
    !matches!(operation, Request::RequestRange(_))
}

fn transaction(txn: &pb::TxnRequest, response: Option<&pb::TxnResponse>) -> Value {
    let mut operations = operations(txn, response);
    // A read matters only as the possible cause of a denial.
    operations.retain(|it| response.is_none() || is_write(it));
    let operations = list(operations, |operation| match operation {
        Request::RequestPut(it) => json!({ "put": put(it) }),
        Request::RequestDeleteRange(it) => json!({ "delete": range(&it.key, &it.range_end) }),
        Request::RequestRange(it) => json!({ "get": range(&it.key, &it.range_end) }),
        Request::RequestTxn(_) => unreachable!("nested transactions are flattened"),
    });
    json!({ "succeeded": response.map(|it| it.succeeded), "operations": operations })
}

/// The operations that ran, or without a response, all that might have. The protobuf decoder
/// limits the depth.
fn operations<'a>(txn: &'a pb::TxnRequest, response: Option<&pb::TxnResponse>) -> Vec<&'a Request> {
    let branches = [(true, &txn.success), (false, &txn.failure)].into_iter();
    let taken = branches.filter(|(branch, _)| response.is_none_or(|it| it.succeeded == *branch));
    let mut found = Vec::new();
    for (index, operation) in taken.flat_map(|(_, branch)| branch).enumerate() {
        let result = response.and_then(|it| match &it.responses.get(index)?.response {
            Some(Response::ResponseTxn(nested)) => Some(nested),
            _ => None,
        });
        match &operation.request {
            Some(Request::RequestTxn(nested)) => found.extend(operations(nested, result)),
            other => found.extend(other.as_ref()),
        }
    }
    found
}

fn put(put: &pb::PutRequest) -> Value {
    match lease(put.lease) {
        Some(lease) => json!({ "key": text(&put.key), "lease": lease }),
        None => json!({ "key": text(&put.key) }),
    }
}

fn range(key: &[u8], range_end: &[u8]) -> Value {
    match range_end {
        [] => json!({ "key": text(key) }),
        _ => json!({ "key": text(key), "range_end": text(range_end) }),
    }
}

/// In hexadecimal, as etcdctl prints it.
fn lease(id: i64) -> Option<String> {
    (id != 0).then(|| format!("{id:016x}"))
}

fn member(id: u64) -> Value {
    json!({ "member": NodeId(id).to_string() })
}

fn import_step(action: &Action) -> &'static str {
    match action {
        Action::Begin(_) => "BEGIN",
        Action::Resume(_) => "RESUME",
        Action::Keys(_) => "KEYS",
        Action::Changes(_) => "CHANGES",
        Action::Leases(_) => "LEASES",
        Action::Accounts(_) => "ACCOUNTS",
        Action::Finish(_) => "FINISH",
        Action::Abort(_) => "ABORT",
    }
}
