//! What the audit log reads from the messages of a call.
//!
//! A method is recorded unless its policy calls it routine, and a field only if it is named here. So
//! a new method appears by default, and a new secret does not.

mod control;
mod store;

use std::any::Any;

use bytes::Bytes;
use control_api::{change, v1};
use prost::Message;
use serde_json::Value;
use store_api::{etcdserverpb as pb, keyspb};

pub(super) use self::control::{is_repetition, refusal_in};

/// Whether `request` only reads, although its method can write.
pub(super) fn is_read(action: &str, request: &Bytes) -> bool {
    only_reads(action, request.clone()) == Some(true)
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
