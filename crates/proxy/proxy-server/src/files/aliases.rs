//! Keeps another path of a file from evading the route or rule that protects it.
//!
//! Routes distinguish `/a@b` from `/a%40b`, and `/a/` from `/a/index.html`, but each pair names one
//! file. So a file is refused if one of its other paths matches an earlier route that is stricter,
//! or an `authorize` rule that the request's own path avoids. Later routes do not count: an
//! exception precedes the route that it is an exception to.

use std::borrow::Cow;
use std::sync::Arc;

use percent_encoding::{percent_decode_str, percent_encode_byte};
use proxy_config::RequestView;
use proxy_config::compiled::{Action, Candidate, Files, PathChange, Route, Router, Via};
use proxy_config::filter::authorize::Rule;
use proxy_config::filter::compress::Encoding;
use proxy_config::filter::{FilterConfig, FilterKind};
use smallvec::SmallVec;

use super::name::variant_suffix;

/// This many different characters are tried escaped and unescaped in every combination. Further
/// ones follow the last.
const VARIED_MAX: usize = 5;
/// The most parts of an extension, as in `en.html`. A rewrite can make any long path name a file.
const DOTS_MAX: usize = 2;

/// A request with its route, and the routes and filters of its listener.
pub(crate) struct RoutedRequest<'a> {
    pub(crate) router: &'a Router,
    pub(crate) listener_filters: &'a [Arc<FilterConfig>],
    pub(crate) route: &'a Route,
    pub(crate) view: RequestView<'a>,
}

pub(crate) fn is_protected(
    request: &RoutedRequest<'_>,
    files: &Files,
    candidate: &Candidate,
) -> bool {
    let (route, path) = (request.route, request.view.path);
    if route.index == 0 && route.filters.is_empty() && request.listener_filters.is_empty() {
        return false;
    }
    let full: Cow<'_, str> = match candidate.via {
        // The config names this file, whatever the path.
        Via::Fallback => return false,
        _ if matches!(route.rewrite.path, PathChange::Whole(_)) => return false,
        Via::Path => path.into(),
        _ => format!("{}{}", path.trim_end_matches('/'), candidate.text).into(),
    };
    spellings(&full).iter().any(|full| {
        let mut suffixes = Encoding::ALL.into_iter().map(variant_suffix);
        let plain = suffixes
            .find_map(|it| full.strip_suffix(it))
            .unwrap_or(full);
        let name = plain.rfind('/').map_or(0, |slash| slash + 1);
        let dots = plain[name..]
            .rmatch_indices('.')
            .take(DOTS_MAX)
            .map(|(at, _)| name + at);
        let shortened = dots.chain([name]).map(|at| plain.split_at(at));
        // A candidate such as `{path}/index.html` serves the file without a redirect.
        let appended = files.candidates.iter().filter(|it| it.via == Via::Suffix);
        let bare = appended.filter_map(|it| Some((plain.strip_suffix(&*it.text)?, &*it.text)));
        let mut aliases = shortened
            .chain(bare.filter(|it| !it.0.is_empty()))
            .chain([(&**full, ""), (plain, "")]);
        aliases.any(|(alias, omitted)| alias != path && protects(request, files, alias, omitted))
    })
}

/// Whether `alias` is protected. It names the file only on a route that would append `omitted`.
fn protects(request: &RoutedRequest<'_>, files: &Files, alias: &str, omitted: &str) -> bool {
    let (shared, route) = (request.listener_filters, request.route);
    let appends = |files: &Files| {
        omitted.is_empty()
            || files.candidates.iter().any(|it| {
                (it.via == Via::Suffix && it.text == omitted)
                    || (it.via != Via::Fallback && it.text.strip_prefix('/') == Some(omitted))
            })
    };
    let view = RequestView {
        path: alias,
        // HEAD reveals part of what a route for GET protects.
        method: "GET",
        ..request.view
    };
    let other = request.router.route(shared, &view);
    let earlier = other.map(|it| it.route).filter(|it| it.index < route.index);
    let is_stricter = earlier.is_some_and(|other| match &other.action {
        Action::Files(action) => appends(&action.files) && has_other_guard(request, other),
        Action::Forward(_) => omitted.is_empty() && has_other_guard(request, other),
        Action::Respond(response) => appends(files) && response.status >= 400,
        Action::Redirect(_) => false,
    });
    let evades_rule = |kind: &FilterKind| match kind {
        FilterKind::Authorize(policy) if !policy.dry_run => {
            let exceptions = policy
                .allow
                .iter()
                .flatten()
                .filter_map(|it| it.rule.unless.as_deref());
            let mut denials = policy.deny.iter().map(|it| &it.rule).chain(exceptions);
            denials.any(|rule| evades(rule, request.view.path, alias))
        }
        _ => false,
    };
    is_stricter || (appends(files) && route.filters.chain(shared).any(|it| evades_rule(&it.kind)))
}

/// Whether `other` has a filter that may deny access, and that the request has not passed.
fn has_other_guard(request: &RoutedRequest<'_>, other: &Route) -> bool {
    use FilterKind::{Compress, Cors, Fault, GrpcWeb, RateLimit};
    let shared = request.listener_filters;
    other.filters.chain(shared).any(|filter| {
        !matches!(
            filter.kind,
            Compress(_) | Cors(_) | Fault(_) | GrpcWeb(_) | RateLimit(_)
        ) && request
            .route
            .filters
            .chain(shared)
            .all(|it| it.kind != filter.kind)
    })
}

/// Whether a rule that denies is about `alias`, but not about `path`.
fn evades(rule: &Rule, path: &str, alias: &str) -> bool {
    let nested = rule.unless.as_ref().and_then(|it| it.unless.as_ref());
    rule.request
        .as_ref()
        .is_some_and(|it| it.path.matches(alias) && !it.path.matches(path))
        || nested.is_some_and(|it| evades(it, path, alias))
}

/// The normalized paths that decode like `path`, or like it in lower case, because a file system
/// may ignore case.
fn spellings(path: &str) -> SmallVec<Cow<'_, str>, 1> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte);
    if path
        .bytes()
        .all(|byte| is_plain(byte) && !byte.is_ascii_uppercase())
    {
        return SmallVec::from([path.into()]);
    }
    let decoded = Vec::from_iter(percent_decode_str(path));
    let mut varied = Vec::new();
    for &byte in &decoded {
        if byte.is_ascii_graphic()
            && !is_plain(byte)
            && !b"%?#\\".contains(&byte)
            && !varied.contains(&byte)
        {
            varied.push(byte);
        }
    }
    let spell = |bytes: &[u8], unescaped: u32| {
        let mut text = String::with_capacity(path.len());
        for &byte in bytes {
            let bit = varied
                .iter()
                .position(|it| *it == byte)
                .map(|at| 1_u32 << at.min(VARIED_MAX - 1));
            match is_plain(byte) || bit.is_some_and(|bit| unescaped & bit != 0) {
                true => text.push(byte.into()),
                false => text.push_str(percent_encode_byte(byte)),
            }
        }
        Cow::Owned(text)
    };
    let lower = decoded.to_ascii_lowercase();
    let choices = 0..1_u32 << varied.len().min(VARIED_MAX);
    let mut all =
        SmallVec::from_iter(choices.flat_map(|it| [spell(&decoded, it), spell(&lower, it)]));
    all.dedup();
    all
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_spelling_leads_to_the_configured_one(path in r"/(a|B|@|%40|\+|%2B|%20|%25|%C3){1,9}") {
            let configured = path.replace("%40", "@").replace('+', "%2B");
            prop_assert!(spellings(&path).iter().any(|it| *it == configured));
        }
    }
}
