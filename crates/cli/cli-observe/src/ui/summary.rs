//! What a list of keys shows beside each name: the start of the value, and who last changed it.

use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde_json::{Value, json};
use store_api::etcdserverpb::RangeRequest;
use store_api::keyspb::{HistoryRequest, SearchRequest, Selection};
use store_api::mvccpb::KeyValue;
use store_client::Client;

use super::calls;
use super::display::{TEXT_BYTES_MAX, excerpt};

/// How many keys are read at once.
const READS_MAX: usize = 16;
/// After this time, the remaining keys of a page are listed without a summary.
const PAGE_TIME: Duration = Duration::from_secs(10);
/// A list shows nothing of a value whose key contains one of these, in either case.
const SENSITIVE_WORDS: [&str; 7] = [
    "password",
    "passwd",
    "secret",
    "token",
    "credential",
    "private",
    "apikey",
];

/// Adds a `summary` to the row of each key. Skein's own keys get none.
pub(super) async fn add(store: &Client, rows: Vec<(Bytes, &mut Value)>) {
    let rows = rows
        .into_iter()
        .filter(|(key, _)| model::is_application_key(key));
    let reading = stream::iter(rows).for_each_concurrent(READS_MAX, |(key, row)| async move {
        row["summary"] = json!(Box::pin(read(store, key)).await);
    });
    // The names are worth showing without their summaries.
    let _ = tokio::time::timeout(PAGE_TIME, reading).await;
}

async fn read(store: &Client, key: Bytes) -> Option<Value> {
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
    let (kind, text) = match excerpt(&kv.value) {
        _ if is_sensitive(&kv.key) => ("hidden", None),
        None => ("binary", None),
        text => ("text", text),
    };
    let changed = last_change(store, &kv).await;
    Some(json!({ "kind": kind, "bytes": bytes, "text": text, "changed": changed }))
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
    (change.revision == kv.mod_revision && change.time_ms > 0)
        .then(|| json!({ "time_ms": change.time_ms, "author": change.author }))
}

fn is_sensitive(key: &[u8]) -> bool {
    let name = String::from_utf8_lossy(key).to_ascii_lowercase();
    let name = name.replace(['-', '_'], "");
    SENSITIVE_WORDS.iter().any(|word| name.contains(word))
}
