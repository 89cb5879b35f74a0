//! Redirects and direct responses.

use serde_json::{Value, json};

use super::rewrite;
use crate::envoy::matchers::path::Path;
use crate::envoy::matchers::route_match::Matched;
use crate::envoy::read::{Lost, Read, extend};
use crate::envoy::settings::{drop_enabled, inline_text, is_on, number, text};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

/// The statuses of `RedirectResponseCode`, in its order.
const REDIRECT_CODES: [(&str, u16); 5] = [
    ("MOVED_PERMANENTLY", 301),
    ("FOUND", 302),
    ("SEE_OTHER", 303),
    ("TEMPORARY_REDIRECT", 307),
    ("PERMANENT_REDIRECT", 308),
];

pub(super) fn redirect(action: Field<'_>, matched: &Matched, path: &Path) -> Result<Value, Lost> {
    let scheme = is_on(action, "https_redirect").then_some("https");
    let mut redirect = json!({
        "scheme": text(action, "scheme_redirect").or(scheme),
        "host": text(action, "host_redirect"),
        "port": number(action, "port_redirect").filter(|port| *port != 0),
        "path": text(action, "path_redirect"),
        "code": 301,
    });
    extend(&mut redirect, rewrite::path(action, matched, path)?);
    if let Some(name) = action.keyword_of("response_code") {
        let by_name = REDIRECT_CODES.iter().find(|(known, _)| *known == name);
        match by_name.or_else(|| REDIRECT_CODES.get(name.parse::<usize>().ok()?)) {
            Some((_, code)) => redirect["code"] = json!(code),
            None => action.invalid("unknown `response_code`", "use a name such as FOUND"),
        }
    }
    redirect["strip_query"] = json!(is_on(action, "strip_query"));
    Ok(without_defaults(redirect))
}

/// The fields of a route that responds.
pub(super) fn respond(action: Field<'_>) -> Value {
    let status = number(action, "status");
    let body = action.get("body").and_then(|source| {
        let body = inline_text(source);
        if body.is_none() {
            let why = "the response has no body, because only inline text is converted; paste it \
                       into `respond.body`";
            source.dropped(Impact::Routing, why);
        }
        body
    });
    let why = "the response has no formatted body; write its text in `respond.body`";
    drop_enabled(action, &["body_format"], Impact::Routing, why);
    let has_body = !matches!(status, Some(204 | 205 | 304));
    let body = body.filter(|body| has_body && !body.is_empty());
    json!({"respond": without_defaults(json!({"status": status, "body": body}))})
}
