//! Writes the applied state to the backend, and rebuilds the state from it.
//!
//! The backend is off the commit path: it never delays a commit, is never ahead of the durable log,
//! and is never the only copy. It rests during an import, which a restart reads from the snapshot
//! and the log, and is rebuilt after the cut-over.

pub(crate) mod auth;
pub(crate) mod leases;
mod policy;
pub(crate) mod task;

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use store_api::skeinpb as pb;
use store_disk::{Backend, BackendBatch, BackendContents};
use store_mvcc::{ImageBuilder, KeyHistory, KeyValueId, SharedKeyValue};

use crate::backend::auth as auth_row;
use crate::backend::leases::{LeasePages, PageReader};
use crate::convert::keys::{head_part, load_part, version_part};
use crate::receipts::Receipts;
use crate::snapshot::{image_meta_from_pb, image_meta_to_pb};
use crate::state_machine::State;
use crate::{convert, wire};

/// The first byte of the keys of the key history. Its head has the number 0.
const KEY_HISTORY_PREFIX: u8 = 0xfc;
/// The first byte of the keys of the receipts.
const RECEIPT_PREFIX: u8 = 0xfd;

/// The state that the backend holds.
#[derive(Clone)]
pub(crate) struct BackendState {
    pub(crate) state: State,
    pages: LeasePages,
}

/// Writes the changes since `from`, or all of `to` to an empty backend. Blocks.
fn write(backend: &mut Backend, from: Option<BackendState>, to: State) -> io::Result<BackendState> {
    let applied = applied_bytes(&to);
    let pages = match from {
        Some(BackendState { state, mut pages }) => {
            let delta = to.image.delta_since(&state.image);
            let leases = pages.update(&state.image, &to.image);
            let auth = auth_row::encode_if_changed(&state.image, &to.image);
            let puts = delta.added.into_iter().map(|kv| encode(&kv));
            let (versions, dropped_versions) =
                key_history_rows(state.image.key_history(), to.image.key_history());
            let puts = puts
                .chain(versions)
                .chain(receipt_rows(&state.receipts, &to.receipts))
                .chain(auth)
                .chain(leases.puts);
            let deletes = delta.removed.into_iter().map(key).chain(dropped_versions);
            let dropped = to.receipts.dropped_since(&state.receipts).map(receipt_key);
            let deletes = deletes.chain(dropped).chain(leases.deletes).collect();
            backend.write(BackendBatch {
                puts,
                deletes,
                applied,
            })?;
            pages
        }
        None => {
            let mut pages = LeasePages::default();
            let leases = pages.rewrite(&to.image).puts;
            let mut all: Vec<SharedKeyValue> = to.image.key_values().cloned().collect();
            // In any other order they would make many runs.
            all.sort_by_cached_key(|kv| kv.id());
            let all = all.into_iter().map(|kv| encode(&kv));
            let auth = auth_row::encode(&to.image);
            backend.write(BackendBatch {
                puts: all
                    .chain(key_history_rows(&KeyHistory::default(), to.image.key_history()).0)
                    .chain(receipt_rows(&Receipts::default(), &to.receipts))
                    .chain(auth)
                    .chain(leases),
                deletes: Vec::new(),
                applied,
            })?;
            pages
        }
    };
    Ok(BackendState { state: to, pages })
}

fn applied_bytes(state: &State) -> Bytes {
    let applied = pb::AppliedState {
        raft: Some(wire::meta_to_pb(&state.meta())),
        image: Some(image_meta_to_pb(state.image.meta())),
    };
    applied.encode_to_vec().into()
}

fn encode(kv: &SharedKeyValue) -> (Bytes, Bytes) {
    let value = convert::stored_kv_to_pb(kv).encode_to_vec();
    (key(kv.id()), value.into())
}

fn receipt_rows(from: &Receipts, to: &Receipts) -> Vec<(Bytes, Bytes)> {
    to.parts_since(from)
        .map(|(number, part)| (receipt_key(number), part))
        .collect()
}

/// The rows to write, which are encoded on demand, and the keys to delete.
fn key_history_rows(
    from: &KeyHistory,
    to: &KeyHistory,
) -> (impl Iterator<Item = (Bytes, Bytes)> + use<>, Vec<Bytes>) {
    let row_key = |number| numbered_key(KEY_HISTORY_PREFIX, number);
    let (head, delta) = (head_part(to), to.delta_since(from));
    let dropped = delta
        .iter()
        .filter(|(_, it)| it.is_none())
        .map(|(number, _)| *number);
    let dropped_head = (head.is_none() && !from.scopes().is_empty()).then_some(0);
    let deletes = dropped.chain(dropped_head).map(row_key).collect();
    let versions = delta.into_iter().filter_map(move |(number, added)| {
        added.map(|(key, version)| (row_key(number), version_part(&key, &version)))
    });
    (
        head.map(|part| (row_key(0), part))
            .into_iter()
            .chain(versions),
        deletes,
    )
}

fn receipt_key(number: u64) -> Bytes {
    numbered_key(RECEIPT_PREFIX, number)
}

fn numbered_key(prefix: u8, number: u64) -> Bytes {
    [&[prefix][..], &number.to_be_bytes()].concat().into()
}

/// Keys sort in write order, and before those of all other rows.
fn key(id: KeyValueId) -> Bytes {
    // Revisions are positive, so their big-endian bytes sort numerically.
    [&id.revision.to_be_bytes()[..], &id.sub.to_be_bytes()[..]]
        .concat()
        .into()
}

/// The last log index in the backend's contents, unless they are empty or corrupt.
pub(crate) fn applied_index(loaded: &BackendContents) -> Option<u64> {
    let applied = pb::AppliedState::decode(loaded.applied.clone()?).ok()?;
    let meta = wire::meta_from_pb(applied.raft?).ok()?;
    Some(meta.last_log_id.map_or(0, |id| id.index))
}

/// Rebuilds the state from the backend's contents, or returns `None` if it is empty.
pub(crate) fn decode_state(loaded: BackendContents) -> Result<Option<BackendState>, String> {
    let Some(applied) = loaded.applied else {
        return Ok(None);
    };
    let text = |error: &dyn std::fmt::Display| format!("the backend is corrupt: {error}");
    let applied = pb::AppliedState::decode(applied).map_err(|error| text(&error))?;
    let missing = || text(&"the applied position is incomplete");
    let meta = wire::meta_from_pb(applied.raft.ok_or_else(missing)?).map_err(|e| text(&e))?;
    let image = image_meta_from_pb(applied.image.ok_or_else(missing)?).map_err(|e| text(&e))?;
    let mut builder = ImageBuilder::new(image);
    let mut pages = PageReader::default();
    let mut receipts = Receipts::default();
    let mut key_history = KeyHistory::default();
    for (key, value) in loaded.kvs {
        if key.first() == Some(&KEY_HISTORY_PREFIX) {
            load_part(&mut key_history, value, |_, _| ()).map_err(|error| text(&error))?;
            continue;
        }
        if key.first() == Some(&RECEIPT_PREFIX) {
            receipts.load(value).map_err(|error| text(&error))?;
            continue;
        }
        if auth_row::is_key(&key) {
            builder.set_auth(auth_row::read(value).map_err(|error| text(&error))?);
            continue;
        }
        if LeasePages::is_page(&key) {
            pages.push(&key, value).map_err(|error| text(&error))?;
            continue;
        }
        let stored = pb::Row::decode(value).map_err(|error| text(&error))?;
        let kv = convert::stored_kv_from_pb(stored).map_err(|error| text(&error))?;
        builder.push(kv).map_err(|error| text(&error))?;
    }
    let (leases, pages) = pages.finish();
    for lease in leases {
        builder.push_lease(lease).map_err(|error| text(&error))?;
    }
    let state = State {
        base_index: meta.last_log_id.map_or(0, |id| id.index),
        image: builder
            .finish()
            .map_err(|error| text(&error))?
            .with_key_history(key_history),
        receipts,
        applied: meta.last_log_id,
        membership: Arc::new(meta.last_membership),
        bytes: 0,
        generation: 0,
    };
    Ok(Some(BackendState { state, pages }))
}
