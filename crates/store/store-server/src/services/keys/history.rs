//! The reads of `keyspb.Keys` that use the history.

use prost::Message;
use store_api::keyspb::plan_restore_request::Target;
use store_api::{errors, keyspb as pb};
use store_mvcc::{
    Caller, Content, Image, KeyPolicy, KeyRange, RestoreError, RestoreTarget, Restored,
};
use store_raft::convert::content_to_pb;
use tonic::Status;

use super::commit::{check_key, check_limits};
use crate::request::response::{auth_error, command_error};

const PAGE_CHANGES_MAX: usize = 1_000;
const PAGE_BYTES: usize = 2 << 20;
/// A plan shows this much of the values that it would replace.
const PREVIEW_BYTES_MAX: usize = 8 << 20;

/// Returns a page, and the message of each of its changes.
pub(super) fn list(
    image: &Image,
    caller: &Caller,
    request: &pb::HistoryRequest,
) -> Result<(pb::HistoryResponse, Vec<String>), Status> {
    let selection = request.selection.clone().unwrap_or_default();
    let range = readable_range(image, caller, &selection)?;
    let limit = match request.limit as usize {
        0 => PAGE_CHANGES_MAX,
        limit => limit.min(PAGE_CHANGES_MAX),
    };
    let last_revision = match request.last_revision {
        0 => i64::MAX,
        revision => revision,
    };
    let mut found = image
        .key_changes(&range, last_revision, &request.last_key, limit + 1)
        .into_iter();
    let (mut changes, mut messages, mut bytes) = (Vec::new(), Vec::new(), 0);
    while changes.len() < limit
        && bytes < PAGE_BYTES
        && let Some(change) = found.next()
    {
        let message = change.message.as_deref().unwrap_or_default().to_owned();
        let change = pb::Change {
            key: change.key,
            revision: change.at.revision,
            time_ms: change.at.time_ms,
            author: change.author.as_deref().unwrap_or_default().to_owned(),
            before: Some(content_to_pb(&change.before)),
            after: Some(content_to_pb(&change.after)),
        };
        bytes += change.encoded_len() + message.len();
        messages.push(message);
        changes.push(change);
    }
    let page = pb::HistoryResponse {
        revision: image.revision(),
        changes,
        more: found.next().is_some(),
        oldest_revision: image.oldest_known(&range),
        oldest_time_ms: image.key_history().start(&range).map_or(0, |it| it.time_ms),
        policy: KeyPolicy::for_history(image.key_policies(), &selection.key)
            .map(KeyPolicy::name)
            .unwrap_or_default(),
    };
    Ok((page, messages))
}

pub(super) fn list_annotated(
    image: &Image,
    caller: &Caller,
    request: &pb::HistoryRequest,
) -> Result<pb::AnnotatedHistory, Status> {
    let (history, messages) = list(image, caller, request)?;
    let selection = request.selection.clone().unwrap_or_default();
    let range = readable_range(image, caller, &selection)?;
    Ok(pb::AnnotatedHistory {
        history: Some(history),
        messages,
        restorable_revision: image.oldest_restorable(&range),
    })
}

pub(super) fn plan_restore(
    image: &Image,
    caller: &Caller,
    request: &pb::PlanRestoreRequest,
) -> Result<pb::PlanRestoreResponse, Status> {
    let selection = request.selection.clone().unwrap_or_default();
    let range = readable_range(image, caller, &selection)?;
    let restored = image.plan_restore(&range, target(request)?);
    let restored = restored.map_err(|error| unknown_state(&error))?;
    plan_writes(image, selection, restored)
}

pub(super) fn plan_partial_restore(
    image: &Image,
    caller: &Caller,
    request: &pb::PlanRestoreRequest,
) -> Result<pb::PartialRestore, Status> {
    let selection = request.selection.clone().unwrap_or_default();
    let range = readable_range(image, caller, &selection)?;
    let restored = image.plan_partial_restore(&range, target(request)?);
    let restored = restored.map_err(|error| unknown_state(&error))?;
    let mut bytes = 0;
    let missing = (restored.lacking.iter().take(PAGE_CHANGES_MAX)).take_while(|key| {
        bytes += key.len();
        bytes <= PAGE_BYTES
    });
    Ok(pb::PartialRestore {
        missing: missing.cloned().collect(),
        missing_count: restored.lacking.len() as u64,
        forgotten_revision: restored.forgotten_revision.unwrap_or(0),
        restorable_revision: image.oldest_restorable(&range),
        plan: Some(plan_writes(image, selection, restored)?),
    })
}

fn target(request: &pb::PlanRestoreRequest) -> Result<RestoreTarget, Status> {
    match request.target {
        Some(Target::Revision(revision)) => Ok(RestoreTarget::Revision(revision)),
        Some(Target::TimeMs(time_ms)) => Ok(RestoreTarget::Time(time_ms)),
        None => Err(Status::invalid_argument("skein: give a revision or a time")),
    }
}

fn unknown_state(error: &RestoreError) -> Status {
    Status::failed_precondition(format!("skein: {error}"))
}

fn plan_writes(
    image: &Image,
    selection: pb::Selection,
    restored: Restored,
) -> Result<pb::PlanRestoreResponse, Status> {
    let mut plan = pb::PlanRestoreResponse {
        target_revision: restored.revision,
        ..Default::default()
    };
    let (mut writes, mut bytes) = (Vec::new(), 0);
    for (key, value) in restored.values {
        let kv = image.get(&key);
        bytes += kv.map_or(0, |kv| kv.value().len());
        plan.current.push(match Content::of(kv) {
            Content::Leased => {
                plan.leased.push(key);
                continue;
            }
            Content::Value(_) if bytes > PREVIEW_BYTES_MAX => pb::Content {
                state: pb::content::State::Omitted.into(),
                ..Default::default()
            },
            content => content_to_pb(&content),
        });
        writes.push(pb::Write {
            key,
            value,
            mod_revision: kv.map_or(0, |kv| kv.mod_revision),
        });
    }
    check_limits(&writes)?;
    // A skipped key is usually a busy one, and its next write must not fail the commit.
    let unchanged = (selection.prefix && restored.lacking.is_empty()).then(|| pb::Unchanged {
        count: (image.unleased(&KeyRange::prefix(selection.key.clone()))).count() as u64,
        prefix: selection.key,
        revision: image.revision(),
    });
    plan.commit = Some(pb::CommitRequest {
        writes,
        unchanged,
        force: false,
    });
    Ok(plan)
}

pub(super) fn plan_erasure(
    image: &Image,
    caller: &Caller,
    request: &pb::EraseRequest,
) -> Result<pb::EraseResponse, Status> {
    image.auth().check_root(caller).map_err(auth_error)?;
    check_key(&request.key)?;
    let erasure = image.plan_erasure(
        &request.key,
        (request.revision != 0).then_some(request.revision),
    );
    Ok(pb::EraseResponse {
        revisions: erasure.revisions.into_iter().rev().collect(),
        compact_revision: erasure.compact_revision,
    })
}

fn readable_range(
    image: &Image,
    caller: &Caller,
    selection: &pb::Selection,
) -> Result<KeyRange, Status> {
    let range = match (selection.prefix, selection.key.clone()) {
        (true, prefix) => KeyRange::prefix(prefix),
        (false, key) if key.is_empty() => return Err(errors::empty_key()),
        (false, key) => KeyRange::key(key),
    };
    image
        .auth()
        .check_read(caller, &range)
        .map_err(auth_error)?;
    image
        .check_readable(&range)
        .map_err(|error| command_error(&error))?;
    check_key(&selection.key)?;
    Ok(range)
}
