//! Rewrites of the path and the host, for forwarded requests and for redirects.

use serde_json::{Value, json};

use crate::envoy::extension::Extension;
use crate::envoy::matchers::path::Path;
use crate::envoy::matchers::route_match::Matched;
use crate::envoy::read::{Lost, Read, extend, lost};
use crate::envoy::settings::{drop_enabled, enabled, is_on, text};
use crate::field::Field;
use crate::finding::Impact;
use crate::value::without_defaults;

/// The `rewrite` of a route that matches `route_path`.
pub(super) fn request(
    action: Field<'_>,
    matched: &Matched,
    route_path: &Path,
) -> Result<Value, Lost> {
    let mut rewrite = path(action, matched, route_path)?;
    let why = "the route responds with 503, because Skein cannot compute this host; write a route \
               with `rewrite.host` for each host";
    let literal = text(action, "host_rewrite_literal").or_else(|| text(action, "host_rewrite"));
    if drop_enabled(action, &["host_rewrite_path_regex"], Impact::Routing, why) {
        return Err(Lost);
    }
    if literal.is_some_and(|host| host.contains('%')) {
        return Err(lost(action, Impact::Routing, why));
    }
    let header = text(action, "host_rewrite_header");
    let host = json!({
        "host": literal,
        "host_from_header": header.or_else(|| text(action, "auto_host_rewrite_header")),
        "host_from_endpoint": is_on(action, "auto_host_rewrite"),
    });
    extend(&mut rewrite, host);
    Ok(without_defaults(rewrite))
}

pub(super) fn changes_host(action: Field<'_>) -> bool {
    let fields = [
        "host_rewrite_literal",
        "host_rewrite",
        "host_rewrite_header",
    ];
    is_on(action, "auto_host_rewrite") || fields.iter().any(|name| action.has(name))
}

/// The path field that `rewrite` and `redirect` share.
pub(super) fn path(action: Field<'_>, matched: &Matched, route_path: &Path) -> Result<Value, Lost> {
    const WHY: &str = "the route responds with 503, because Skein cannot compute this path; use \
                       `rewrite.path_regex`";
    if let Some(field) = enabled(action, "prefix_rewrite") {
        prefix(field, matched, route_path).ok_or_else(|| lost(field, Impact::Routing, WHY))
    } else if let Some(rewrite) = action.get("regex_rewrite") {
        (rewrite.get("pattern").into_iter()).for_each(|it| it.same_all(&["google_re2"]));
        Ok(json!({"path_regex": {
            "pattern": text(rewrite, "pattern.regex"),
            "substitution": text(rewrite, "substitution").unwrap_or_default(),
        }}))
    } else if let Some(policy) = action.get("path_rewrite_policy") {
        let config = Extension::of(policy).config;
        let rewrite = match (
            matched,
            config.and_then(|it| text(it, "path_template_rewrite")),
        ) {
            (Matched::Template(template), Some(to)) => template.rewrite(to, route_path),
            _ => None,
        };
        rewrite.ok_or_else(|| lost(policy, Impact::Routing, WHY))
    } else if let Some(field) = enabled(action, "path_rewrite") {
        let fixed = field.text().filter(|path| !path.contains('%'));
        let fixed = fixed.ok_or_else(|| lost(field, Impact::Routing, WHY))?;
        Ok(json!({"path": fixed}))
    } else {
        Ok(json!({}))
    }
}

/// Envoy replaces the matched text, whereas Skein's `path_prefix` replaces whole segments.
fn prefix(field: Field<'_>, matched: &Matched, route_path: &Path) -> Option<Value> {
    let to = field.text()?;
    let (from, pattern) = match matched {
        Matched::Whole => return Some(json!({"path": to})),
        Matched::Prefix { text, pattern } => (text.as_str(), pattern),
        Matched::Template(_) => return None,
    };
    if to.ends_with('/') && !from.ends_with('/') {
        let why = "where Envoy would put two slashes between the new prefix and the rest of the \
                   path, Skein puts one";
        field.differs(Impact::Behavior, why);
    }
    Some(match route_path {
        _ if from == to && pattern.starts_with('^') => json!({}),
        Path::Segments(prefix) if prefix == from => json!({"path_prefix": to}),
        Path::Any if from == "/" && to.ends_with('/') => json!({"path_prefix": to}),
        _ => json!({"path_regex": {"pattern": pattern, "substitution": to}}),
    })
}
