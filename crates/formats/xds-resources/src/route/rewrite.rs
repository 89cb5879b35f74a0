//! Rewrites and redirects.

use proxy_config::PathCondition;
use proxy_config::compiled::{HostChange, PathChange, Redirect, Rewrite};
use serde_json::{Value, json};

use crate::context::Refusal;
use crate::json::{flag, merged};
use crate::matching::template_regex;
use crate::regex;

/// The rewrite fields of a `RouteAction`, for a route that matches `matched`.
pub(super) fn rewrite(rewrite: &Rewrite, matched: &PathCondition) -> Result<Value, Refusal> {
    let Rewrite {
        path,
        host,
        // The caller reports it.
        response: _,
    } = rewrite;
    let host = match host {
        HostChange::Keep => json!({}),
        HostChange::Fixed(host) => json!({"host_rewrite_literal": host}),
        HostChange::FromHeader(name) => json!({"host_rewrite_header": name.as_str()}),
        HostChange::FromEndpoint => json!({"auto_host_rewrite": true}),
        HostChange::StripPort => {
            return Err(Refusal::new(
                "rewrite",
                "Envoy cannot strip the port on a single route",
            ));
        }
    };
    let path = substitution(path, matched, "rewrite")?;
    Ok(merged(host, json!({"regex_rewrite": path})))
}

/// A `RedirectAction`.
pub(super) fn redirect(redirect: &Redirect, matched: &PathCondition) -> Result<Value, Refusal> {
    let Redirect {
        // Only that of `Route::add_slash` is.
        is_relative: _,
        status,
        other_status: _,
        scheme,
        host,
        port,
        strip_port,
        path,
        strip_query,
    } = redirect;
    let port = match (strip_port, *scheme) {
        (false, _) => *port,
        (true, Some("https")) => Some(443),
        (true, Some(_)) => Some(80),
        (true, None) => {
            return Err(Refusal::new(
                "redirect",
                "for Envoy, `strip_port` needs `scheme`",
            ));
        }
    };
    let host = host.as_deref().map(|host| match host.rsplit_once(':') {
        Some((name, own)) if port.is_some() && !own.ends_with(']') => name,
        _ => host,
    });
    Ok(json!({
        "response_code": match status {
            302 => "FOUND",
            303 => "SEE_OTHER",
            307 => "TEMPORARY_REDIRECT",
            308 => "PERMANENT_REDIRECT",
            _ => "MOVED_PERMANENTLY",
        },
        "scheme_redirect": scheme,
        "host_redirect": host,
        "port_redirect": port,
        "regex_rewrite": substitution(path, matched, "redirect")?,
        "strip_query": flag(*strip_query),
    }))
}

/// A `RegexMatchAndSubstitute`. Envoy's `prefix_rewrite` would double or drop slashes.
fn substitution(
    change: &PathChange,
    matched: &PathCondition,
    field: &'static str,
) -> Result<Option<Value>, Refusal> {
    let (pattern, text) = match (change, matched) {
        (PathChange::Keep, _) => return Ok(None),
        (PathChange::Whole(path), _) => ("^.+$".to_owned(), path.to_string()),
        (PathChange::Prefix { from, to }, _) => {
            let slash = if to.ends_with('/') { "/?" } else { "" };
            (
                format!("^{}{slash}", regex::path_literal(from)),
                to.to_string(),
            )
        }
        (PathChange::Regex(change), _) => (
            regex::for_path(change.pattern(), field)?,
            change.replacement(),
        ),
        (PathChange::Template(change), PathCondition::Template(template)) => {
            let mut text = String::new();
            for (literal, segment) in change.parts() {
                text.push_str(literal);
                if let Some(segment) = segment {
                    let up_to_it = template.as_str().split('/').skip(1).take(segment + 1);
                    let group = up_to_it.filter(|it| it.starts_with('{')).count();
                    text.push_str(&format!("\\{group}"));
                }
            }
            (format!("^{}$", template_regex(template)), text)
        }
        (PathChange::Template(_), _) => {
            return Err(Refusal::new(field, "the route has no `path_template`"));
        }
    };
    Ok(Some(
        json!({"pattern": {"regex": pattern}, "substitution": text}),
    ))
}
