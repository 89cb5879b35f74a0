//! Finds the headers that an upstream trusts because the filter of one route sets them.
//!
//! The upstream cannot see which route a request took, so every route of the virtual host that
//! leads to it must remove a client's own values.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use super::route::Route;
use crate::kind::filter::RouteFilters;
use crate::kind::filter::ext_authz::HeaderPatterns;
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
    let mut lists = HashMap::<Vec<ResourceName>, Arc<HeaderPatterns>>::new();
    for route in routes {
        let trusting = upstreams(route).filter(|it| trusted.contains_key(*it));
        let trusting = Vec::from_iter(trusting.cloned());
        if trusting.is_empty() {
            continue;
        }
        let list = lists.entry(trusting).or_insert_with_key(|upstreams| {
            let names = upstreams.iter().flat_map(|it| &trusted[it]);
            let names = BTreeSet::from_iter(names.map(String::as_str));
            Arc::new(HeaderPatterns::from_iter(names))
        });
        route.filters = Arc::new(RouteFilters {
            upstream_identity: Some(list.clone()),
            ..RouteFilters::clone(&route.filters)
        });
    }
}

/// The route's Clusters and Services. All ports of a Service belong to one program.
fn upstreams(route: &Route) -> impl Iterator<Item = &ResourceName> {
    let targets = route.action.split().into_iter().flat_map(|it| &it.targets);
    targets.map(|target| match &target.cluster.service {
        Some(service) => &service.name,
        None => &target.cluster.name,
    })
}
