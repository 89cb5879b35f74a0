//! Commits a restore without the keys that keep changing, so that they do not block the others.

use std::collections::BTreeMap;

use bytes::Bytes;
use cli_base::client::keys;
use cli_base::error::{CommandError, ErrorKind};
use store_api::keyspb::{AnnotatedCommitResponse, CommitRequest, Selection};
use store_client::Client;

use crate::kv::listing::{next_page, ranges};

/// How often a commit is tried again, each time without the keys that have changed.
const RETRIES_MAX: usize = 5;

/// Commits the writes whose keys are as in the preview, and removes the others from `request`.
pub(super) async fn commit_unchanged(
    store: &Client,
    selection: &Selection,
    request: &mut CommitRequest,
    message: &str,
) -> Result<AnnotatedCommitResponse, CommandError> {
    request.unchanged = None;
    for _ in 0..RETRIES_MAX {
        let error = match keys::commit(store, request, message).await {
            Err(error) if error.kind == ErrorKind::Refused && selection.prefix => error,
            result => return result,
        };
        let (current, planned) = (revisions(store, selection).await?, request.writes.len());
        let revision = |key: &Bytes| current.get(key).copied().unwrap_or(0);
        (request.writes).retain(|write| revision(&write.key) == write.mod_revision);
        if request.writes.is_empty() || request.writes.len() == planned {
            return Err(error);
        }
    }
    keys::commit(store, request, message).await
}

/// The revision of each key's last change.
async fn revisions(
    store: &Client,
    selection: &Selection,
) -> Result<BTreeMap<Bytes, i64>, CommandError> {
    let mut revisions = BTreeMap::new();
    for mut request in ranges(&selection.key)? {
        request.keys_only = true;
        loop {
            let page = Box::pin(next_page(store, &mut request)).await?;
            revisions.extend(page.kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)));
            if !page.more {
                break;
            }
        }
    }
    Ok(revisions)
}
