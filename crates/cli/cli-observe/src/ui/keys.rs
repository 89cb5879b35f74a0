//! The view `keys`: a page of a prefix, or one key.
//!
//! It uses only etcd's API with the user's credentials, so the store decides what may be seen.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cli_base::output::escape;
use mesh_report::view::Origin;
use serde_json::{Value, json};
use store_api::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use store_api::mvccpb::KeyValue;
use store_client::{Client, ClientError};
use tonic::Code;

use super::listing::{Kind, Listing, NAME_BYTES_MAX, Row};

/// How much of a value is shown, as text and as a hex dump.
const TEXT_BYTES_MAX: usize = 64 * 1024;
const BINARY_BYTES_MAX: usize = 4096;
/// How many enclosing folders are linked.
const PARENTS_MAX: usize = 16;

/// Returns the view's JSON.
pub(super) async fn view(
    store: &Client,
    parameters: Vec<(String, String)>,
) -> Result<Bytes, ClientError> {
    let query = Query::parse(parameters).map_err(|message| ClientError::Answered {
        code: Code::InvalidArgument,
        message,
    })?;
    let (result, path) = match query.key.is_empty() {
        true => (list(store, &query).await, &query.prefix),
        false => (show(store, &query).await, &query.key),
    };
    let mut view = result.map_err(with_remedy)?;
    let ends = (1..path.len()).filter(|&end| path[end - 1] == b'/');
    let ends = ends
        .take(PARENTS_MAX)
        .chain([path.len()])
        .filter(|&end| end > 0);
    view["path"] = ends
        .scan(0, |start, end| {
            Some(name(&path[..end], std::mem::replace(start, end)))
        })
        .collect();
    view["origin"] = json!(Origin {
        time_ms: std::time::UNIX_EPOCH
            .elapsed()
            .map_or(0, |time| time.as_secs() * 1000),
        ..Origin::default()
    });
    Ok(view.to_string().into())
}

#[derive(Default)]
struct Query {
    prefix: Bytes,
    from: Bytes,
    key: Bytes,
    with_value: bool,
}

impl Query {
    fn parse(parameters: Vec<(String, String)>) -> Result<Self, String> {
        let mut query = Self::default();
        for (name, text) in parameters {
            let (field, bytes) = match name.strip_suffix("_base64") {
                Some(field) => (field, STANDARD.decode(text)),
                None => (name.as_str(), Ok(text.into_bytes())),
            };
            let bytes = bytes.map_err(|error| format!("`{name}` is not base64: {error}"))?;
            match field {
                "prefix" | "key" if bytes.len() > NAME_BYTES_MAX => {
                    return Err(format!(
                        "the {field} is longer than {NAME_BYTES_MAX} bytes; use `skein get`"
                    ));
                }
                "prefix" => query.prefix = bytes.into(),
                "from" => query.from = bytes.into(),
                "key" => query.key = bytes.into(),
                "value" if bytes == b"true" => query.with_value = true,
                _ => {
                    return Err(format!(
                        "invalid parameter `{name}`; use prefix, from, key or value=true"
                    ));
                }
            }
        }
        Ok(query)
    }
}

fn with_remedy(mut error: ClientError) -> ClientError {
    if let ClientError::Answered {
        code: Code::PermissionDenied,
        message,
    } = &mut error
        && message.starts_with("etcdserver:")
    {
        *message += "; choose a key or a whole prefix that your roles may read";
    }
    error
}

async fn list(store: &Client, query: &Query) -> Result<Value, ClientError> {
    let mut listing = Listing::new(query.prefix.clone(), query.from.clone());
    let mut count = None;
    while let Some(request) = listing.request() {
        let response = store.range(request).await?;
        count.get_or_insert(response.count);
        listing.add(response);
    }
    let slash = query.prefix.iter().rposition(|&byte| byte == b'/');
    let row = |row: &Row| {
        let (kind, details) = match &row.kind {
            Kind::Key(kv) => ("key", Some(details(kv))),
            Kind::Folder => ("folder", None),
            Kind::TooLong => ("too_long", None),
        };
        let name = name(&row.name, slash.map_or(0, |index| index + 1));
        json!({ "name": name, "kind": kind, "details": details })
    };
    Ok(json!({ "listing": {
        "count": count.unwrap_or(0),
        "rows": Value::from_iter(listing.rows.iter().map(row)),
        "next_base64": listing.next_page().map(|from| escape::base64(from)),
    }}))
}

async fn show(store: &Client, query: &Query) -> Result<Value, ClientError> {
    let request = RangeRequest {
        key: query.key.clone(),
        keys_only: !query.with_value,
        ..Default::default()
    };
    let Some(kv) = store.range(request).await?.kvs.pop() else {
        let message = format!("no key `{}`", escape::line(&query.key));
        return Err(ClientError::NotFound { message });
    };
    let mut key = details(&kv);
    if kv.lease != 0 {
        let request = LeaseTimeToLiveRequest {
            id: kv.lease,
            keys: false,
        };
        // The key is worth showing without its TTL.
        let lease = store.lease_time_to_live(request).await.ok();
        if let Some(lease) = lease.filter(|lease| lease.ttl >= 0) {
            key["ttl"] = json!({ "remaining": lease.ttl, "granted": lease.granted_ttl });
        }
    }
    if query.with_value {
        key["value"] = value(&kv.value);
    }
    Ok(json!({ "key": key }))
}

/// A key or prefix: a label for the part from `start`, and the whole for links.
fn name(bytes: &[u8], start: usize) -> Value {
    json!({
        "label": escape::line(bytes.get(start..).unwrap_or_default()),
        "text": escape::text(bytes).filter(|text| !text.contains(escape::is_unprintable)),
        "base64": escape::base64(bytes),
    })
}

fn details(kv: &KeyValue) -> Value {
    json!({
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
    })
}

fn value(bytes: &[u8]) -> Value {
    let is_binary = bytes.contains(&0) || std::str::from_utf8(bytes).is_err();
    let (shown, text) = if is_binary {
        let start = &bytes[..bytes.len().min(BINARY_BYTES_MAX)];
        (start.len(), hex_dump(start))
    } else {
        // The limit may fall inside a character.
        let mut chunks = bytes[..bytes.len().min(TEXT_BYTES_MAX)].utf8_chunks();
        let start = chunks.next().map_or("", |chunk| chunk.valid());
        (start.len(), escape::multiline(start).into_owned())
    };
    json!({ "bytes": bytes.len(), "shown_bytes": shown, "is_binary": is_binary, "text": text })
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut dump = String::new();
    for (index, line) in bytes.chunks(16).enumerate() {
        let hex = Vec::from_iter(line.iter().map(|byte| format!("{byte:02x}"))).join(" ");
        let ascii = String::from_iter(line.iter().map(|&byte| match byte {
            b' '..=b'~' => char::from(byte),
            _ => '.',
        }));
        dump += &format!("{:04x}  {hex:47}  {ascii}\n", index * 16);
    }
    dump
}
