//! Enters the filters' own predictions in a trace, and compares those of two traces.

use std::sync::Arc;

use mesh_report::report::Outcome;
use proxy_config::compiled::{HeaderChange, Protocol};
use proxy_config::filter::rate_limit::Quota;
use proxy_config::filter::{FilterConfig, FilterKind};
use proxy_filters::predict::{Input, Prediction, SampledRequest, Step};

use super::request::ReplayedRequest;
use super::trace::{End, Failure, Scope, Trace};
use crate::sample::redacted::Field;

/// Passes a request, or a connection, through `filters`. Returns a successful reply of one of them.
pub(super) fn pass<'a>(
    trace: &mut Trace<'a>,
    filters: impl Iterator<Item = &'a Arc<FilterConfig>>,
    request: Option<&ReplayedRequest<'_>>,
) -> Result<Option<End<'a>>, Failure> {
    let tls = trace.listener.and_then(|it| it.tls.as_ref());
    let input = Input {
        request: request.map(|it| it as &dyn SampledRequest),
        route: trace.route.map(|it| &**it),
        client: request.map_or(Some(trace.shape.ends.peer), |it| it.view.client),
        verifies_clients: tls.is_some_and(|it| it.client.is_some()),
        verifier: trace.verifier_today,
        now: trace.node.now(),
    };
    trace.filters = Prediction::new(&Vec::from_iter(filters.map(|it| &**it)), input);
    for &(filter, step) in &trace.filters.steps {
        let denial = |status, reason: &str| {
            let text = format!("{reason} filter {}", filter.id);
            let failure = match request {
                Some(_) => Failure::status(status, &text),
                None => Failure::new(Outcome::ClientError, Scope::Request, text),
            };
            failure.deliberate()
        };
        match step {
            Step::Pass => {}
            Step::Unknown => trace.undecided_filters.push(filter),
            Step::Reply => return Ok(Some(End::Respond(200))),
            Step::Deny { status, reason } => {
                return Err(denial(status, reason));
            }
            Step::Abort(status, share) => {
                let passed = 1.0 - trace.aborted.as_ref().map_or(0.0, |(share, _)| *share);
                trace.aborted = Some((1.0 - passed * (1.0 - share), denial(status, "injected by")));
            }
        }
    }
    Ok(None)
}

fn kinds<'a>(trace: &Trace<'a>) -> Vec<&'a FilterKind> {
    trace
        .filters
        .steps
        .iter()
        .map(|&(it, _)| &it.kind)
        .collect()
}

/// The first filter whose decision is unknown, and may not be the one that it makes today.
pub(super) fn undecided<'a>(old: &Trace<'_>, new: &Trace<'a>) -> Option<&'a FilterConfig> {
    new.undecided_filters.iter().copied().find(|&filter| {
        let decides_alike = |today: &FilterConfig| {
            today.kind == filter.kind
                // A session is bound to the filter's id.
                && (today.id == filter.id || !matches!(filter.kind, FilterKind::Oidc(_)))
                && quota(old, today) == quota(new, filter)
                && editors(old, today) == editors(new, filter)
        };
        new.lacks_forwarded_headers != old.lacks_forwarded_headers
            || !old.undecided_filters.iter().copied().any(decides_alike)
    })
}

/// The limits of the plan that a `rate_limit` selects, if that is known.
fn quota(trace: &Trace<'_>, filter: &FilterConfig) -> Option<Quota> {
    let mut charges = trace.filters.charges.iter();
    Some(charges.find(|it| it.filter.id == filter.id)?.quota)
}

/// The filters before `filter` that may set the user, the claims or the headers that it reads.
fn editors<'a>(trace: &Trace<'a>, filter: &FilterConfig) -> Vec<&'a FilterKind> {
    use FilterKind::{ApiKey, BasicAuth, ExtAuthz, Jwt, Oidc, Wasm};
    let all = trace.undecided_filters.iter().copied();
    all.take_while(|it| it.id != filter.id)
        .map(|it| &it.kind)
        .filter(|it| {
            matches!(
                it,
                ApiKey(_) | BasicAuth(_) | ExtAuthz(_) | Jwt(_) | Oidc(_) | Wasm(_)
            )
        })
        .collect()
}

/// Describes a filter that is removed or skipped, and that no other of its type replaces.
pub(super) fn removed(old: &Trace<'_>, new: &Trace<'_>) -> Option<String> {
    let (before, after) = (kinds(old), kinds(new));
    let (filter, _) = old.filters.steps.iter().find(|(filter, _)| {
        let mut similar = after
            .iter()
            .filter(|it| it.type_name() == filter.kind.type_name());
        !similar.any(|it| **it == filter.kind || !before.contains(it))
    })?;
    Some(format!("without filter {}", filter.id))
}

/// Describes any other difference between the chains.
pub(super) fn changed(old: &Trace<'_>, new: &Trace<'_>) -> Option<String> {
    let before = kinds(old);
    match new
        .filters
        .steps
        .iter()
        .find(|(it, _)| !before.contains(&&it.kind))
    {
        Some((filter, _)) => Some(format!("passes the new settings of filter {}", filter.id)),
        None => (before != kinds(new)).then(|| "passes its filters in another order".to_owned()),
    }
}

/// The failure of a cross-origin request whose response a browser would hide from its script.
/// `is_same_end` is set if the response would come from where it does today.
pub(super) fn lost_cors(old: &Trace<'_>, new: &Trace<'_>, is_same_end: bool) -> Option<Failure> {
    let (request, (before, was_allowed)) = (old.shape.request()?, old.filters.cors?);
    let origin = request.header("origin")?;
    let is_checked = origin
        .split_once("://")
        .is_none_or(|it| it.1 != request.host)
        && request.header("upgrade").is_none()
        && request.header("sec-fetch-site") != Some("same-origin")
        && request
            .header("sec-fetch-mode")
            .is_none_or(|it| it == "cors");
    if !was_allowed || !is_checked || may_write_cors(new) {
        return None;
    }
    let has_cookie = request.redacted.has(Field::Header("cookie")) == Some(true);
    let lost = match new.filters.cors {
        Some((_, false)) => "the origin",
        Some((after, _)) if has_cookie && before.credentials && !after.credentials => {
            "cookies from"
        }
        None if is_same_end && !request.notes.as_ref()?.had_cors_headers? => "the origin",
        _ => return None,
    };
    let text = format!("blocked by browsers: CORS no longer allows {lost} {origin}");
    Some(Failure::request(Outcome::Served, text))
}

/// Whether a header edit or a plugin may take the place of the filter.
fn may_write_cors(trace: &Trace<'_>) -> bool {
    let routed = trace.route.into_iter().flat_map(|it| &it.headers);
    let mut levels = Vec::from_iter(routed.map(|it| &**it));
    if let Some(Protocol::Http(http)) = trace.listener.map(|it| &it.protocol) {
        levels.push(&http.headers);
    }
    if let End::Forward(split) = &trace.end {
        levels.extend(split.targets.iter().map(|it| &it.cluster.headers));
    }
    let mut edits = levels
        .iter()
        .flat_map(|it| it.response.iter().chain(&it.response_on_success));
    kinds(trace).iter().any(|it| matches!(it, FilterKind::Wasm(_)))
        || edits.any(|edit| {
            use HeaderChange::{Add, AddIfAbsent, Set};
            matches!(edit, Set(name, _) | Add(name, _) | AddIfAbsent(name, _) if name == "access-control-allow-origin")
        })
}
