//! Which calls are recorded, and which of their fields.
//!
//! A method is recorded unless it is listed as routine, and a field only if it is named here. So a
//! new method appears by default, and a new secret does not.

mod control;
mod store;

use std::any::Any;

use bytes::Bytes;
use control_api::{change, v1};
use prost::Message;
use serde_json::Value;
use store_api::{etcdserverpb as pb, keyspb};

pub(super) use self::control::{is_repetition, refusal_in};

/// Reads, and what nodes and lease holders repeat on a timer.
const ROUTINE: &[(&str, &[&str])] = &[
    ("KV", &["Range", "RangeStream"]),
    ("Keys", &["History", "PlanRestore", "Search", "Usage"]),
    ("Previews", &["Check", "Describe"]),
    ("KeyChanges", &["History", "PlanRestore"]),
    ("Watch", &["Watch"]),
    (
        "Lease",
        &["LeaseKeepAlive", "LeaseTimeToLive", "LeaseLeases"],
    ),
    ("Health", &["Check", "Watch"]),
    ("Cluster", &["MemberList"]),
    ("Maintenance", &["Status", "Hash", "HashKV"]),
    (
        "Auth",
        &["AuthStatus", "UserGet", "UserList", "RoleGet", "RoleList"],
    ),
    ("Election", &["Leader", "Observe"]),
    ("Import", &["Status", "ReadKeys", "ReadLeases"]),
    ("Mesh", &["Status", "Peers", "Explain", "Graph"]),
    ("Views", &["Query"]),
    ("Changes", &["History", "Show", "Diff"]),
    (
        "Namespaces",
        &["History", "Show", "Diff", "Active", "Contend"],
    ),
    ("Rollouts", &["Status"]),
    ("Certificates", &["List", "InternalRoot"]),
    ("Enrollment", &["Check", "Renew"]),
    (
        "Identity",
        &["Watch", "ListTokens", "ListIdentities", "CaStatus"],
    ),
    ("Recovery", &["GetKey"]),
    ("Feed", &["Subscribe"]),
    ("Relay", &["Exchange"]),
    ("Reporting", &["Attach"]),
    ("Issuance", &["Issue"]),
    ("Instances", &["Register"]),
    ("Restarts", &["Coordinate"]),
    ("OidcSessions", &["Execute"]),
];

/// Whether a call is recorded only if it is denied.
pub(super) fn is_routine(action: &str, request: Option<&Bytes>) -> bool {
    let (service, name) = action.split_once('/').unwrap_or_default();
    ROUTINE
        .iter()
        .any(|(listed, names)| *listed == service && names.contains(&name))
        || request.is_some_and(|it| only_reads(action, it.clone()) == Some(true))
}

/// Decides for the methods that can both read and write.
fn only_reads(action: &str, request: Bytes) -> Option<bool> {
    match action {
        "KV/Txn" => read(request, |it: pb::TxnRequest| !store::has_writes(&it)),
        "Maintenance/Alarm" => read(request, |it: pb::AlarmRequest| {
            it.action() == pb::alarm_request::AlarmAction::Get
        }),
        "Keys/Erase" => read(request, |it: keyspb::EraseRequest| it.dry_run),
        "Config/Apply" => read(request, |it: v1::ApplyRequest| it.dry_run),
        _ => Some(change_options(action, request)?.dry_run),
    }
}

fn change_options(action: &str, request: Bytes) -> Option<change::ChangeOptions> {
    match action {
        "Changes/Apply" => read(request, |it: change::ApplyRequest| it.options)?,
        "Proposals/Submit" => read(request, |it: change::SubmitRequest| it.change?.options)?,
        "Changes/Rollback" => read(request, |it: change::RollbackRequest| it.options)?,
        "Namespaces/Rollback" => read(request, |it: change::NamespaceRollbackRequest| {
            it.request?.options
        })?,
        _ => None,
    }
}

/// Whether the method has a single request, which names its target.
pub(super) fn is_in_request(action: &str) -> bool {
    // Every message can be decoded from no bytes. `Open` is a stream, and reports its own target.
    action != "Forwarding/Open" && of_request(action, Bytes::new(), None).is_some()
}

/// What a call concerns, as an object without empty fields. Those of the response take precedence.
pub(super) fn describe(action: &str, request: Option<Bytes>, response: Option<&dyn Any>) -> Value {
    let parts = [
        request.and_then(|request| of_request(action, request, response)),
        response.and_then(|it| store::of_response(it).or_else(|| control::of_response(it))),
    ];
    let objects = parts.into_iter().filter_map(|part| match part {
        Some(Value::Object(fields)) => Some(fields),
        _ => None,
    });
    let fields = objects
        .flatten()
        .filter(|(_, value)| !value.is_null() && value != "");
    Value::Object(fields.collect())
}

fn of_request(action: &str, request: Bytes, response: Option<&dyn Any>) -> Option<Value> {
    match action.split_once('/')? {
        ("KV" | "Lease" | "Lock" | "Election", name) => store::keys(name, request, response),
        ("Keys", name @ ("History" | "PlanRestore" | "Search" | "Commit" | "Erase")) => {
            store::key_history(name, request)
        }
        ("Previews", "Check") => store::key_history("Commit", request),
        ("KeyChanges", "Commit") => store::annotated_commit(request),
        ("KeyChanges", name) => store::key_history(name, request),
        ("Auth", name) => store::accounts(name, request),
        ("Cluster" | "Maintenance" | "Import", name) => store::maintenance(name, request),
        ("Enrollment" | "Identity" | "Fleet" | "Adoption", _) => {
            control::identities(action, request)
        }
        _ => control::config(action, request, response.is_some()),
    }
}

fn read<M: Message + Default, T>(request: Bytes, select: impl FnOnce(M) -> T) -> Option<T> {
    M::decode(request).ok().map(select)
}
