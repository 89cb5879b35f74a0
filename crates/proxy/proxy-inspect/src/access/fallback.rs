//! Closes what an earlier config would open, for a node that runs it in place of a quarantined one.
//!
//! The quarantined config may crash the node, so as little of it is used as possible: the conditions
//! of its routes, and the parts of it that decide who may call a Service.

use std::collections::{BTreeMap, BTreeSet};

use proxy_config::resource::{MatchSpec, NodeSelector, RespondSpec, RouteSpec, Spec};
use proxy_config::{ConfigSet, Kind, Resource, ResourceId, validate_config};

use super::findings::{OpenedRoute, UNEXAMINED};
use super::{REMOVED_FIELD, analyse};

/// A label that no node has.
const CLOSED_LABEL: &str = "skein-closed-by-quarantine";

/// `fallback` without the access that it would open, compared with `quarantined`. A route that would
/// lose a protection responds with 503, and so does each route to such a Cluster. A Listener that
/// would lose one stays closed. Secrets keep their newer values.
pub fn closed_fallback(fallback: &ConfigSet, quarantined: &ConfigSet) -> ConfigSet {
    let mut closed = with_newer_secrets(fallback, quarantined);
    let (openings, routes) = analyse(quarantined, &closed);
    let mut whole = BTreeSet::new();
    for opening in openings.into_iter().filter(|it| !it.is_grant) {
        match opening.id.split('-').next() {
            Some(REMOVED_FIELD) => {}
            Some(UNEXAMINED) => whole.extend(fallback.changed_since(quarantined)),
            _ if opening.resource.kind == Kind::VirtualHost => {}
            _ => drop(whole.insert(opening.resource)),
        }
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
            // The virtual host that protects this Service's calls does not exist yet.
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
    let is_policy = |id: &ResourceId| {
        use Kind::{Authorization, Defaults, Segment, Service};
        matches!(id.kind, Authorization | Defaults | Segment | Service)
    };
    if whole.iter().any(is_policy) {
        keep_policy(&mut closed, quarantined, &whole);
    }
    closed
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
            body: "this route is closed while the node runs an earlier config\n".to_owned(),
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

/// A version of `resource` that serves nothing, if it is of a kind that serves traffic.
fn close(resource: &Resource) -> Option<Resource> {
    let mut closed = resource.clone();
    match &mut closed.spec {
        Spec::VirtualHost(spec) => {
            spec.routes = vec![unavailable(MatchSpec::default())];
            (spec.filters, spec.error_pages, spec.expect) = Default::default();
            spec.headers = Default::default();
        }
        Spec::Cluster(spec) => {
            let sharing = std::mem::take(spec);
            spec.edge_namespaces = sharing.edge_namespaces;
            spec.withdrawn_namespaces = sharing.withdrawn_namespaces;
        }
        // Virtual hosts refer to it, so it cannot be removed.
        Spec::Listener(_) => {
            let mut labels = match resource.nodes() {
                Some(NodeSelector::Labels(labels)) => labels.clone(),
                _ => BTreeMap::new(),
            };
            labels.insert(CLOSED_LABEL.to_owned(), "true".to_owned());
            closed.metadata.nodes = Some(NodeSelector::Labels(labels));
        }
        _ => return None,
    }
    Some(closed)
}

/// Takes the rules for calls from `quarantined`, so that the callers that it allows keep working, and
/// the settings of the Defaults that close ports, files and namespaces.
fn keep_policy(closed: &mut ConfigSet, quarantined: &ConfigSet, opened: &BTreeSet<ResourceId>) {
    for id in Vec::from_iter(quarantined.changed_since(closed)) {
        let is_rule = matches!(id.kind, Kind::Authorization | Kind::Segment);
        match quarantined.resource(&id) {
            None if is_rule => drop(closed.remove(&id)),
            Some(newer) if is_rule || (id.kind == Kind::Service && opened.contains(&id)) => {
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
    }
    closed.insert(defaults);
}
