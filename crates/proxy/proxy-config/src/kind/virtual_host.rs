//! The `VirtualHost` kind: the routes for a set of domains.

pub(crate) mod action;
pub(crate) mod decision;
pub(crate) mod expect;
mod identity_headers;
pub(crate) mod limits;
pub(crate) mod mirror;
pub(crate) mod route;
mod route_compiler;
pub(crate) mod router;
pub(crate) mod service_hosts;
pub(crate) mod shadowing;

use std::collections::HashSet;
use std::sync::Arc;

use proxy_syntax::nearest;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Kind, ResourceKind, Spec};
use crate::kind::context::CompileContext;
use crate::kind::defaults::file_scope;
use crate::kind::dependency::{Claim, ClaimKey, Dependency};
use crate::kind::filter::LOGIN_TYPES;
use crate::kind::filter::{FilterKind, FilterSpec};
use crate::kind::resource::{Metadata, Resource};
use crate::kind::secret::header_dependencies;
use crate::policy::access_log::selection::LogSelection;
use crate::policy::buffering::BufferingSpec;
use crate::policy::error_pages::ErrorPageSpec;
use crate::policy::headers::HeadersSpec;
use crate::policy::redirect::RedirectSpec;
use crate::policy::telemetry::{SamplingSpec, Telemetry};
use crate::validation::Validator;
use crate::value::host::{Authority, Domain};
use crate::value::is_default;
use crate::value::name::{Reference, ResourceName};
use crate::value::path::EscapedSlashes;
use crate::value::selector::may_overlap;
use expect::Expectation;
use route::RouteSpec;
use route_compiler::RouteCompiler;
use router::VirtualHost;

/// The routes for a set of domains.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct VirtualHostSpec {
    /// The http listeners to attach to.
    ///
    /// Default: all http listeners that have no `redirect_to_https`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listeners: Option<Vec<Reference>>,
    /// The hosts to serve: an exact name, `*.x` for all subdomains of x, `x.*` for all hosts that
    /// start with x, or `"*"`. With a port such as `:8443`, an entry matches only requests whose
    /// host has that port (clients omit 80, and 443 over TLS); without one, it matches any port.
    /// Precedence is exact, then `*.x`, then `x.*`; longer before shorter; and for the same
    /// pattern, the entry with a port first. A virtual host for `NAME.skein` routes the calls to that
    /// Service, and attaches to no listener.
    pub domains: Vec<Authority>,
    /// Filters for all routes. They run after the listener's and before the route's.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<FilterSpec>,
    /// The routes; the first that matches wins.
    pub routes: Vec<RouteSpec>,
    /// Header mutations for all routes, applied after the listener's and before the route's.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub headers: HeadersSpec,
    /// Error pages, which take precedence over the listener's. They also apply if no route matches.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub error_pages: Vec<ErrorPageSpec>,
    /// Which requests go to which access logs of Defaults.
    ///
    /// Default: `all`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_log: Option<LogSelection>,
    /// Which requests are traced.
    ///
    /// Default: from Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tracing: Option<SamplingSpec>,
    /// How `%2F` and `%5C` in paths are handled. With `keep`, a request gets a 400 if an upstream
    /// that decodes them would let it evade a route or filter.
    ///
    /// Default: the listener's, or else that of Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub escaped_slashes: Option<EscapedSlashes>,
    /// The body buffers of all routes.
    ///
    /// Default: `buffering` of Defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub buffering: Option<Box<BufferingSpec>>,
    /// Routing tests. A change that makes one fail is rejected.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub expect: Vec<Expectation>,
}

impl ResourceKind for VirtualHostSpec {
    const KIND: Kind = Kind::VirtualHost;
    type Compiled = VirtualHost;

    fn validate(&self, _: &Metadata, at: Validator<'_>) {
        let Self {
            listeners,
            domains,
            filters,
            routes,
            headers,
            error_pages,
            buffering,
            access_log,
            tracing: _,
            escaped_slashes: _,
            expect,
        } = self;
        at.field("listeners").reject_if(
            listeners.as_ref().is_some_and(Vec::is_empty),
            "the list is empty; remove the field to attach to every http listener",
        );
        at.field("listeners").unique(listeners.iter().flatten());
        at.field("domains").reject_if(
            domains.is_empty(),
            "the list is empty; add a domain, or \"*\" for all",
        );
        at.field("domains").unique(domains);
        headers.validate(at.field("headers"));
        BufferingSpec::validate(buffering.as_deref(), at.field("buffering"));
        ErrorPageSpec::validate_all(error_pages, at.field("error_pages"));
        if let Some(selection) = access_log {
            selection.validate(at.field("access_log"));
        }
        FilterSpec::validate_all(filters, at.field("filters"));
        at.field("routes")
            .reject_if(routes.is_empty(), "the list is empty; add a route");
        let mut names = HashSet::new();
        for (index, route) in routes.iter().enumerate() {
            let at = at.field("routes").item(index);
            route.validate(at);
            if let Some(name) = route.name.as_ref().filter(|name| !names.insert(*name)) {
                at.field("name").reject_duplicate(name);
            }
        }
        for (index, expectation) in expect.iter().enumerate() {
            expectation.validate(domains, at.field("expect").item(index));
        }
    }

    fn references(&self, namespace: &Arc<str>) -> Vec<Dependency<'_>> {
        let mut all = FilterSpec::references_of_all(&self.filters, namespace, "filters");
        all.extend(header_dependencies(
            self.headers.secrets("headers"),
            namespace,
        ));
        for (index, route) in self.routes.iter().enumerate() {
            route.add_references(index, namespace, &mut all);
        }
        for (index, listener) in self.listeners.iter().flatten().enumerate() {
            let path = format!("listeners[{index}]");
            let dependency = Dependency::new(Kind::Listener, listener, namespace, path);
            all.push(
                dependency
                    .require(check_listener_is_http)
                    .require(check_listener_nodes),
            );
        }
        all
    }

    fn claims(&self) -> Vec<Claim<'_>> {
        let domains = self.domains.iter().enumerate();
        let claims = domains.map(|(index, domain)| Claim {
            key: ClaimKey::Domain(domain.clone()),
            path: format!("domains[{index}]"),
            conflict: Box::new(move |host, other| {
                self.shares_listener(host.namespace(), other).then(|| {
                    format!(
                        "{} already serves `{domain}` on the same listener; remove it from one of \
                         them, or give them different listeners or nodes",
                        other.id()
                    )
                })
            }),
        });
        claims.collect()
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<VirtualHost> {
        let Self {
            listeners: _,
            domains,
            filters,
            routes: specs,
            headers,
            error_pages,
            buffering,
            access_log,
            tracing,
            escaped_slashes,
            expect: _,
        } = self;
        let filters = FilterSpec::compile_all(filters, None, context)?;
        let pages = ErrorPageSpec::compile_all(error_pages, &file_scope(context));
        let telemetry = Telemetry::default().with(access_log.as_ref(), *tracing);
        let headers = headers.compile(context)?;
        let mut compiler = RouteCompiler::new(headers, filters, pages, telemetry.clone(), context);
        compiler.inherit_buffering(buffering.as_deref());
        let mut routes = Vec::with_capacity(specs.len());
        for (index, spec) in specs.iter().enumerate() {
            routes.push(compiler.compile(index, spec)?);
        }
        identity_headers::share(&mut routes);
        let routes = Vec::from_iter(routes.into_iter().map(Arc::new));
        // If only a referenced resource changed, the route index can be reused.
        if let Some(previous) = context.own_output::<Self>() {
            return Some(previous.with_routes(routes));
        }
        let conditions = specs.iter().map(|spec| spec.matches.compile());
        let routes = conditions.zip(routes).collect();
        let mut host = VirtualHost::new(context.resource.name(), domains.clone(), routes);
        host.telemetry = telemetry;
        host.escaped_slashes = *escaped_slashes;
        Some(host)
    }

    fn verify(&self, context: &CompileContext<'_>, at: Validator<'_>) {
        let Some(host) = context.own_output::<Self>() else {
            return;
        };
        for (index, expectation) in self.expect.iter().enumerate() {
            if let Some(failure) = expectation.run(context.resource.namespace(), &host) {
                at.field("expect").item(index).reject(failure);
            }
        }
    }

    fn lint(&self, context: &CompileContext<'_>, at: Validator<'_>) {
        let Some(host) = context.own_output::<Self>() else {
            return;
        };
        self.lint_skipped_filters(at);
        lint_login_paths(&host, at);
        for (index, earlier) in shadowing::shadowed_routes(&host) {
            at.field("routes").item(index).reject(format_args!(
                "this route can never match, because routes[{earlier}] matches all its requests \
                 first; move it before that route, or remove it"
            ));
        }
    }
}

impl VirtualHostSpec {
    /// Warns of likely typos. Any other unknown name may be that of a listener's filter.
    fn lint_skipped_filters(&self, at: Validator<'_>) {
        let own: Vec<_> = FilterSpec::names(&self.filters).collect();
        let known = || (own.iter().map(String::as_str)).chain(FilterKind::TYPES.iter().copied());
        for (index, route) in self.routes.iter().enumerate() {
            for name in &route.skip_filters {
                let is_known = known().any(|known| known == name.as_str());
                if let Some(near) = nearest(name.as_str(), known()).filter(|_| !is_known) {
                    at.field("routes")
                        .item(index)
                        .field("skip_filters")
                        .reject(format_args!(
                            "this virtual host has no filter `{name}`; did you mean `{near}`?"
                        ));
                }
            }
        }
    }

    /// Whether this virtual host, which is in `namespace`, could share a listener with `other`.
    fn shares_listener(&self, namespace: &Arc<str>, other: &Resource) -> bool {
        self.listeners.as_ref().is_none_or(|listeners| {
            let mut names = listeners.iter().map(|name| name.resolve(namespace));
            names.any(|name| attaches(other, &name))
        })
    }
}

/// The virtual host that redirects every request of the listener in `context` to HTTPS on `port`.
/// No resource can have its name.
pub(crate) fn https_redirect(port: u16, context: &CompileContext<'_>) -> Option<Arc<VirtualHost>> {
    let spec = RouteSpec {
        redirect: Some(Box::new(RedirectSpec::to_https(port))),
        // A login of the listener would ask for credentials before the redirect.
        skip_filters: LOGIN_TYPES.iter().flat_map(|it| it.parse()).collect(),
        ..RouteSpec::default()
    };
    let mut compiler = RouteCompiler::new(
        Default::default(),
        Default::default(),
        Default::default(),
        Telemetry::default(),
        context,
    );
    let mut name = context.resource.name();
    name.name = format!("{}+redirect", name.name).into();
    let mut route = compiler.compile(0, &spec)?;
    route.virtual_host = name.clone();
    let routes = vec![(spec.matches.compile(), Arc::new(route))];
    Some(Arc::new(VirtualHost::new(name, [Domain::Any], routes)))
}

/// An `oidc` filter sees its callback and its logout only on the routes that run it.
fn lint_login_paths(host: &VirtualHost, at: Validator<'_>) {
    let shared = host
        .routes()
        .take(1)
        .flat_map(|(_, it)| it.filters.host.iter());
    let own = host.routes().flat_map(|(_, it)| it.filters.own.iter());
    for filter in shared.chain(own) {
        let FilterKind::Oidc(oidc) = &filter.kind else {
            continue;
        };
        for (field, path) in [
            ("callback_path", &oidc.callback_path),
            ("logout_path", &oidc.logout_path),
        ] {
            let is_routed = host.routes().any(|(conditions, route)| {
                conditions.path.matches(path)
                    && route.filters.chain(&[]).any(|it| it.id == filter.id)
            });
            at.field("routes").reject_if(
                !is_routed,
                format_args!(
                    "no route for {path} runs the filter {}; set its `{field}` to a path of a \
                     route that does",
                    filter.id
                ),
            );
        }
    }
}

/// Whether `resource` is a virtual host that attaches to `listener`.
pub(crate) fn attaches(resource: &Resource, listener: &ResourceName) -> bool {
    match &resource.spec {
        Spec::VirtualHost(spec) => spec.listeners.as_ref().is_none_or(|listeners| {
            listeners
                .iter()
                .any(|named| named.resolve(resource.namespace()) == *listener)
        }),
        _ => false,
    }
}

fn check_listener_is_http(_: &Resource, listener: &Resource) -> Option<String> {
    let is_http = matches!(&listener.spec, Spec::Listener(spec) if spec.is_http());
    let id = listener.id();
    (!is_http).then(|| format!("{id} is not an http listener; use one with `protocol: http`"))
}

fn check_listener_nodes(host: &Resource, listener: &Resource) -> Option<String> {
    let id = listener.id();
    (!may_overlap(listener.nodes(), host.nodes())).then(|| {
        format!("{id} is on none of the nodes that this resource is on; make their `nodes` overlap")
    })
}
