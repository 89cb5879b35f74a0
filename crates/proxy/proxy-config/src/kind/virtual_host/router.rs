//! The HTTP router: selects the virtual host by the request's host, then its first matching route.
//!
//! The cost of a lookup depends on the request, not on the number of hosts and routes; `matching`
//! lists the exceptions. The caller normalizes the path.

mod escaped_slash;
mod letter_case;
mod preflight;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use imbl::OrdMap;

use crate::kind::filter::FilterConfig;
use crate::kind::virtual_host::route::Route;
use crate::matching::RequestView;
use crate::matching::conditions::Conditions;
use crate::matching::table::RouteTable;
use crate::policy::telemetry::Telemetry;
use crate::value::host::{Authority, Domain, split_host};
use crate::value::name::ResourceName;
use crate::value::path::EscapedSlashes;
use crate::value::service_host::hosts_of;

/// A persistent map with fixed hash keys, for the same reason as `matching::HashMap`.
type HostMap = imbl::GenericHashMap<
    Arc<str>,
    Arc<VirtualHost>,
    std::hash::BuildHasherDefault<std::hash::DefaultHasher>,
    imbl::shared_ptr::DefaultSharedPtr,
>;

/// The result of routing a request.
#[derive(Debug, Clone, Copy)]
pub struct RouteMatch<'a> {
    /// The route.
    pub route: &'a Arc<Route>,
    /// The virtual host that it belongs to.
    pub virtual_host: &'a Arc<VirtualHost>,
    /// The request is a CORS preflight that does not match the route itself. Only the route's
    /// filters may respond to it, never its action.
    pub is_filters_only: bool,
}

/// A compiled virtual host.
#[derive(Debug)]
pub struct VirtualHost {
    /// Overrides the listener's setting.
    pub escaped_slashes: Option<EscapedSlashes>,
    /// Applies to the requests that match no route.
    pub telemetry: Telemetry,
    name: ResourceName,
    domains: Box<[Authority]>,
    routes: Box<[Arc<Route>]>,
    table: Arc<RouteTable>,
    /// `table` with its paths in lower case, if access depends on the path.
    lowercase_table: Option<Arc<RouteTable>>,
    /// Whether the virtual host or any of its routes has a `cors` filter.
    has_cors: bool,
    /// The same for `grpc_web`.
    has_grpc_web: bool,
}

impl VirtualHost {
    /// A virtual host whose routes are tried in the given order.
    pub fn new(
        name: ResourceName,
        domains: impl IntoIterator<Item: Into<Authority>>,
        routes: Vec<(Conditions, Arc<Route>)>,
    ) -> Self {
        let (conditions, routes): (Vec<_>, Vec<_>) = routes.into_iter().unzip();
        let table = Arc::new(RouteTable::new(conditions));
        Self {
            escaped_slashes: None,
            telemetry: Telemetry::default(),
            name,
            domains: domains.into_iter().map(Into::into).collect(),
            has_cors: preflight::has_cors(&routes),
            has_grpc_web: has_grpc_web(&routes),
            lowercase_table: letter_case::lowercase_table(&routes, &table),
            routes: routes.into(),
            table,
        }
    }

    /// This virtual host with new routes that have the same conditions in the same order. Shares
    /// the index.
    pub(crate) fn with_routes(&self, routes: Vec<Arc<Route>>) -> Self {
        debug_assert_eq!(
            routes.len(),
            self.routes.len(),
            "the number of routes must not change"
        );
        Self {
            escaped_slashes: self.escaped_slashes,
            telemetry: self.telemetry.clone(),
            name: self.name.clone(),
            domains: self.domains.clone(),
            has_cors: preflight::has_cors(&routes),
            has_grpc_web: has_grpc_web(&routes),
            routes: routes.into(),
            table: self.table.clone(),
            lowercase_table: self.lowercase_table.clone(),
        }
    }

    #[cfg(test)]
    pub(crate) fn shares_index_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.table, &other.table)
    }

    /// The virtual host's name.
    pub fn name(&self) -> &ResourceName {
        &self.name
    }

    /// The domains that it serves.
    pub fn domains(&self) -> &[Authority] {
        &self.domains
    }

    /// The routes with their conditions, in config order.
    pub fn routes(&self) -> impl ExactSizeIterator<Item = (&Conditions, &Arc<Route>)> {
        self.table.conditions().iter().zip(&self.routes)
    }

    /// The route at this position.
    pub fn route_at(&self, index: usize) -> Option<&Arc<Route>> {
        self.routes.get(index)
    }

    /// The filters that the virtual host defines for all its routes.
    pub fn own_filters(&self) -> &[Arc<FilterConfig>] {
        self.routes.first().map_or(&[], |route| &route.filters.host)
    }

    /// The filters of the virtual host, then those of each route.
    pub fn filters(&self) -> impl Iterator<Item = &Arc<FilterConfig>> {
        let of_routes = self.routes.iter().flat_map(|route| &*route.filters.own);
        self.own_filters().iter().chain(of_routes)
    }

    /// The first route that matches.
    pub fn route(&self, request: &RequestView<'_>) -> Option<&Arc<Route>> {
        self.route_with_filters(&[], request)
    }

    /// The same on a listener with these filters.
    pub fn route_with_filters(
        &self,
        listener: &[Arc<FilterConfig>],
        request: &RequestView<'_>,
    ) -> Option<&Arc<Route>> {
        let index = self.table.route(request, self.serves_grpc_web(listener));
        Some(&self.routes[index?])
    }

    /// Whether `match.grpc` also matches gRPC-Web calls. It does on all routes if any may translate
    /// them, so that no call passes a protected route and is translated by a later one.
    pub fn serves_grpc_web(&self, listener: &[Arc<FilterConfig>]) -> bool {
        self.has_grpc_web || listener.iter().any(|filter| filter.kind.is_grpc_web())
    }

    /// The routes that can never match, each as its index and the index of the earlier route that
    /// shadows it.
    pub(crate) fn unreachable(&self) -> Vec<(usize, usize)> {
        self.table.unreachable()
    }
}

/// The virtual hosts of one listener. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Router {
    /// Domains without a port.
    hosts: Hosts,
    /// Domains with a port.
    by_port: OrdMap<u16, Hosts>,
    /// Takes the place of a virtual host for `*`.
    fallback: Option<Arc<VirtualHost>>,
}

/// The virtual hosts of domains with the same port.
#[derive(Debug, Clone, Default)]
struct Hosts {
    exact: HostMap,
    by_suffix: HostMap,
    by_prefix: HostMap,
    any: Option<Arc<VirtualHost>>,
}

impl Hosts {
    fn insert(&mut self, domain: &Domain, host: Arc<VirtualHost>) {
        match domain {
            Domain::Exact(name) => drop(self.exact.insert((&**name).into(), host)),
            Domain::Suffix(suffix) => drop(self.by_suffix.insert((&**suffix).into(), host)),
            Domain::Prefix(start) => drop(self.by_prefix.insert((&**start).into(), host)),
            Domain::Any => self.any = Some(host),
        }
    }

    fn remove(&mut self, domain: &Domain) {
        match domain {
            Domain::Exact(name) => drop(self.exact.remove(&**name)),
            Domain::Suffix(suffix) => drop(self.by_suffix.remove(&**suffix)),
            Domain::Prefix(start) => drop(self.by_prefix.remove(&**start)),
            Domain::Any => self.any = None,
        }
    }

    fn get(&self, domain: &Domain) -> Option<&Arc<VirtualHost>> {
        match domain {
            Domain::Exact(name) => self.exact.get(&**name),
            Domain::Suffix(suffix) => self.by_suffix.get(&**suffix),
            Domain::Prefix(start) => self.by_prefix.get(&**start),
            Domain::Any => self.any.as_ref(),
        }
    }

    fn is_empty(&self) -> bool {
        let maps = [&self.exact, &self.by_suffix, &self.by_prefix];
        maps.iter().all(|map| map.is_empty()) && self.any.is_none()
    }

    fn all(&self) -> impl Iterator<Item = &Arc<VirtualHost>> {
        let named = self.exact.values().chain(self.by_suffix.values());
        named.chain(self.by_prefix.values()).chain(&self.any)
    }
}

impl Router {
    /// Builds a router. If two virtual hosts share a domain the later one wins, but linking rejects
    /// such configs.
    pub fn new(virtual_hosts: impl IntoIterator<Item = Arc<VirtualHost>>) -> Self {
        let mut router = Self::default();
        for virtual_host in virtual_hosts {
            router.insert(&virtual_host);
        }
        router
    }

    /// Adds a virtual host under all its domains.
    pub(crate) fn insert(&mut self, virtual_host: &Arc<VirtualHost>) {
        for authority in virtual_host.domains() {
            let hosts = match authority.port {
                None => &mut self.hosts,
                Some(port) => self.by_port.entry(port).or_default(),
            };
            hosts.insert(&authority.domain, virtual_host.clone());
        }
    }

    /// Sets what serves the hosts that no domain matches.
    pub(crate) fn set_fallback(&mut self, virtual_host: &Arc<VirtualHost>) {
        self.fallback = Some(virtual_host.clone());
    }

    /// Removes the domains that point to exactly this virtual host.
    pub(crate) fn remove(&mut self, virtual_host: &Arc<VirtualHost>) {
        for authority in virtual_host.domains() {
            let hosts = match authority.port {
                None => Some(&mut self.hosts),
                Some(port) => self.by_port.get_mut(&port),
            };
            let Some(hosts) = hosts else { continue };
            let found = hosts.get(&authority.domain);
            if found.is_some_and(|found| Arc::ptr_eq(found, virtual_host)) {
                hosts.remove(&authority.domain);
                if let Some(port) = authority.port.filter(|_| hosts.is_empty()) {
                    self.by_port.remove(&port);
                }
            }
        }
    }

    /// A router that sends every host name of `service` to `routes`.
    pub fn for_service(service: &ResourceName, routes: Option<&Arc<VirtualHost>>) -> Self {
        let mut router = Self::default();
        hosts_of(service).for_each(|host| router.set_exact(&host, None, routes));
        router
    }

    /// Sets or removes the virtual host of one exact host, whatever domains it lists.
    pub(crate) fn set_exact(
        &mut self,
        host: &str,
        port: Option<u16>,
        virtual_host: Option<&Arc<VirtualHost>>,
    ) {
        let hosts = match port {
            None => &mut self.hosts,
            Some(port) => self.by_port.entry(port).or_default(),
        };
        match virtual_host {
            Some(virtual_host) => hosts.exact.insert(host.into(), virtual_host.clone()),
            None => hosts.exact.remove(host),
        };
        if let Some(port) = port.filter(|_| hosts.is_empty()) {
            self.by_port.remove(&port);
        }
    }

    /// The virtual host for `host`, in Envoy's order: an exact domain, the longest `*.x`, the
    /// longest `x.*`, then `*`. For the same pattern, a domain with the request's port wins. An
    /// invalid host matches nothing, not even `*`.
    pub fn virtual_host(&self, host: &str) -> Option<&Arc<VirtualHost>> {
        let (host, port) = split_host(host).ok()?;
        self.find_host(&host, port)
    }

    /// The same, with the result of [`split_host`].
    pub(crate) fn find_host(&self, host: &str, port: Option<u16>) -> Option<&Arc<VirtualHost>> {
        // Usually no domain has a port, so there is only one table to search.
        let with_port = port.and_then(|port| self.by_port.get(&port));
        let tables = [with_port, Some(&self.hosts)];
        if let Some(found) = first(tables, |hosts| hosts.exact.get(host)) {
            return Some(found);
        }
        let has_suffixes = |hosts: &Hosts| !hosts.by_suffix.is_empty();
        if has_suffixes(&self.hosts) || with_port.is_some_and(has_suffixes) {
            let mut suffixes = host.match_indices('.').filter(|(at, _)| *at > 0);
            let found = suffixes
                .find_map(|(at, _)| first(tables, |hosts| hosts.by_suffix.get(&host[at..])));
            if found.is_some() {
                return found;
            }
        }
        let has_prefixes = |hosts: &Hosts| !hosts.by_prefix.is_empty();
        if has_prefixes(&self.hosts) || with_port.is_some_and(has_prefixes) {
            let mut starts = host.rmatch_indices('.');
            let found =
                starts.find_map(|(at, _)| first(tables, |hosts| hosts.by_prefix.get(&host[..=at])));
            if found.is_some() {
                return found;
            }
        }
        first(tables, |hosts| hosts.any.as_ref()).or(self.fallback.as_ref())
    }

    /// Whether a virtual host lists exactly this domain, with any port or none.
    pub(crate) fn has_domain(&self, domain: &Domain) -> bool {
        let mut tables = [&self.hosts].into_iter().chain(self.by_port.values());
        tables.any(|hosts| hosts.get(domain).is_some())
    }

    /// Every virtual host once, ordered by name.
    pub fn virtual_hosts(&self) -> Vec<&Arc<VirtualHost>> {
        let with_port = self.by_port.values().flat_map(Hosts::all);
        let mut all: Vec<_> = self.hosts.all().chain(with_port).collect();
        all.extend(self.fallback.iter().filter(|_| self.hosts.any.is_none()));
        all.sort_by(|a, b| a.name.cmp(&b.name));
        all.dedup_by(|a, b| a.name == b.name);
        all
    }
}

fn has_grpc_web(routes: &[Arc<Route>]) -> bool {
    routes.iter().any(|it| it.filters.grpc_web(&[]).is_some())
}

/// The first result of `find` in `tables`.
fn first<'a>(
    tables: [Option<&'a Hosts>; 2],
    find: impl Fn(&'a Hosts) -> Option<&'a Arc<VirtualHost>>,
) -> Option<&'a Arc<VirtualHost>> {
    tables.into_iter().flatten().find_map(find)
}
