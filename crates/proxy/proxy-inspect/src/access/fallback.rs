//! Closes what an earlier config would open, for a node that runs it in place of a quarantined one.
//!
//! The quarantined config may crash the node, so as little of it is used as possible: the conditions
//! of its routes, and the parts of it that decide who may call a Service.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::resource::{MatchSpec, RespondSpec, RouteSpec, Spec};
use proxy_config::{ConfigSet, Kind, Resource, ResourceId, validate_config};

use super::findings::{OpenedRoute, UNEXAMINED};
use super::{REMOVED_FIELD, analyse};

/// `fallback` without the access that it would open, compared with `quarantined`. A route that would
/// lose a protection responds with 503, and so does each route to such a Cluster. A Listener that
/// would lose one stays closed. Secrets keep their newer values.
pub fn closed_fallback(fallback: &ConfigSet, quarantined: &ConfigSet) -> ConfigSet {
    let mut closed = with_newer_secrets(fallback, quarantined);
    let (mut whole, mut routes) = opened_parts(&closed, quarantined);
    if !whole.is_empty() {
        keep_policy(&mut closed, quarantined, &whole);
        (whole, routes) = opened_parts(&closed, quarantined);
    }
    let mut by_site = BTreeMap::<_, Vec<_>>::new();
    for route in &routes {
        by_site.entry(&route.site).or_default().push(route);
    }
    for (site, routes) in by_site {
        let resource = match fallback.resource(site) {
            Some(host) if site.kind == Kind::VirtualHost => {
                close_routes(host, &routes, quarantined)
            }
            // The virtual host that protects this Service's calls is only in the quarantined config.
            _ if site.kind == Kind::Service => (routes.iter())
                .find_map(|it| quarantined.resource(&it.former.as_ref()?.0))
                .and_then(|host| close(host)),
            _ => None,
        };
        resource.into_iter().for_each(|it| closed.insert(it));
    }
    for resource in whole.iter().filter_map(|id| close(fallback.resource(id)?)) {
        closed.insert(resource);
    }
    remove_listeners(&mut closed, |id| whole.contains(id));
    // A resource that does not link would keep the version that the node runs, which may be open.
    if closed.changed_since(fallback).next().is_some() && validate_config(&closed).is_err() {
        closed = fallback.clone();
        remove_listeners(&mut closed, |_| true);
        keep_policy(&mut closed, quarantined, &whole);
    }
    closed
}

/// The resources of `fallback` that lose a protection as a whole, and its routes that lose one.
fn opened_parts(
    fallback: &ConfigSet,
    quarantined: &ConfigSet,
) -> (BTreeSet<ResourceId>, BTreeSet<OpenedRoute>) {
    let (openings, routes) = analyse(&quarantined.into(), &fallback.into());
    let mut whole = BTreeSet::new();
    for opening in openings.into_iter().filter(|it| !it.is_grant) {
        match opening.id.split('-').next() {
            Some(REMOVED_FIELD) => {}
            Some(UNEXAMINED) => whole.extend(fallback.changed_since(quarantined)),
            _ if opening.resource.kind == Kind::VirtualHost => {}
            _ => drop(whole.insert(opening.resource)),
        }
    }
    (whole, routes)
}

/// Also removes them from the virtual hosts that name them.
fn remove_listeners(config: &mut ConfigSet, is_removed: impl Fn(&ResourceId) -> bool) {
    let (before, kind) = (config.clone(), Kind::Listener);
    for id in before.of_kind(kind).map(|it| it.id()).filter(&is_removed) {
        config.remove(&id);
    }
    for original in before.of_kind(Kind::VirtualHost) {
        let mut host = Resource::clone(original);
        let Spec::VirtualHost(spec) = &mut host.spec else {
            continue;
        };
        let Some(listeners) = &mut spec.listeners else {
            continue;
        };
        listeners.retain(|it| {
            let name = it.resolve(original.namespace());
            !is_removed(&ResourceId { kind, name })
        });
        if listeners.is_empty() {
            config.remove(&original.id());
        } else {
            config.insert(host);
        }
    }
}

/// A rotated Secret may have leaked. The old values stay only if the config needs one that is gone.
fn with_newer_secrets(fallback: &ConfigSet, quarantined: &ConfigSet) -> ConfigSet {
    let mut newer = fallback.clone();
    for id in (fallback.changed_since(quarantined)).filter(|id| id.kind == Kind::Secret) {
        if let (Some(_), Some(secret)) = (fallback.resource(&id), quarantined.resource(&id)) {
            newer.insert(Resource::clone(secret));
        }
    }
    let is_changed = newer.changed_since(fallback).next().is_some();
    if is_changed && validate_config(&newer).is_err() {
        return fallback.clone();
    }
    newer
}

fn unavailable(matches: MatchSpec) -> RouteSpec {
    RouteSpec {
        matches,
        respond: Some(Box::new(RespondSpec {
            status: 503,
            body: "temporarily unavailable\n".to_owned(),
            headers: BTreeMap::new(),
        })),
        ..RouteSpec::default()
    }
}

/// Puts a 503 before each opened route of `host`, for the narrower of it and the route that took its
/// requests in `quarantined`.
fn close_routes(
    host: &Resource,
    opened: &[&OpenedRoute],
    quarantined: &ConfigSet,
) -> Option<Resource> {
    let former_conditions = |route: &OpenedRoute| {
        let (site, index) = route.former.as_ref().filter(|_| route.is_former_narrower)?;
        match &quarantined.resource(site)?.spec {
            Spec::VirtualHost(spec) => Some(spec.routes.get(*index)?.matches.clone()),
            _ => None,
        }
    };
    let mut host = host.clone();
    let Spec::VirtualHost(spec) = &mut host.spec else {
        return None;
    };
    // They are sorted, so inserting from the end keeps the indexes of the others valid.
    for same_route in opened.chunk_by(|a, b| a.index == b.index).rev() {
        let index = same_route[0].index;
        let own = spec.routes.get(index)?.matches.clone();
        let narrower: Option<Vec<_>> = same_route.iter().map(|it| former_conditions(it)).collect();
        let closing = narrower.unwrap_or_else(|| vec![own]).into_iter();
        spec.routes.splice(index..index, closing.map(unavailable));
    }
    spec.expect.clear();
    Some(host)
}

/// A version of `resource` that serves nothing, if it is a virtual host or a Cluster.
fn close(resource: &Resource) -> Option<Resource> {
    let mut closed = resource.clone();
    match &mut closed.spec {
        Spec::VirtualHost(spec) => {
            spec.routes = vec![unavailable(MatchSpec::default())];
            (spec.filters, spec.error_pages, spec.expect) = Default::default();
            spec.headers = Default::default();
        }
        Spec::Cluster(spec) => {
            let original = std::mem::take(spec);
            spec.edge_namespaces = original.edge_namespaces;
            spec.withdrawn_namespaces = original.withdrawn_namespaces;
            spec.subsets = original.subsets;
        }
        _ => return None,
    }
    Some(closed)
}

/// Takes the rules for calls from `quarantined`, so that the callers that it allows keep working, and
/// the settings of the Defaults that close ports, files and namespaces, or limit the trust in proxies.
fn keep_policy(closed: &mut ConfigSet, quarantined: &ConfigSet, opened: &BTreeSet<ResourceId>) {
    for id in Vec::from_iter(quarantined.changed_since(closed)) {
        let is_rule = matches!(id.kind, Kind::Authorization | Kind::Segment);
        // The rules may refer to a Service that the fallback lacks.
        let is_needed =
            id.kind == Kind::Service && (opened.contains(&id) || closed.resource(&id).is_none());
        match quarantined.resource(&id) {
            None if is_rule => drop(closed.remove(&id)),
            Some(newer) if is_rule || is_needed => {
                closed.insert(Resource::clone(newer));
            }
            _ => {}
        }
    }
    let of = |set: &ConfigSet| {
        let stored = set.resource(&ResourceId::defaults());
        stored.map_or_else(Resource::empty_defaults, |it| Resource::clone(it))
    };
    let (mut defaults, newer) = (of(closed), of(quarantined));
    if let (Spec::Defaults(spec), Spec::Defaults(newer)) = (&mut defaults.spec, newer.spec) {
        spec.authorization = newer.authorization;
        spec.bind_ipv6 = newer.bind_ipv6;
        spec.links_leave_root = newer.links_leave_root;
        spec.namespaces = newer.namespaces;
        spec.trusted_proxies = newer.trusted_proxies;
        spec.trusted_hops = newer.trusted_hops;
    }
    if defaults != of(closed) {
        closed.insert(defaults);
    }
}
