//! Finds the headers that an upstream trusts because the filter of one route sets them.
//!
//! The upstream cannot see which route a request took, so every route of the virtual host that
//! leads to it must remove a client's own values.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::route::Route;
use crate::kind::filter::credentials::Source;
use crate::kind::filter::ext_authz::HeaderPatterns;
use crate::kind::filter::{FilterKind, RouteFilters};
use crate::value::name::ResourceName;

/// Sets [`RouteFilters::upstream_identity`] in the routes that need it.
pub(super) fn share(routes: &mut [Route]) {
    let mut trusted = HashMap::<ResourceName, BTreeSet<String>>::new();
    for route in &*routes {
        let filters = route.filters.own.iter();
        for name in filters.flat_map(|it| it.kind.identity_headers()) {
            for upstream in upstreams(route) {
                let names = trusted.entry(upstream.clone()).or_default();
                names.insert(name.to_owned());
            }
        }
    }
    if trusted.is_empty() {
        return;
    }
    let mut previous = None::<Arc<HeaderPatterns>>;
    for route in routes {
        let names = upstreams(route).filter_map(|it| trusted.get(it)).flatten();
        let mut names = BTreeSet::from_iter(names.map(String::as_str));
        // The removal comes before the filters, which would then find no credentials.
        for read in credential_headers(&route.filters) {
            names.retain(|it| !HeaderPatterns::from_iter([*it]).matches_lookalike(read));
        }
        if names.is_empty() {
            continue;
        }
        previous.take_if(|it| !it.iter().eq(names.iter().copied()));
        let list = previous.get_or_insert_with(|| Arc::new(HeaderPatterns::from_iter(names)));
        route.filters = Arc::new(RouteFilters {
            upstream_identity: Some(list.clone()),
            ..RouteFilters::clone(&route.filters)
        });
    }
}

/// The route's Clusters and Services, with its mirrors. All ports of a Service belong to one program.
fn upstreams(route: &Route) -> impl Iterator<Item = &ResourceName> {
    let targets = route.action.split().into_iter().flat_map(|it| &it.targets);
    let mirrors = route.mirror.iter().map(|it| &it.cluster);
    let clusters = targets.map(|it| &it.cluster).chain(mirrors);
    clusters.map(|cluster| {
        cluster
            .service
            .as_ref()
            .map_or(&cluster.name, |it| &it.name)
    })
}

/// The headers in which the route's filters, and those of its host, look for credentials.
fn credential_headers(filters: &RouteFilters) -> Vec<&str> {
    let mut names = Vec::new();
    for filter in filters.chain(&[]) {
        let policy = match &filter.kind {
            FilterKind::ApiKey(settings) => &settings.policy,
            FilterKind::BasicAuth(settings) => &settings.policy,
            FilterKind::Jwt(settings) => &settings.policy,
            FilterKind::ExtAuthz(settings) => {
                names.extend(settings.request_headers.iter());
                continue;
            }
            _ => continue,
        };
        for source in &policy.sources {
            if let Source::Header { name, .. } = source {
                names.push(name.as_str());
            }
        }
    }
    names
}
