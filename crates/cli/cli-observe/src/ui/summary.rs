//! What a list of keys shows beside each name: a part of the value, and who last changed it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use store_api::etcdserverpb::RangeRequest;
use store_api::keyspb::{HistoryRequest, SearchRequest, Selection};
use store_api::mvccpb::KeyValue;
use store_api::search::Needle;
use store_client::Client;

use super::calls;
use super::display::{TEXT_BYTES_MAX, excerpt, match_excerpt, reveals_secret};
use super::secrets::{holds_credentials, is_sensitive};

/// How many keys are read at once.
const READS_MAX: usize = 16;
/// After this time, the remaining keys of a page are listed without a summary.
const PAGE_TIME: Duration = Duration::from_secs(10);

/// Adds a `summary` to the row of each key, with the first match of `search` in its value. Skein's
/// own keys get none.
pub(super) async fn add(store: &Client, rows: Vec<(Bytes, &mut Value)>, search: &str) {
    let needle = &Needle::new(search);
    let rows = rows
        .into_iter()
        .filter(|(key, _)| model::is_application_key(key));
    let reading = stream::iter(rows).for_each_concurrent(READS_MAX, |(key, row)| async move {
        row["summary"] = json!(Box::pin(read(store, key, needle)).await);
    });
    // The names are worth showing without their summaries.
    let _ = tokio::time::timeout(PAGE_TIME, reading).await;
}

async fn read(store: &Client, key: Bytes, needle: &Needle) -> Option<Value> {
    // Only a search reports the size of a value without sending it.
    let request = SearchRequest {
        prefix: key.clone(),
        limit: 1,
        ..Default::default()
    };
    let searching = calls::read(store, request, |mut keys, request| async move {
        keys.search(request).await
    });
    let found = searching.await.ok()?.matches.pop();
    let bytes = found.filter(|found| found.key == key)?.value_bytes;
    if bytes > TEXT_BYTES_MAX as u64 {
        return Some(json!({ "kind": "large", "bytes": bytes }));
    }
    let request = RangeRequest {
        keys_only: is_sensitive(&key),
        key,
        ..Default::default()
    };
    let kv = store.range(request).await.ok()?.kvs.pop()?;
    let found = match_excerpt(&kv.value, needle);
    let (kind, text) = match excerpt(&kv.value) {
        _ if is_sensitive(&kv.key) => ("hidden", None),
        None => ("binary", None),
        Some(text) if holds_credentials(&text) => ("hidden", None),
        _ if found.as_ref().is_some_and(|it| reveals_secret(&kv, it)) => ("hidden", None),
        text => ("text", text),
    };
    let found = found.filter(|_| text.is_some());
    let changed = last_change(store, &kv).await;
    Some(json!({ "kind": kind, "bytes": bytes, "text": text, "match": found, "changed": changed }))
}

/// The time and author of the write of `kv`, if a `KeyPolicy` has recorded them.
pub(super) async fn last_change(store: &Client, kv: &KeyValue) -> Option<Value> {
    let request = HistoryRequest {
        selection: Some(Selection {
            key: kv.key.clone(),
            prefix: false,
        }),
        limit: 1,
        ..Default::default()
    };
    let reading = calls::read(store, request, |mut keys, request| async move {
        keys.history(request).await
    });
    let change = reading.await.ok()?.changes.pop()?;
    // A put of the same value has a later revision, but changes nothing.
    let is_repeat = change.revision < kv.mod_revision && kv.lease == 0;
    ((change.revision == kv.mod_revision || is_repeat) && change.time_ms > 0)
        .then(|| json!({ "time_ms": change.time_ms, "author": change.author }))
}
