//! The error for a key that does not exist, with a hint at what the user may have meant.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use cli_base::output::{Format, escape};
use proxy_config::Kind;
use store_api::etcdserverpb::RangeRequest;
use store_client::prefix_end;

/// What the command was to do with the key.
#[derive(Clone, Copy)]
pub(super) enum Action {
    Get,
    Delete,
}

pub(super) async fn no_key(
    key: &OsStr,
    action: Action,
    session: &Session,
    format: Format,
) -> CommandError {
    let key = key.as_bytes();
    let message = format!("no key `{}`", escape::line(key));
    if format == Format::Json {
        return CommandError::not_found(message);
    }
    let verb = match action {
        Action::Get => "get",
        Action::Delete => "delete",
    };
    let hint = prefix_hint(key, verb, session).await;
    CommandError::not_found(match hint.or_else(|| kind_hint(key, verb)) {
        Some(hint) => format!("{message}; {hint}"),
        None => message,
    })
}

/// `None` if no key is below `key`, or the caller may not read there.
async fn prefix_hint(key: &[u8], verb: &str, session: &Session) -> Option<String> {
    // Without the slash, `shop` would also match `shopping`.
    let prefix = [key.strip_suffix(b"/").unwrap_or(key), b"/"].concat();
    let request = RangeRequest {
        key: prefix.clone().into(),
        range_end: prefix_end(&prefix),
        count_only: true,
        serializable: true,
        ..Default::default()
    };
    let keys = match session.store().range(request).await.ok()?.count {
        0 => return None,
        1 => "the key".to_owned(),
        count => format!("the {count} keys"),
    };
    let remedy = if prefix == key {
        "add --prefix".to_owned()
    } else {
        format!("use `{}` with --prefix", escape::line(&prefix))
    };
    Some(format!("to {verb} {keys} below it, {remedy}"))
}

/// `None` unless `key` is `nodes`, or has the form `KIND` or `KIND/NAME`.
fn kind_hint(key: &[u8], verb: &str) -> Option<String> {
    if matches!(key, b"node" | b"nodes") {
        return Some("to list the nodes, use `skein status`".to_owned());
    }
    let key = escape::line(key);
    let (kind, name) = key.split_once('/').unwrap_or((&key, ""));
    let kind: Kind = kind.parse().ok()?;
    Some(if name.is_empty() {
        format!("for config, use `skein config list {kind}` or `skein config {verb} {kind}/NAME`")
    } else {
        format!("for config, use `skein config {verb} {kind}/{name}`")
    })
}
