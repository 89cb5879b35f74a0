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
/// A list shows nothing of a value whose key contains one of these in either case, or ends in `key`.
const SENSITIVE_WORDS: [&str; 8] = [
    "pass",
    "pwd",
    "dsn",
    "secret",
    "token",
    "credential",
    "private",
    "salt",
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
        Some(text) if holds_credentials(&text) => ("hidden", None),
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
    // A put of the same value has a later revision, but changes nothing.
    let is_repeat = change.revision < kv.mod_revision && kv.lease == 0;
    ((change.revision == kv.mod_revision || is_repeat) && change.time_ms > 0)
        .then(|| json!({ "time_ms": change.time_ms, "author": change.author }))
}

fn is_sensitive(key: &[u8]) -> bool {
    let name = String::from_utf8_lossy(key).to_ascii_lowercase();
    name.ends_with("key") || SENSITIVE_WORDS.iter().any(|word| name.contains(word))
}

/// Whether `text` may be a URL with a password, or a document with a sensitive field.
fn holds_credentials(text: &str) -> bool {
    let has_user = |(_, rest): (&str, &str)| rest.contains('@') || rest.ends_with('…');
    let names_a_key = text
        .split([':', '='])
        .rev()
        .skip(1)
        .any(|field| is_sensitive(field.trim_end_matches(['"', '\'', ' ']).as_bytes()));
    names_a_key || text.contains("PRIVATE KEY") || text.split_once("://").is_some_and(has_user)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_hides_what_looks_like_a_secret() {
        for key in [
            "shop/db_pass",
            "shop/stripe_key",
            "shop/tls.key",
            "API-KEY",
            "a/Secret/b",
        ] {
            assert!(is_sensitive(key.as_bytes()), "{key}");
        }
        for value in [
            "postgres://ann:hunter2@db/shop",
            "-----BEGIN EC PRIVATE KEY----- MHcC",
            r#"{"user": "ann", "password": "hunter2"}"#,
            "HOST=db API_KEY=123",
        ] {
            assert!(holds_credentials(value), "{value}");
        }
        assert!(!is_sensitive(b"/skein/keys/shop/workers"));
        for value in [
            "4",
            "https://example.com/a",
            r#"{"host": "db1"}"#,
            "no password needed",
        ] {
            assert!(!holds_credentials(value), "{value}");
        }
    }
}
