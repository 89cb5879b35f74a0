//! Judges a redirect by where it leads.

use std::collections::HashSet;

use http::Method;
use proxy_config::compiled::Split;

use super::files::has_own_content;
use super::trace::{End, Landing, Trace};
use super::upstream::Upstreams;
use crate::sample::Sample;
use crate::sample::redacted::Field;

/// A path is shown up to a segment of this length that has a digit, because it may be a token.
const TOKEN_BYTES_MIN: usize = 16;

/// The hosts and paths that upstreams have served.
pub(super) type ServedUrls<'a> = HashSet<(&'a str, &'a str)>;

pub(super) enum Target {
    Works,
    /// Only a request would show whether it works.
    Untested,
    /// It leaves this node's config, or cannot be followed.
    Elsewhere,
    /// The text describes the response.
    Dead(String),
}

pub(super) fn served_urls(sample: &Sample) -> ServedUrls<'_> {
    let shapes = sample.groups.iter().flat_map(|it| &it.shapes);
    shapes
        .filter_map(|it| it.request())
        .filter(|it| matches!(it.upstream_status, Some(200..=299 | 304)))
        .map(|it| (&*it.host, &*it.path))
        .collect()
}

/// What a client gets at the end of the redirects of `new`, compared with what `old` serves.
pub(super) fn target(
    old: &Trace<'_>,
    new: &Trace<'_>,
    upstreams: &Upstreams<'_>,
    served: &ServedUrls<'_>,
) -> Target {
    let is_empty = |split: &Split| {
        split
            .shares()
            .all(|(it, _)| upstreams.has_endpoints(it) == Some(false))
    };
    let keys =
        |split: &Split| Vec::from_iter(split.targets.iter().map(|it| it.cluster.key.clone()));
    match &new.landing {
        None | Some(Landing::Loop) => Target::Elsewhere,
        Some(Landing::Fail(text)) => Target::Dead(text.clone()),
        Some(Landing::Fallback) if has_own_content(old) => Target::Dead("the fallback".into()),
        Some(Landing::Fallback | Landing::Local) => Target::Works,
        Some(Landing::Forward { split, .. }) if is_empty(split) => Target::Dead("503".into()),
        Some(Landing::Forward {
            split,
            host,
            path,
            upstream_path,
        }) => {
            let is_same = *upstream_path == old.upstream_path
                && matches!(&old.end, End::Forward(before) if keys(before) == keys(split));
            match is_same || served.contains(&(host.as_str(), path.as_str())) {
                true => Target::Works,
                false => Target::Untested,
            }
        }
    }
}

/// Why a request that is served today would be lost even if the target works.
pub(super) fn obstacle(new: &Trace<'_>, status: u16, location: &str) -> Option<&'static str> {
    let request = new.shape.request()?;
    let url = location.split(['?', '#']).next()?.trim_end_matches('/');
    let last = request.path.trim_end_matches('/').rsplit('/').next()?;
    let host = url.split_once("://").and_then(|it| it.1.split('/').next());
    let is_program = new.shape.call().is_some()
        || matches!(request.method, Method::OPTIONS | Method::CONNECT)
        || request.header("upgrade").is_some()
        || request
            .header("content-type")
            .is_some_and(|it| it.starts_with("application/grpc"));
    let has_credentials = request.redacted.has(Field::Header("authorization")) != Some(false);
    super::upstream::first([
        (is_program, "such a client does not follow"),
        (
            status < 307 && !request.method.is_safe(),
            "loses the method",
        ),
        (
            has_credentials && host.is_some_and(|it| it != request.host),
            "loses the credentials",
        ),
        (!new.names_path && !url.ends_with(last), "loses the path"),
    ])
}

/// `location` without what differs for each request: the end that it shares with `path`.
pub(super) fn describe(location: &str, path: &str) -> String {
    let url = location.split(['?', '#']).next().unwrap_or_default();
    let segments = Vec::from_iter(url.split('/'));
    let origin = if url.contains("://") { 3 } else { 1 };
    let own = &segments[origin..];
    let shared = own
        .iter()
        .rev()
        .zip(path.rsplit('/'))
        .take_while(|(own, old)| *own == old)
        .count();
    let shown = own[..own.len() - shared]
        .iter()
        .take_while(|it| !is_token(it))
        .count();
    segments[..origin + shown].join("/") + if shown < own.len() { "/*" } else { "" }
}

pub(super) fn is_token(segment: &str) -> bool {
    segment.len() >= TOKEN_BYTES_MIN && segment.contains(|it: char| it.is_ascii_digit())
}
