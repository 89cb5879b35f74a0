//! The listeners and virtual hosts of one config. A site is found through the config's indexes, and
//! its routes are compiled on first use, so a change pays only for those that it concerns.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use proxy_config::analysis::{IndexedSet, RouteTable, is_service_host};
use proxy_config::filter::FilterSpec;
use proxy_config::resource::{
    FilesSpec, ListenerSpec, MatchSpec, RouteSpec, Scheme, Spec, VirtualHostSpec,
};
use proxy_config::{
    Authority, Conditions, ConfigSet, Domain, Kind, RequestPath, Resource, ResourceId, split_host,
};

use super::append_map::AppendMap;
use super::filters::{Guard, reads_host};
use super::transport::{is_encrypted, is_loopback, needs_certificate};
use super::upstream::Upstream;

pub(super) struct Sites<'a> {
    pub(super) set: &'a IndexedSet,
    pub(super) listeners: Vec<Entrance<'a>>,
    /// Those that have been asked for.
    known: AppendMap<ResourceId, Site<'a>>,
    /// The virtual hosts that serve each directory, with the index of the route.
    by_directory: OnceCell<BTreeMap<String, Vec<(&'a Resource, usize)>>>,
}

/// A virtual host, and those of its domains that match some host.
pub(super) struct Match<'a> {
    pub(super) site: &'a Site<'a>,
    pub(super) domains: Vec<&'a Authority>,
}

/// A listener with its filters.
pub(super) struct Entrance<'a> {
    set: &'a ConfigSet,
    pub(super) resource: &'a Resource,
    pub(super) spec: &'a ListenerSpec,
    pub(super) guards: Vec<Guard>,
}

/// A virtual host; or a Service or a listener without HTTP, which have one route for everything.
pub(super) struct Site<'a> {
    pub(super) resource: &'a Resource,
    /// It routes service calls, and attaches to no listener.
    pub(super) is_internal: bool,
    restricts: OnceCell<bool>,
    reads_host: OnceCell<bool>,
    routes: OnceCell<Box<Routes>>,
    /// The indexes of the routes that lead to each upstream.
    by_upstream: OnceCell<BTreeMap<Upstream, Vec<usize>>>,
}

pub(super) struct Routes {
    pub(super) table: RouteTable,
    pub(super) has_grpc_web: bool,
    pub(super) has_cors: bool,
    /// The indexes of the routes with `client_ips`.
    pub(super) limited: Vec<usize>,
    pub(super) shared_guards: Vec<Guard>,
    /// For each route.
    pub(super) guards: Vec<Vec<Guard>>,
    /// For each route.
    pub(super) upstreams: Vec<Vec<Upstream>>,
}

impl<'a> Sites<'a> {
    pub(super) fn new(set: &'a IndexedSet) -> Self {
        let entrance = |resource: &'a Resource| match &resource.spec {
            Spec::Listener(spec) => Some(Entrance {
                set,
                resource,
                spec,
                guards: Guard::all(&spec.filters),
            }),
            _ => None,
        };
        let listeners = set.of_kind(Kind::Listener).filter_map(|it| entrance(it));
        Self {
            set,
            listeners: listeners.collect(),
            known: AppendMap::new(),
            by_directory: OnceCell::new(),
        }
    }

    /// The site of a resource of this config. That of a Service is its default route.
    pub(super) fn site(&self, resource: &'a Resource) -> &Site<'a> {
        self.known.get_or_insert_with(&resource.id(), || {
            let is_internal = resource.kind() == Kind::Service
                || (self.set.has_services() && is_service_host(resource));
            Site::new(resource, is_internal)
        })
    }

    /// The listeners without HTTP, and the virtual hosts.
    pub(super) fn all(&self) -> impl Iterator<Item = &Site<'a>> {
        let set = self.set;
        let resources = set
            .of_kind(Kind::Listener)
            .chain(set.of_kind(Kind::VirtualHost));
        resources
            .filter(|it| has_routes(it))
            .map(|it| self.site(it))
    }

    /// The virtual hosts with a domain that matches `host`, on any listener and node. Those that list
    /// it exactly come first.
    pub(super) fn matching(&'a self, host: &str) -> Vec<Match<'a>> {
        let Ok((name, port)) = split_host(host) else {
            return Vec::new();
        };
        let mut by_site = BTreeMap::new();
        for (authority, resource) in self.set.hosts_matching(&name) {
            if authority.matches(&name, port) {
                let found = by_site.entry(resource.id()).or_insert_with(|| Match {
                    site: self.site(resource),
                    domains: Vec::new(),
                });
                found.domains.push(authority);
            }
        }
        let mut all = Vec::from_iter(by_site.into_values());
        all.sort_by_key(|it| !matches!(it.domains[0].domain, Domain::Exact(_)));
        all
    }

    /// Whether any listener or site protects anything.
    pub(super) fn restricts(&self) -> bool {
        let protects =
            |it: &Entrance<'_>| it.restricts() || is_loopback(it.spec) || is_encrypted(it.spec);
        self.listeners.iter().any(protects) || self.all().any(Site::restricts)
    }

    /// The sites that lead to `upstream`, some more than once. This indexes no site's routes.
    pub(super) fn sites_to(&'a self, upstream: &'a Upstream) -> impl Iterator<Item = &'a Site<'a>> {
        let of_files = self.routes_to_directory(upstream).map(|(site, _)| site);
        let users = self.users_of(upstream);
        of_files.chain(users.filter(move |it| it.all_upstreams().any(|(_, it)| it == *upstream)))
    }

    /// The sites that lead to `upstream`, each with the index of the route.
    pub(super) fn routes_to(
        &'a self,
        upstream: &'a Upstream,
    ) -> impl Iterator<Item = (&'a Site<'a>, usize)> {
        let of_targets = self.users_of(upstream).flat_map(move |site| {
            let routes = site.by_upstream().get(upstream).into_iter().flatten();
            routes.map(move |route| (site, *route))
        });
        self.routes_to_directory(upstream).chain(of_targets)
    }

    /// The sites that refer to a Cluster or Service in any way.
    fn users_of(&'a self, upstream: &'a Upstream) -> impl Iterator<Item = &'a Site<'a>> {
        let referrers = match upstream {
            Upstream::Target(id, _) => Some(self.set.referrers(id)),
            Upstream::Directory(_) => None,
        };
        let users = referrers.into_iter().flatten().filter(|it| has_routes(it));
        users.map(|it| self.site(it))
    }

    fn routes_to_directory(
        &'a self,
        upstream: &'a Upstream,
    ) -> impl Iterator<Item = (&'a Site<'a>, usize)> {
        let path = match upstream {
            Upstream::Directory(path) => Some(path.as_str()),
            Upstream::Target(..) => None,
        };
        let lists = path.into_iter().flat_map(|path| {
            let index = self.by_directory();
            let parents = path.trim_end_matches('/').match_indices('/');
            let above = parents.filter_map(move |(end, _)| index.get(&path[..=end]));
            let below = index
                .range(path.to_owned()..)
                .take_while(move |it| it.0.starts_with(path));
            above.chain(below.map(|it| it.1))
        });
        lists
            .flatten()
            .map(|&(host, route)| (self.site(host), route))
    }

    fn by_directory(&self) -> &BTreeMap<String, Vec<(&'a Resource, usize)>> {
        self.by_directory.get_or_init(|| {
            let mut index = BTreeMap::<_, Vec<_>>::new();
            for host in self.set.of_kind(Kind::VirtualHost) {
                for (route, spec) in route_specs(host).iter().enumerate() {
                    for name in served_paths(spec) {
                        index.entry(name).or_default().push((&**host, route));
                    }
                }
            }
            index
        })
    }
}

fn has_routes(resource: &Resource) -> bool {
    match &resource.spec {
        Spec::Listener(spec) => !spec.is_http(),
        spec => matches!(spec, Spec::VirtualHost(_)),
    }
}

fn route_specs(resource: &Resource) -> &[RouteSpec] {
    match &resource.spec {
        Spec::VirtualHost(spec) => &spec.routes,
        _ => &[],
    }
}

/// Whether a route runs a `grpc_web` filter of its own or of its virtual host.
fn translates_grpc_web(shared: &[FilterSpec], route: &RouteSpec) -> bool {
    let skips = |name: &str| route.skip_filters.iter().any(|it| it.as_str() == name);
    let mut named = shared.iter().zip(FilterSpec::names(shared));
    route.filters.iter().any(|it| it.grpc_web.is_some())
        || named.any(|(spec, name)| spec.grpc_web.is_some() && !skips(&name) && !skips("grpc_web"))
}

impl Entrance<'_> {
    /// Whether it may turn a client away.
    pub(super) fn restricts(&self) -> bool {
        !self.guards.is_empty() || needs_certificate(self.spec)
    }

    pub(super) fn has_grpc_web(&self) -> bool {
        self.spec.filters.iter().any(|it| it.grpc_web.is_some())
    }

    pub(super) fn serves(&self, site: &Site<'_>) -> bool {
        std::ptr::eq(self.resource, site.resource)
            || (!site.is_internal && self.set.may_serve(self.resource, site.resource))
    }
}

impl<'a> Site<'a> {
    fn new(resource: &'a Resource, is_internal: bool) -> Self {
        Self {
            resource,
            is_internal,
            restricts: OnceCell::new(),
            reads_host: OnceCell::new(),
            routes: OnceCell::new(),
            by_upstream: OnceCell::new(),
        }
    }

    /// Empty unless it is a virtual host.
    pub(super) fn specs(&self) -> &'a [RouteSpec] {
        route_specs(self.resource)
    }

    /// Whether it may keep a request from an upstream or a file. This compiles no route.
    pub(super) fn restricts(&self) -> bool {
        let has_guard =
            |filters: &[FilterSpec]| !filters.is_empty() && !Guard::all(filters).is_empty();
        let restricts = |route: &RouteSpec| {
            route.matches.client_ips.is_some()
                || route.files.is_some()
                || (route.respond.iter()).any(|it| matches!(it.status, 401 | 403 | 404))
                || (route.redirect.iter()).any(|it| it.scheme == Some(Scheme::Https))
                || has_guard(&route.filters)
        };
        *self.restricts.get_or_init(|| match &self.resource.spec {
            Spec::VirtualHost(it) => has_guard(&it.filters) || it.routes.iter().any(restricts),
            _ => false,
        })
    }

    /// Whether a route or one of its rules may treat the site's domains differently.
    pub(super) fn reads_host(&self) -> bool {
        let in_rules = |filters: &[FilterSpec]| {
            !filters.is_empty() && Guard::all(filters).iter().any(Guard::reads_host)
        };
        let in_conditions = |it: &MatchSpec| {
            !(it.headers.is_empty() && it.parts.is_empty()) && reads_host(&it.compile())
        };
        let in_route = |route: &RouteSpec| {
            in_rules(&route.filters)
                || in_conditions(&route.matches)
                || route.redirect.iter().any(|it| it.host.is_some())
        };
        *self.reads_host.get_or_init(|| match &self.resource.spec {
            Spec::VirtualHost(it) => in_rules(&it.filters) || it.routes.iter().any(in_route),
            _ => false,
        })
    }

    pub(super) fn routes(&self) -> &Routes {
        self.routes.get_or_init(|| {
            let Spec::VirtualHost(spec) = &self.resource.spec else {
                return Box::new(Routes {
                    table: RouteTable::new(vec![Conditions::default()]),
                    has_grpc_web: false,
                    has_cors: false,
                    limited: Vec::new(),
                    shared_guards: Vec::new(),
                    guards: vec![Vec::new()],
                    upstreams: self.upstreams(),
                });
            };
            let VirtualHostSpec {
                listeners: _,
                domains: _,
                filters,
                routes,
                headers: _,
                error_pages: _,
                access_log: _,
                tracing: _,
                escaped_slashes: _,
                buffering: _,
                expect: _,
            } = spec;
            let table = RouteTable::new(routes.iter().map(|it| it.matches.compile()).collect());
            let shared_guards = Guard::all(filters);
            let guards = Vec::from_iter(routes.iter().map(|it| Guard::all(&it.filters)));
            let mut all_guards = shared_guards.iter().chain(guards.iter().flatten());
            Box::new(Routes {
                has_grpc_web: routes.iter().any(|it| translates_grpc_web(filters, it)),
                has_cors: all_guards.any(Guard::is_cors),
                limited: (0..routes.len())
                    .filter(|at| routes[*at].matches.client_ips.is_some())
                    .collect(),
                table,
                shared_guards,
                guards,
                upstreams: self.upstreams(),
            })
        })
    }

    /// Each of its upstreams, once.
    pub(super) fn distinct_upstreams(&self) -> impl Iterator<Item = &Upstream> {
        self.by_upstream().keys()
    }

    /// Whether any of its routes may lead to the same application or files as `upstream`.
    pub(super) fn reaches(&self, upstream: &Upstream) -> bool {
        self.distinct_upstreams()
            .any(|it| it.overlaps(upstream) || it.is_same_application(upstream))
    }

    fn by_upstream(&self) -> &BTreeMap<Upstream, Vec<usize>> {
        self.by_upstream.get_or_init(|| {
            let mut index = BTreeMap::<_, Vec<_>>::new();
            for (route, upstream) in self.all_upstreams() {
                index.entry(upstream).or_default().push(route);
            }
            index
        })
    }

    /// For each route, its upstreams.
    fn upstreams(&self) -> Vec<Vec<Upstream>> {
        let count = match &self.resource.spec {
            Spec::VirtualHost(spec) => spec.routes.len(),
            _ => 1,
        };
        let mut all = vec![Vec::new(); count];
        for (route, upstream) in self.all_upstreams() {
            all[route].push(upstream);
        }
        all
    }

    /// Its Clusters, Services and directories, each with the index of the route.
    fn all_upstreams(&self) -> Box<dyn Iterator<Item = (usize, Upstream)> + 'a> {
        let resource = self.resource;
        let of_targets = move |it| Upstream::of_targets(it, resource.namespace());
        match &resource.spec {
            Spec::VirtualHost(spec) => {
                let routes = spec.routes.iter().enumerate();
                let routes = routes.filter(|(_, it)| it.to.is_some() || it.files.is_some());
                Box::new(routes.flat_map(move |(index, route)| {
                    let directories = served_paths(route).into_iter().map(Upstream::Directory);
                    let all = route.to.iter().flat_map(of_targets).chain(directories);
                    all.map(move |it| (index, it))
                }))
            }
            Spec::Listener(spec) => {
                let all = spec.routes.iter().map(|it| &it.to).chain(&spec.to);
                Box::new(all.flat_map(of_targets).map(|it| (0, it)))
            }
            _ => Box::new([(0, Upstream::Target(resource.id(), None))].into_iter()),
        }
    }
}

/// The route's directory and its fixed files elsewhere, each with a trailing slash.
fn served_paths(route: &RouteSpec) -> Vec<String> {
    let (Some(files), Some(directory)) = (&route.files, directory(route)) else {
        return Vec::new();
    };
    let names = files
        .candidates
        .iter()
        .map(|it| &it.file)
        .chain(&files.fallback);
    let fixed = names
        .filter(|it| it.starts_with('/'))
        .map(|it| format!("{}{it}/", files.root.trim_end_matches('/')));
    let mut all = Vec::from_iter(fixed.filter(|it| !it.starts_with(&directory)));
    all.insert(0, directory);
    all
}

/// The part of its root that a route serves, with a trailing slash.
pub(super) fn directory(route: &RouteSpec) -> Option<String> {
    // No setting serves hidden files or lists a directory.
    let FilesSpec {
        root,
        candidates: _,
        extensions: _,
        index: _,
        fallback: _,
        precompressed: _,
        content_types: _,
        builtin_types: _,
        default_type: _,
    } = route.files.as_deref()?;
    let start = route
        .matches
        .path_prefix
        .as_ref()
        .or(route.matches.path.as_ref());
    let rewrite = route
        .rewrite
        .as_ref()
        .map(|it| it.compile(&route.matches))
        .unwrap_or_default();
    let path = start.map(|it| RequestPath::from_normalized(it.as_str().into()));
    let below = path
        .as_ref()
        .and_then(|it| rewrite.path.apply(it).ok())
        .unwrap_or_default();
    Some(format!(
        "{}{}/",
        root.trim_end_matches('/'),
        below.trim_end_matches('/')
    ))
}
