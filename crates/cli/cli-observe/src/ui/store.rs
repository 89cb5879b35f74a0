//! The view `store`: its size, largest prefixes, watchers and locks.

use std::time::Duration;

use bytes::Bytes;
use cli_base::client::session::Session;
use cli_base::output::escape;
use futures_util::future::join_all;
use mesh_report::view::{MissingNode, Origin};
use model::HostPort;
use serde_json::{Value, json};
use store_api::etcdserverpb::{Member, MemberListRequest};
use store_api::keyspb::{Lock, PrefixUsage, UsageRequest, UsageResponse, WatchedRange};
use store_client::{Client, ClientError, prefix_end};

use super::calls;
use super::display::{name, origin};

/// Each query makes every server scan its keys.
const REFRESH_MS: u64 = 10_000;
/// How long the page waits for the other servers' watchers.
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the view's JSON.
pub(super) async fn view(session: &Session) -> Result<Bytes, ClientError> {
    let store = session.store();
    let first = usage(store).await?;
    let members = store
        .member_list(MemberListRequest::default())
        .await?
        .members;
    let is_nearby = (members.iter().filter_map(address)).any(|it| it == store.preferred_endpoint());
    let others = Vec::from_iter(members.iter().filter(|it| it.name != first.server));
    let reports = join_all(others.iter().map(|it| usage_of(session, it, is_nearby))).await;
    let (mut servers, mut missing) = (vec![watchers(&first)], Vec::new());
    for report in reports {
        match report {
            Ok(usage) => servers.push(watchers(&usage)),
            Err(node) => missing.push(node),
        }
    }
    let origin = Origin {
        reported_by: first.server,
        refresh_ms: REFRESH_MS,
        missing,
        ..origin()
    };
    let view = json!({
        "origin": origin,
        "revision": first.revision,
        "compact_revision": first.compact_revision,
        "quota_bytes": first.quota_bytes,
        "used_bytes": first.used_bytes,
        "live_bytes": first.live_bytes,
        "revision_bytes": first.revision_bytes,
        "key_history_bytes": first.key_history_bytes,
        "prefixes": Value::from_iter(first.prefixes.iter().map(prefix)),
        "servers": servers,
        "locks": Value::from_iter(first.locks.iter().map(lock)),
        "more_locks": first.more_locks,
    });
    Ok(view.to_string().into())
}

async fn usage(store: &Client) -> Result<UsageResponse, ClientError> {
    calls::read(store, UsageRequest {}, |mut keys, request| async move {
        keys.usage(request).await
    })
    .await
}

async fn usage_of(
    session: &Session,
    member: &Member,
    is_nearby: bool,
) -> Result<UsageResponse, MissingNode> {
    let missing = |reason: String| MissingNode {
        node: member.name.clone(),
        reason,
        unresponsive: Some(false),
    };
    let address = address(member).ok_or_else(|| missing("has no client address".to_owned()))?;
    // From another machine or a tunnel, such an address would get the credentials to another store.
    let is_local = (address.parse::<HostPort>())
        .is_ok_and(|it| it.host().is_loopback() || it.host().is_wildcard());
    if is_local && !is_nearby {
        return Err(missing(format!(
            "advertises only the local address {address}"
        )));
    }
    let client = (session.client_for(address))
        .map_err(|_| missing(format!("has the invalid address {address}")))?;
    let result = usage(&client.with_deadline(SERVER_TIMEOUT)).await;
    result.map_err(|error| match error {
        ClientError::Unavailable { .. } => MissingNode {
            unresponsive: Some(true),
            ..missing(format!("did not respond at {address}"))
        },
        other => missing(format!("returned an error ({other})")),
    })
}

/// Without its scheme, so that a session with TLS never goes without.
fn address(member: &Member) -> Option<&str> {
    let (_, address) = member.client_ur_ls.first()?.split_once("://")?;
    Some(address.trim_end_matches('/'))
}

fn prefix(usage: &PrefixUsage) -> Value {
    json!({ "name": name(&usage.prefix, 0), "keys": usage.keys, "bytes": usage.bytes })
}

fn watchers(usage: &UsageResponse) -> Value {
    let ranges =
        (usage.watched.iter()).map(|it| json!({ "range": describe(it), "watchers": it.watchers }));
    json!({ "name": usage.server, "watchers": usage.watchers, "ranges": Value::from_iter(ranges) })
}

fn describe(range: &WatchedRange) -> String {
    let key = escape::line(&range.key);
    match (&range.key[..], &range.range_end[..]) {
        (_, []) => format!("key {key}"),
        ([] | [0], [0]) => "all keys".to_owned(),
        (_, [0]) => format!("from {key}"),
        (start, _) if prefix_end(start) == range.range_end => format!("prefix {key}"),
        (_, end) => format!("from {key} to before {}", escape::line(end)),
    }
}

fn lock(lock: &Lock) -> Value {
    json!({
        "name": escape::line(&lock.name),
        "holder": escape::line(&lock.holder),
        "lease": format!("{:016x}", lock.lease),
        "ttl_seconds": lock.ttl_seconds,
        "token": lock.token,
        "waiters": lock.waiters,
    })
}
