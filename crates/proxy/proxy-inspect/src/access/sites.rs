//! The listeners and virtual hosts of one config. Their routes are compiled on first use.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::hash::BuildHasher;
use std::sync::Arc;

use foldhash::fast::FixedState;
use proxy_config::analysis::{RouteTable, domains, is_service_host};
use proxy_config::filter::FilterSpec;
use proxy_config::resource::{
    FilesSpec, ListenerSpec, RouteSpec, Scheme, Spec, Targets, VirtualHostSpec,
};
use proxy_config::{Conditions, ConfigSet, Domain, Kind, RequestPath, Resource, split_host};

use super::filters::{Guard, reads_host};
use super::transport::{is_encrypted, is_loopback, needs_certificate};

pub(super) struct Sites<'a> {
    pub(super) listeners: Vec<Entrance<'a>>,
    pub(super) all: Vec<Site<'a>>,
    /// By exact domain. The wildcards are under the empty name.
    by_domain: SiteIndex,
    /// By [`Site::target_names`].
    by_target: OnceCell<SiteIndex>,
    /// The indexes of the sites and routes that serve each directory.
    by_directory: OnceCell<BTreeMap<String, Vec<(usize, usize)>>>,
}

/// Sorted pairs of a name's hash and an index into [`Sites::all`]. Every change builds it, so it
/// allocates nothing for each site.
struct SiteIndex(Vec<(u64, usize)>);

impl SiteIndex {
    fn new(names: &[(&str, usize)]) -> Self {
        let mut pairs = Vec::from_iter(names.iter().map(|(name, at)| (Self::key(name), *at)));
        pairs.sort_unstable();
        pairs.dedup();
        Self(pairs)
    }

    fn key(name: &str) -> u64 {
        FixedState::default().hash_one(name)
    }

    /// The sites with this name, and any whose name collides with it.
    fn get(&self, name: &str) -> &[(u64, usize)] {
        let key = Self::key(name);
        let rest = &self.0[self.0.partition_point(|it| it.0 < key)..];
        &rest[..rest.partition_point(|it| it.0 == key)]
    }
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
    routes: OnceCell<Box<Routes>>,
    /// The indexes of the routes that lead to each upstream.
    by_upstream: OnceCell<BTreeMap<String, Vec<usize>>>,
}

pub(super) struct Routes {
    pub(super) table: RouteTable,
    pub(super) has_grpc_web: bool,
    pub(super) has_cors: bool,
    /// Whether a route or one of its rules may treat the site's domains differently.
    pub(super) reads_host: bool,
    /// The indexes of the routes with `client_ips`.
    pub(super) limited: Vec<usize>,
    pub(super) shared_guards: Vec<Guard>,
    /// For each route.
    pub(super) guards: Vec<Vec<Guard>>,
    /// For each route.
    pub(super) upstreams: Vec<Vec<String>>,
}

impl<'a> Sites<'a> {
    pub(super) fn new(set: &'a ConfigSet) -> Self {
        let (mut listeners, mut all) = (Vec::new(), Vec::new());
        for resource in set.of_kind(Kind::Listener) {
            if let Spec::Listener(spec) = &resource.spec {
                listeners.push(Entrance {
                    set,
                    resource,
                    spec,
                    guards: Guard::all(&spec.filters),
                });
                all.extend((!spec.is_http()).then(|| Site::new(resource, false)));
            }
        }
        let mut by_domain = Vec::new();
        for resource in set.of_kind(Kind::VirtualHost) {
            for authority in domains(resource) {
                let name = match &authority.domain {
                    Domain::Exact(name) => &**name,
                    Domain::Suffix(_) | Domain::Prefix(_) | Domain::Any => "",
                };
                by_domain.push((name, all.len()));
            }
            all.push(Site::new(
                resource,
                is_service_host(resource) && set.has_services(),
            ));
        }
        Self {
            listeners,
            all,
            by_domain: SiteIndex::new(&by_domain),
            by_target: OnceCell::new(),
            by_directory: OnceCell::new(),
        }
    }

    /// The virtual hosts with a domain that matches `host`, on any listener and node.
    pub(super) fn matching(&self, host: &str) -> Vec<&Site<'a>> {
        let Ok((name, port)) = split_host(host) else {
            return Vec::new();
        };
        let lists = [self.by_domain.get(&name), self.by_domain.get("")];
        let sites = lists.into_iter().flatten().map(|(_, at)| &self.all[*at]);
        sites
            .filter(|site| {
                domains(site.resource)
                    .iter()
                    .any(|it| it.matches(&name, port))
            })
            .collect()
    }

    /// Whether any listener or site protects anything.
    pub(super) fn restricts(&self) -> bool {
        let protects =
            |it: &Entrance<'_>| it.restricts() || is_loopback(it.spec) || is_encrypted(it.spec);
        self.listeners.iter().any(protects) || self.all.iter().any(Site::restricts)
    }

    /// How many sites [`Self::matching`] checks for every host.
    pub(super) fn wildcard_count(&self) -> usize {
        self.by_domain.get("").len()
    }

    /// The sites that lead to `upstream`, each with the index of the route.
    pub(super) fn routes_to(&self, upstream: &str) -> impl Iterator<Item = (&Site<'a>, usize)> {
        let is_directory = upstream.starts_with('/');
        let of_files = is_directory.then(|| self.routes_to_directory(upstream));
        let of_targets = (!is_directory).then(|| self.routes_to_target(upstream));
        of_files
            .into_iter()
            .flatten()
            .chain(of_targets.into_iter().flatten())
    }

    fn routes_to_directory(&self, path: &str) -> impl Iterator<Item = (&Site<'a>, usize)> {
        let index = self.by_directory.get_or_init(|| {
            let mut index = BTreeMap::<String, Vec<(usize, usize)>>::new();
            for (at, site) in self.all.iter().enumerate() {
                for (route, spec) in site.specs().iter().enumerate() {
                    for name in served_paths(spec) {
                        index.entry(name).or_default().push((at, route));
                    }
                }
            }
            index
        });
        let parents = path.trim_end_matches('/').match_indices('/');
        let above = parents.filter_map(move |(end, _)| index.get(&path[..=end]));
        let below = index
            .range(path.to_owned()..)
            .take_while(move |it| it.0.starts_with(path));
        above
            .chain(below.map(|it| it.1))
            .flatten()
            .map(move |(at, route)| (&self.all[*at], *route))
    }

    fn routes_to_target(&self, upstream: &str) -> impl Iterator<Item = (&Site<'a>, usize)> {
        let index = self.by_target.get_or_init(|| {
            let mut pairs = Vec::new();
            for (at, site) in self.all.iter().enumerate() {
                pairs.extend(site.target_names().map(|name| (name, at)));
            }
            SiteIndex::new(&pairs)
        });
        // `Kind/[namespace/]name[:port]`. The colons of an implicit cluster are part of its name.
        let last = upstream.rsplit_once('/').map_or(upstream, |it| it.1);
        let name = match last.split_once(':') {
            Some((service, _)) if upstream.starts_with("Service/") => service,
            _ => last,
        };
        index.get(name).iter().flat_map(move |(_, at)| {
            let site = &self.all[*at];
            let routes = site.routes_to(upstream).into_iter().flatten();
            routes.map(move |route| (site, *route))
        })
    }
}

/// An upstream without what may differ for the same application: the port of a Service, and the
/// spelling of loopback.
fn application(upstream: &str) -> &str {
    match upstream.rsplit_once(':') {
        Some((service, _)) if upstream.starts_with("Service/") => service,
        Some((host, port))
            if ["localhost", "127.0.0.1", "[::1]"]
                .iter()
                .any(|it| host.ends_with(it)) =>
        {
            port
        }
        _ => upstream,
    }
}

/// Whether two upstreams are the same, or one is a directory within the other.
pub(super) fn overlaps(a: &str, b: &str) -> bool {
    a == b || (a.starts_with('/') && (a.starts_with(b) || b.starts_with(a)))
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
    pub(super) fn new(resource: &'a Resource, is_internal: bool) -> Self {
        Self {
            resource,
            is_internal,
            restricts: OnceCell::new(),
            routes: OnceCell::new(),
            by_upstream: OnceCell::new(),
        }
    }

    /// Empty unless it is a virtual host.
    pub(super) fn specs(&self) -> &'a [RouteSpec] {
        match &self.resource.spec {
            Spec::VirtualHost(spec) => &spec.routes,
            _ => &[],
        }
    }

    /// Whether it may keep a request from an upstream or a file. This compiles no route.
    pub(super) fn restricts(&self) -> bool {
        let has_guard = |filters: &[FilterSpec]| !Guard::all(filters).is_empty();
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

    pub(super) fn routes(&self) -> &Routes {
        self.routes.get_or_init(|| {
            let Spec::VirtualHost(spec) = &self.resource.spec else {
                return Box::new(Routes {
                    table: RouteTable::new(vec![Conditions::default()]),
                    has_grpc_web: false,
                    has_cors: false,
                    reads_host: false,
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
            let all_guards = || shared_guards.iter().chain(guards.iter().flatten());
            let mut redirects = routes.iter().filter_map(|it| it.redirect.as_ref());
            Box::new(Routes {
                has_grpc_web: routes.iter().any(|it| translates_grpc_web(filters, it)),
                has_cors: all_guards().any(Guard::is_cors),
                reads_host: all_guards().any(Guard::reads_host)
                    || table.conditions().iter().any(reads_host)
                    || redirects.any(|it| it.host.is_some()),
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

    /// The names of its Clusters and Services without their namespaces.
    fn target_names(&self) -> impl Iterator<Item = &'a str> + use<'a> {
        let listener: Option<&'a ListenerSpec> = match &self.resource.spec {
            Spec::Listener(spec) => Some(spec),
            _ => None,
        };
        let of_listener = listener
            .into_iter()
            .flat_map(|spec| spec.routes.iter().map(|it| &it.to).chain(&spec.to));
        let of_routes = self.specs().iter().filter_map(|it| it.to.as_ref());
        let targets = of_routes.chain(of_listener).flat_map(Targets::iter);
        let references =
            targets.flat_map(|it| it.cluster_reference().into_iter().chain(&it.service));
        references.map(|it| it.name())
    }

    /// The indexes of the routes to a Cluster or Service.
    fn routes_to(&self, upstream: &str) -> Option<&Vec<usize>> {
        self.by_upstream().get(upstream)
    }

    /// Each of its upstreams, once.
    pub(super) fn upstream_names(&self) -> impl Iterator<Item = &str> {
        self.by_upstream().keys().map(String::as_str)
    }

    /// Whether any of its routes may lead to the same application or files as `upstream`.
    pub(super) fn reaches(&self, upstream: &str) -> bool {
        self.upstream_names()
            .any(|it| overlaps(it, upstream) || application(it) == application(upstream))
    }

    fn by_upstream(&self) -> &BTreeMap<String, Vec<usize>> {
        self.by_upstream.get_or_init(|| {
            let mut index = BTreeMap::<String, Vec<usize>>::new();
            for (route, names) in self.upstreams().into_iter().enumerate() {
                for name in names {
                    index.entry(name).or_default().push(route);
                }
            }
            index
        })
    }

    /// For each route, the names of its Clusters and Services, and its directory.
    fn upstreams(&self) -> Vec<Vec<String>> {
        let namespace = self.resource.namespace();
        match &self.resource.spec {
            Spec::VirtualHost(spec) => {
                let of_route = |route: &RouteSpec| -> Vec<String> {
                    route
                        .to
                        .iter()
                        .flat_map(|it| names(it, namespace))
                        .chain(served_paths(route))
                        .collect()
                };
                spec.routes.iter().map(of_route).collect()
            }
            Spec::Listener(spec) => {
                let all = spec.routes.iter().map(|it| &it.to).chain(&spec.to);
                vec![all.flat_map(|it| names(it, namespace)).collect()]
            }
            _ => vec![vec![self.resource.id().to_string()]],
        }
    }
}

fn names(targets: &Targets, namespace: &Arc<str>) -> Vec<String> {
    let mut all = Vec::new();
    for target in targets.iter().filter(|it| it.weight > 0) {
        let port = target
            .port
            .as_ref()
            .map(|it| format!(":{it}"))
            .unwrap_or_default();
        all.extend(
            target
                .cluster_reference()
                .map(|it| format!("Cluster/{}", it.resolve(namespace))),
        );
        all.extend(
            target
                .service
                .iter()
                .map(|it| format!("Service/{}{port}", it.resolve(namespace))),
        );
    }
    all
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
