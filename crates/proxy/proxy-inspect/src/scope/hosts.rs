//! Compares two versions of a virtual host, and finds the routes and domains that overlap.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proxy_config::resource::{RouteSpec, VirtualHostSpec};
use proxy_config::{Authority, Domain, PathCondition};

/// With more changed routes, the whole host counts as changed.
const CHANGED_ROUTES_MAX: usize = 256;

/// Positions in one version's routes.
pub(super) struct ChangedRoutes {
    /// Those that the other version lacks, or has with other settings or in another order.
    pub(super) changed: BTreeSet<usize>,
    /// Those that may get the requests of a changed route in the other version, or the clients of
    /// a changed redirect.
    pub(super) fallbacks: Vec<usize>,
}

/// `None` if the change affects all routes.
pub(super) fn changed_routes(
    own: &VirtualHostSpec,
    other: &VirtualHostSpec,
) -> Option<ChangedRoutes> {
    let VirtualHostSpec {
        listeners: _,
        domains,
        filters,
        routes,
        headers,
        error_pages,
        buffering,
        access_log,
        tracing,
        escaped_slashes,
        expect: _,
    } = own;
    if (domains, filters, headers) != (&other.domains, &other.filters, &other.headers)
        || *buffering != other.buffering
        || *error_pages != other.error_pages
        || (access_log, tracing) != (&other.access_log, &other.tracing)
        || *escaped_slashes != other.escaped_slashes
        || matching_filters(own) != matching_filters(other)
    {
        return None;
    }
    let counterparts = counterparts(routes, &other.routes);
    let is_edited =
        |index: &usize| counterparts[*index].is_none_or(|at| other.routes[at] != routes[*index]);
    let mut changed: BTreeSet<usize> = (0..routes.len()).filter(is_edited).collect();
    // A route that has overtaken another may take its requests.
    let (mut takers, mut earliest_after) = (Vec::new(), usize::MAX);
    for (index, counterpart) in counterparts.iter().enumerate().rev() {
        match *counterpart {
            Some(at) if at < earliest_after => earliest_after = at,
            _ => takers.push((index, routes[index].matches.compile().path)),
        }
    }
    changed.extend(takers.iter().map(|(index, _)| index));
    if changed.len() > CHANGED_ROUTES_MAX {
        return None;
    }
    let redirects = Vec::from_iter(changed.iter().filter_map(|index| {
        let was = counterparts[*index].and_then(|at| other.routes[at].redirect.as_ref());
        routes[*index]
            .redirect
            .as_ref()
            .filter(|it| was != Some(it))
    }));
    let is_fallback = |index: &usize| {
        let path = routes[*index].matches.compile().path;
        takers
            .iter()
            .any(|(at, taken)| at < index && may_overlap(taken, &path))
            || (redirects.iter())
                .any(|it| it.path.as_ref().is_none_or(|to| path.matches(to.as_str())))
    };
    let fallbacks = (0..routes.len()).filter(is_fallback).collect();
    Some(ChangedRoutes { changed, fallbacks })
}

/// Whether any route has `cors` or `grpc_web`, which change what the other routes match.
fn matching_filters(host: &VirtualHostSpec) -> [bool; 2] {
    let filters = || host.routes.iter().flat_map(|it| &it.filters);
    [
        filters().any(|it| it.cors.is_some()),
        filters().any(|it| it.grpc_web.is_some()),
    ]
}

/// For each route, the position of the one in `others` with the same conditions.
fn counterparts(routes: &[RouteSpec], others: &[RouteSpec]) -> Vec<Option<usize>> {
    let key = |route: &RouteSpec| {
        serde_json::to_vec(&route.matches).expect("every field has a JSON form")
    };
    let mut positions = BTreeMap::<_, VecDeque<usize>>::new();
    for (index, route) in others.iter().enumerate() {
        positions.entry(key(route)).or_default().push_back(index);
    }
    routes
        .iter()
        .map(|it| positions.get_mut(&key(it))?.pop_front())
        .collect()
}

fn may_overlap(one: &PathCondition, other: &PathCondition) -> bool {
    match (one, other) {
        (PathCondition::Exact(path), rest) | (rest, PathCondition::Exact(path)) => {
            rest.matches(path)
        }
        _ => head(one).starts_with(head(other)) || head(other).starts_with(head(one)),
    }
}

/// What every matching path starts with.
fn head(path: &PathCondition) -> &str {
    let head = match path {
        PathCondition::Any => "",
        PathCondition::Prefix(path) | PathCondition::Exact(path) => path,
        PathCondition::Template(template) => template.head(),
        PathCondition::Regex(pattern) => pattern.head().unwrap_or_default(),
    };
    head.trim_end_matches('/')
}

/// Whether requests for `domain` may go to `fallback` when no host lists `domain`.
pub(super) fn falls_back_to(domain: &Authority, fallback: &Authority) -> bool {
    let shares_port = domain
        .port
        .zip(fallback.port)
        .is_none_or(|(one, other)| one == other);
    shares_port
        && match (&domain.domain, &fallback.domain) {
            (Domain::Exact(name), pattern) => pattern.matches(name),
            (Domain::Suffix(long), Domain::Suffix(short)) => long.ends_with(&**short),
            (Domain::Prefix(long), Domain::Prefix(short)) => long.starts_with(&**short),
            (_, Domain::Any) | (Domain::Suffix(_), Domain::Prefix(_)) => true,
            _ => false,
        }
}
