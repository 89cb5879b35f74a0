//! Suggests the fields of a redirect whose target was written as a URL.
//!
//! A URL is not accepted, because it leaves open whether the request's path and query are kept.

use crate::tree::Node;

/// What other proxies call the target.
const URL_FIELDS: [&str; 5] = ["url", "uri", "to", "target", "location"];

/// The problem and the remedy, if `redirect` is a URL or has one in a field.
pub(super) fn url_error(redirect: &Node) -> Option<String> {
    let field = |name: &str| redirect.field(name)?.text();
    let misplaced =
        |name| field(name).filter(|text| text.contains('?') || split_scheme(text).is_some());
    let url = (redirect.text())
        .or_else(|| URL_FIELDS.into_iter().find_map(field))
        .or_else(|| ["host", "path"].into_iter().find_map(misplaced))?;
    if url.contains(['?', '#']) {
        let text = "a redirect cannot set a query or a fragment; write `respond: { status: 301, \
                    headers: { location: URL } }` instead, with the whole URL";
        return Some(text.to_owned());
    }
    let fields = match split_scheme(url) {
        Some((scheme, rest)) => match rest.split_once('/') {
            Some((host, path)) => format!(
                "scheme: {scheme}, host: {host:?}, path: {:?}",
                format!("/{path}")
            ),
            None => format!("scheme: {scheme}, host: {rest:?}"),
        },
        None if url.starts_with('/') => format!("path: {url:?}"),
        None => "scheme: https, host: shop.example.com, path: /plans".to_owned(),
    };
    Some(format!(
        "a redirect takes `scheme`, `host` and `path` instead of a URL, and keeps the parts that \
         you omit; write {{ {fields} }}"
    ))
}

/// The scheme of an absolute URL, and what follows `://`.
fn split_scheme(url: &str) -> Option<(&str, &str)> {
    url.split_once("://")
        .filter(|(scheme, _)| matches!(*scheme, "http" | "https"))
}
