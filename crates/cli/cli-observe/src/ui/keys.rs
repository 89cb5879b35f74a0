//! The view `keys`: a page of a prefix, of a search or of a history, or one key.
//!
//! It uses the user's credentials, so the store decides what may be seen.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use cli_base::client::keys::annotated_history;
use cli_base::client::session::Session;
use cli_base::output::escape;
use serde_json::{Value, json};
use store_api::errors;
use store_api::etcdserverpb::{LeaseTimeToLiveRequest, RangeRequest};
use store_api::keyspb::{HistoryRequest, SearchRequest, Selection};
use store_api::mvccpb::KeyValue;
use store_client::{Client, ClientError};
use tonic::Code;

use super::calls::{self, invalid};
use super::display::{Differ, check_writable, editable_text, name, origin, value};
use super::listing::{Kind, Listing, NAME_BYTES_MAX, Row};
use super::{access, summary};

/// The view that returns the bytes of a value.
pub(super) const DOWNLOAD: &str = "download";
/// The length of a page of matches, and of changes.
const MATCHES_MAX: usize = 100;
const CHANGES_MAX: u32 = 50;
/// A page of matches ends early after this many calls.
const SEARCHES_MAX: usize = 16;
/// How many enclosing folders are linked.
const PARENTS_MAX: usize = 16;

/// Returns the view's JSON.
pub(super) async fn view(
    session: &Session,
    parameters: Vec<(String, String)>,
    can_edit: bool,
) -> Result<Bytes, ClientError> {
    let store = session.store();
    let query = Query::parse(parameters).map_err(invalid)?;
    let is_prefix = query.key.is_empty();
    let path = if is_prefix { &query.prefix } else { &query.key };
    let selection = Selection {
        key: path.clone(),
        prefix: is_prefix,
    };
    let result = if query.is_history {
        history(store, &query, selection.clone()).await
    } else if !is_prefix {
        show(store, &query, can_edit).await
    } else if query.search.is_empty() {
        list(store, &query).await
    } else {
        search(store, &query).await
    };
    let mut view = result.map_err(with_remedy)?;
    // A key has its own `can_delete`, and the matches of a search have no actions.
    let has_actions = query.is_history || (is_prefix && query.search.is_empty());
    let is_read_only =
        can_edit && has_actions && !access::may_write_within(store, &selection).await;
    view["is_read_only"] = json!(is_read_only);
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
    view["can_edit"] = json!(can_edit);
    view["mesh"] = json!(session.mesh().name);
    view["origin"] = json!(origin());
    Ok(view.to_string().into())
}

/// Returns the whole value of a key.
pub(super) async fn download(
    store: &Client,
    parameters: Vec<(String, String)>,
) -> Result<Bytes, ClientError> {
    let query = Query {
        with_value: true,
        ..Query::parse(parameters).map_err(invalid)?
    };
    Ok(read(store, &query).await.map_err(with_remedy)?.value)
}

#[derive(Default)]
struct Query {
    prefix: Bytes,
    from: Bytes,
    key: Bytes,
    with_value: bool,
    with_summaries: bool,
    search: String,
    is_history: bool,
    /// In a search or history, the previous page ended with the key `from`, at this revision.
    from_revision: i64,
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
                "summary" if bytes == b"true" => query.with_summaries = true,
                "history" if bytes == b"true" => query.is_history = true,
                "search" => query.search = String::from_utf8_lossy(&bytes).into_owned(),
                "from_revision" => {
                    query.from_revision = (String::from_utf8_lossy(&bytes).parse::<i64>())
                        .map_err(|_| format!("`{name}` is not a number"))?;
                }
                _ => {
                    return Err(format!(
                        "invalid parameter `{name}`; use prefix, from, from_revision, key, search, \
                         value=true, summary=true or history=true"
                    ));
                }
            }
        }
        Ok(query)
    }
}

pub(super) fn with_remedy(mut error: ClientError) -> ClientError {
    if let ClientError::Answered {
        code: Code::PermissionDenied,
        message,
        ..
    } = &mut error
        && errors::cause(message).is_some()
    {
        *message += "; choose a key or a whole prefix that your roles may read";
    }
    error
}

async fn list(store: &Client, query: &Query) -> Result<Value, ClientError> {
    let mut listing = Listing::new(query.prefix.clone(), query.from.clone());
    let mut first = None;
    while let Some(request) = listing.request() {
        let response = store.range(request).await?;
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        first.get_or_insert((response.count, revision));
        listing.add(response);
    }
    let (mut count, revision) = first.unwrap_or_default();
    for range in &listing.hidden {
        let request = RangeRequest {
            key: range.start.clone(),
            range_end: range.end.clone(),
            revision,
            count_only: true,
            ..Default::default()
        };
        count -= store.range(request).await?.count;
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
    let mut rows = Vec::from_iter(listing.rows.iter().map(row));
    if query.with_summaries {
        let keys = (listing.rows.iter().zip(&mut rows))
            .filter(|(row, _)| matches!(row.kind, Kind::Key(_)))
            .map(|(row, json)| (row.name.clone(), json));
        summary::add(store, keys.collect(), "").await;
    }
    Ok(json!({ "listing": {
        "count": count,
        "rows": rows,
        "next_base64": listing.next_page().map(|from| escape::base64(from)),
    }}))
}

async fn search(store: &Client, query: &Query) -> Result<Value, ClientError> {
    let (mut rows, mut last_key) = (Vec::<Value>::new(), query.from.clone());
    let mut names = Vec::new();
    for _ in 0..SEARCHES_MAX {
        let request = SearchRequest {
            prefix: query.prefix.clone(),
            text: query.search.clone(),
            // Only a further match shows that there is a next page.
            limit: (MATCHES_MAX + 1 - rows.len()) as u32,
            last_key,
        };
        let page = calls::read(store, request, |mut keys, request| async move {
            keys.search(request).await
        })
        .await?;
        rows.extend(page.matches.iter().map(|found| {
            let details = details(&KeyValue {
                create_revision: found.create_revision,
                mod_revision: found.mod_revision,
                version: found.version,
                lease: found.lease,
                ..Default::default()
            });
            let start = &found.key[..found.key.len().min(NAME_BYTES_MAX)];
            let kind = if start.len() < found.key.len() {
                "too_long"
            } else {
                "key"
            };
            json!({ "name": name(start, 0), "kind": kind, "details": details })
        }));
        names.extend(page.matches.into_iter().map(|found| found.key));
        last_key = page.last_key;
        if rows.len() > MATCHES_MAX {
            rows.truncate(MATCHES_MAX);
            last_key = names[MATCHES_MAX - 1].clone();
            break;
        }
        if last_key.is_empty() {
            break;
        }
    }
    if query.with_summaries {
        let keys =
            (names.into_iter().zip(&mut rows)).filter(|(key, _)| key.len() <= NAME_BYTES_MAX);
        summary::add(store, keys.collect(), &query.search).await;
    }
    let next = (!last_key.is_empty()).then(|| escape::base64(&last_key));
    Ok(json!({ "matches": { "count": rows.len(), "rows": rows, "next_base64": next } }))
}

async fn history(
    store: &Client,
    query: &Query,
    selection: Selection,
) -> Result<Value, ClientError> {
    let selected =
        json!({ "key_base64": escape::base64(&selection.key), "prefix": selection.prefix });
    let request = HistoryRequest {
        selection: Some(selection),
        limit: CHANGES_MAX,
        last_revision: query.from_revision,
        last_key: query.from.clone(),
    };
    let annotated = annotated_history(store, &request).await?;
    let page = annotated.history.unwrap_or_default();
    let mut messages = annotated.messages.into_iter();
    let differ = Differ::start();
    let changes = page.changes.into_iter().map(|change| {
        let [before, after] = [change.before, change.after].map(Option::unwrap_or_default);
        let mut row = differ.change(&change.key, &before, &after);
        row["revision"] = json!(change.revision);
        row["time_ms"] = json!(change.time_ms);
        row["author"] = json!(change.author);
        row["message"] = json!(escape::inline(&messages.next().unwrap_or_default()));
        row
    });
    Ok(json!({ "history": {
        "selection": selected,
        "changes": Value::from_iter(changes),
        "has_more": page.more,
        "oldest_revision": page.oldest_revision,
        "restorable_revision": annotated.restorable_revision.max(page.oldest_revision),
        "policy": page.policy,
    }}))
}

async fn read(store: &Client, query: &Query) -> Result<KeyValue, ClientError> {
    let request = RangeRequest {
        key: query.key.clone(),
        keys_only: !query.with_value,
        ..Default::default()
    };
    let found = Box::pin(store.range(request)).await?.kvs.pop();
    found.ok_or_else(|| ClientError::NotFound {
        message: format!("no key `{}`", escape::line(&query.key)),
    })
}

async fn show(store: &Client, query: &Query, can_edit: bool) -> Result<Value, ClientError> {
    let kv = read(store, query).await?;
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
    if query.with_summaries && model::is_application_key(&kv.key) {
        key["changed"] = json!(summary::last_change(store, &kv).await);
    }
    let may_write = can_edit && access::may_write(store, [&kv.key]).await;
    key["can_delete"] = json!(may_write && check_writable(&kv).is_ok());
    if query.with_value {
        key["value"] = value(&kv.value);
    }
    if query.with_value && can_edit {
        match editable_text(&kv) {
            _ if !may_write => key["not_editable"] = json!("your login may only read this key"),
            Ok(text) => key["editable_text"] = json!(text),
            Err(reason) => key["not_editable"] = json!(reason),
        }
    }
    Ok(json!({ "key": key }))
}

fn details(kv: &KeyValue) -> Value {
    json!({
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
    })
}
