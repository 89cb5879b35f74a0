//! `skein explain`: traces a request through a compiled config without sending it.
//!
//! Routing uses the same functions as the proxy. The caller supplies runtime state, such as
//! endpoint health.

mod connection;
mod filter;
mod headers;
mod http2;
mod json_alias;
mod listener;
mod live;
mod request;
mod retry;
mod route;
mod service;
mod target;
mod team;
mod text;
mod tls;

use proxy_config::compiled::{
    Action, Cluster, CompiledConfig, Endpoint, HashOn, HostChange, HttpListener, Listener,
    Protocol, RequestUrl, Rewrite, Route, UrlRules,
};
use proxy_config::filter::RouteFilters;
use proxy_config::{
    HeaderChanges, Headers as _, PathError, RequestPath, RequestView, TextHeaders, VirtualHost,
    first_scheme, normalize_host,
};
use serde::{Deserialize, Serialize};

pub use filter::ExplainedFilter;
pub use headers::ExplainedHeaders;
pub use listener::{ExplainedClients, ExplainedListener};
use live::HealthOnly;
pub use live::{EndpointHealth, ExplainedEjection, HashInput, HashedEndpoint, LiveState, Verdict};
pub use request::{ExplainRequest, ExplainRequestError};
pub use retry::ExplainedRetry;
pub use route::ExplainedRoute;
pub use service::ExplainedService;
use service::is_service_call;
pub use target::{ExplainedEndpoint, ExplainedTarget};
pub use tls::ExplainedTls;

/// The maximum number of routes that are listed; the rest are only counted.
const ROUTES_LISTED_MAX: usize = 200;

/// How a node would handle a request.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The config revision that was used.
    pub config_revision: u64,
    /// The method.
    pub method: String,
    /// The normalized host, or the original if it is invalid.
    pub host: String,
    /// The normalized path, or the original if it is invalid.
    pub path: String,
    /// The listener that receives the request.
    pub listener: Option<ExplainedListener>,
    /// The Service that is called. A service call has no listener.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<ExplainedService>,
    /// The matching virtual host.
    pub virtual_host: Option<ExplainedHost>,
    /// The routes in order, up to the one that matches.
    pub tried: Vec<TriedRoute>,
    /// The number of routes that were tried but are not listed in `tried`.
    #[serde(flatten, with = "json_alias::omitted_routes")]
    pub omitted_routes: usize,
    /// The filters that apply, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub filters: Vec<ExplainedFilter>,
    /// The matching route.
    pub chosen: Option<ExplainedRoute>,
    /// A one-line summary of the result.
    pub outcome: String,
}

impl Explanation {
    fn unrouted(config: &CompiledConfig, request: &ExplainRequest) -> Self {
        Self {
            config_revision: config.config_revision.0,
            method: request.method.clone(),
            host: request.host.clone(),
            path: request.path.clone(),
            ..Self::default()
        }
    }

    /// Routes the request. Both `Ok` and `Err` hold the outcome.
    fn walk(
        &mut self,
        config: &CompiledConfig,
        http: &HttpListener,
        request: &ExplainRequest,
        live: &dyn LiveState,
    ) -> Result<String, String> {
        let host =
            normalize_host(&request.host).map_err(|error| format!("400: invalid host: {error}"))?;
        self.host = host.to_string();
        let scheme = if request.https { "https" } else { "http" };
        let host_header = host_header(request, &host);
        let virtual_host = http.router.virtual_host(&host_header);
        let rules = http.clients.url_rules(&config.defaults);
        let slashes =
            virtual_host.and_then(|it| http.clients.escaped_slashes_of(it, &config.defaults));
        let rules = rules.with_escaped_slashes(slashes);
        let (path, query) = request.path.split_once('?').unwrap_or((&request.path, ""));
        let path = read_path(path, request, rules)?;
        self.path = path.normalized.to_string();
        let forwarding = http.clients.forwarding(&config.defaults, config.edition());
        let received =
            TextHeaders::from_iter(request.headers.iter().cloned()).with_target(&request.path);
        let request = &request.without_untrusted_headers(forwarding);
        let headers = request.routed_headers(forwarding).edited_from(received);
        let keeps_scheme = forwarding.trusts_any() || http.clients.is_transparent();
        let headers = headers.with_implicit_headers(&host_header, scheme, keeps_scheme);
        let view = RequestView {
            host: &host,
            path: &path.normalized,
            query,
            method: &request.method,
            headers: &headers,
            client: request.client(forwarding),
        };
        let virtual_host = virtual_host
            .ok_or_else(|| format!("404: no virtual host of this listener serves {host}"))?;
        self.virtual_host = Some(ExplainedHost::new(virtual_host));
        virtual_host
            .check_escaped_slashes(slashes, &http.filters, &view)
            .map_err(|error| format!("400: invalid path: {error}"))?;
        let preflight = virtual_host.preflight_route(&http.filters, &view);
        let chosen = preflight.or_else(|| virtual_host.route_with_filters(&http.filters, &view));
        self.try_routes(virtual_host, &view, chosen.map(|route| route.index));
        let route = chosen.ok_or("404: no route matches")?;
        self.filters = ExplainedFilter::all(&http.filters, &route.filters);
        if let Some(index) = preflight.map(|route| route.index) {
            return Ok(format!("routes[{index}] responds to the CORS preflight"));
        }
        let hash_input = HashInput {
            policies: &route.hash,
            hashes_mutated_header: hashes_mutated_header(http, route),
            host: &host_header,
            headers: &request.headers,
            query,
            client: view.client,
        };
        self.chosen = Some(ExplainedRoute::new(http, route, &hash_input, live));
        let forwarded = headers.value("x-forwarded-proto").unwrap_or_default();
        let scheme = first_scheme(&forwarded);
        let url = RequestUrl {
            scheme,
            host: &host_header,
            path: &path,
            query,
        };
        let mut text = describe_action(http, route, request, &url);
        if matches!(request.method.as_str(), "GET" | "HEAD")
            && let Some(failure) = live.root_failure(route)
        {
            text += &format!("; {failure}");
        }
        if let Some(rejection) = upgrade_rejection(route, request) {
            text = format!("respond {rejection}");
        }
        Ok(format!("routes[{}] matches: {text}", route.index))
    }

    /// Appends the target clusters that have no usable endpoint to the outcome.
    fn report_unavailable_clusters(&mut self) {
        let Some(chosen) = &self.chosen else {
            return;
        };
        let end = if chosen.is_connection() {
            "closed"
        } else {
            "503"
        };
        for target in chosen
            .targets
            .iter()
            .filter(|target| target.is_unavailable())
        {
            let cluster = &target.cluster;
            self.outcome += &format!("; {end}: cluster {cluster} has no usable endpoint");
        }
    }

    fn try_routes(&mut self, host: &VirtualHost, request: &RequestView<'_>, chosen: Option<usize>) {
        let count = chosen.map_or_else(|| host.routes().len(), |index| index + 1);
        for (index, (conditions, _)) in host.routes().enumerate().take(count) {
            if index < ROUTES_LISTED_MAX || Some(index) == chosen {
                self.tried.push(TriedRoute {
                    index,
                    conditions: conditions.to_string(),
                    mismatch: conditions
                        .check(request)
                        .err()
                        // The chosen route may accept gRPC-Web.
                        .filter(|_| !(conditions.grpc && Some(index) == chosen))
                        .map(|error| error.to_string()),
                });
            }
        }
        self.omitted_routes = count - self.tried.len();
    }
}

/// The `Host` header, which omits the default port. `host` is the normalized one.
fn host_header(request: &ExplainRequest, host: &str) -> String {
    let default_port = if request.https { 443 } else { 80 };
    match request.port {
        Some(port) if port != default_port && request.host == host => format!("{host}:{port}"),
        _ => request.host.clone(),
    }
}

/// Appends the rewritten path and host to the description of a route's action.
fn with_rewrite(
    action: &str,
    http: &HttpListener,
    route: &Route,
    request: &ExplainRequest,
    url: &RequestUrl<'_>,
) -> String {
    let change = &route.rewrite.host;
    let host = match change {
        HostChange::FromHeader(name) if is_header_mutated(http, route, name.as_str()) => {
            &format!("{name} after header mutations")
        }
        _ => change.apply(url.host, |name| request.header(name.as_str())),
    };
    let response = match route.rewrite.response {
        Some(_) => "; redirects and cookies are rewritten",
        None => "",
    };
    match route.rewrite.path.apply(url.path) {
        Ok(path) => format!("{action}, as {path} for host {host}{change}{response}"),
        Err(error) => format!("respond 500: {error}"),
    }
}

fn describe_action(
    http: &HttpListener,
    route: &Route,
    request: &ExplainRequest,
    url: &RequestUrl<'_>,
) -> String {
    let normalized = RequestPath::from_normalized(url.path.normalized.clone());
    let text = match (&route.action, route.rewrite.path.apply(&normalized)) {
        (Action::Files(_), Err(error)) => return format!("respond 500: {error}"),
        (Action::Files(action), Ok(path)) => action.describe(&request.method, &path),
        (action, _) => action.describe(url),
    };
    match route.action.split().is_some() && *route.rewrite != Rewrite::default() {
        true => with_rewrite(&text, http, route, request, url),
        false => text,
    }
}

/// A virtual host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedHost {
    /// The virtual host's name.
    pub name: String,
    /// The domains that it serves.
    pub domains: Vec<String>,
}

impl ExplainedHost {
    fn new(host: &VirtualHost) -> Self {
        Self {
            name: host.name().to_string(),
            domains: host.domains().iter().map(ToString::to_string).collect(),
        }
    }
}

/// A route that was tried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TriedRoute {
    /// The position in `routes`.
    pub index: usize,
    /// The route's match conditions.
    pub conditions: String,
    /// Why the route does not match; `None` if it does.
    pub mismatch: Option<String>,
}

/// Explains how `request` would be handled. `health` returns the state of an endpoint.
pub fn explain(
    config: &CompiledConfig,
    request: &ExplainRequest,
    health: &dyn Fn(&Cluster, &Endpoint) -> EndpointHealth,
) -> Explanation {
    explain_live(config, request, &HealthOnly(health))
}

/// Like [`explain`], with the full runtime state of a proxy.
pub fn explain_live(
    config: &CompiledConfig,
    request: &ExplainRequest,
    live: &dyn LiveState,
) -> Explanation {
    let mut explanation = Explanation::unrouted(config, request);
    explanation.outcome = match find_listener(config, request) {
        _ if is_service_call(config, request) => explanation.call_service(config, request, live),
        Err(outcome) => outcome,
        Ok(listener) => {
            explanation.listener = Some(ExplainedListener::new(
                listener,
                &config.defaults,
                config.edition(),
            ));
            if listener.router().is_none() {
                explanation.filters =
                    ExplainedFilter::all(listener.filters(), &RouteFilters::default());
            }
            match &listener.protocol {
                Protocol::Tcp(tcp) => explanation.proxy_connection(&tcp.to, tcp.idle_timeout, live),
                Protocol::Udp(udp) => explanation.proxy_connection(&udp.to, udp.idle_timeout, live),
                Protocol::TlsPassthrough(tls) => {
                    explanation.proxy_tls_connection(tls, request, live)
                }
                Protocol::Http(_) if config.refuses_at_edge(&request.host) => {
                    "404: hosts under .skein are served only to services".to_owned()
                }
                Protocol::Http(http) => check_scheme(listener, request)
                    .and_then(|()| explanation.walk(config, http, request, live))
                    .unwrap_or_else(|end| end),
            }
        }
    };
    explanation.report_unavailable_clusters();
    explanation
}

/// Like [`explain_live`], without anything from a namespace that `may_read` refuses.
pub fn explain_for_team(
    config: &CompiledConfig,
    request: &ExplainRequest,
    live: &dyn LiveState,
    may_read: &dyn Fn(&str) -> bool,
) -> Explanation {
    let listener = find_listener(config, request).ok();
    explain_live(config, request, live).for_team(config, request, listener, may_read)
}

/// The listener with the requested name or port, or else the first HTTP listener.
fn find_listener<'a>(
    config: &'a CompiledConfig,
    request: &ExplainRequest,
) -> Result<&'a Listener, String> {
    let all = || config.listeners.values().map(|listener| &**listener);
    let found = match (&request.listener, request.port) {
        (Some(name), _) => all()
            .find(|listener| listener.name.to_string() == *name || *listener.name.name == **name),
        (None, Some(port)) => {
            all().find(|listener| listener.bind.port() == port && listener.is_udp() == request.udp)
        }
        (None, None) => all().find(|listener| listener.router().is_some()),
    };
    found.ok_or_else(|| {
        let known: Vec<_> = all().map(|l| format!("{} ({})", l.name, l.bind)).collect();
        let wanted = match (&request.listener, request.port) {
            (Some(name), _) => format!("is named {name}"),
            (None, Some(port)) if request.udp => format!("has UDP port {port}"),
            (None, Some(port)) => format!("has port {port}"),
            (None, None) => "serves http".to_owned(),
        };
        let known = if known.is_empty() {
            "the node has no listeners".to_owned()
        } else {
            known.join(", ")
        };
        format!("no listener of this node {wanted}: {known}")
    })
}

/// Checks that the URL's scheme, if any, agrees with the listener's TLS settings.
fn check_scheme(listener: &Listener, request: &ExplainRequest) -> Result<(), String> {
    match &listener.tls {
        None if request.https => Err("closed: the listener does not use TLS; try http://".into()),
        Some(tls) if request.plain && !tls.is_optional => {
            Err("closed: the listener requires TLS; try https://".into())
        }
        _ => Ok(()),
    }
}

/// Parses the request path under the listener's rules, or describes the rejection.
fn read_path<'a>(
    path: &'a str,
    request: &ExplainRequest,
    rules: UrlRules,
) -> Result<RequestPath<'a>, String> {
    let read = (rules.check_characters(&request.path)).and_then(|()| RequestPath::new(path, rules));
    read.map_err(|error| match error {
        PathError::EscapedSlash => format!("400: invalid path: {error}; see `escaped_slashes`"),
        PathError::BadEscape | PathError::RawUtf8 => {
            format!("400: invalid path: {error}; see `lenient_urls`")
        }
        _ => format!("400: invalid path: {error}"),
    })
}

/// Whether any level of this route mutates the request header `name`.
fn is_header_mutated(http: &HttpListener, route: &Route, name: &str) -> bool {
    let [host, route_level] = &route.headers;
    let targets = route.action.split().into_iter().flat_map(|to| &to.targets);
    let levels: [&HeaderChanges; 3] = [&http.headers, host, route_level];
    let levels = levels
        .into_iter()
        .chain(targets.map(|to| &to.cluster.headers));
    let mut changes = levels.flat_map(|level| &level.request);
    changes.any(|change| change.name().as_str() == name)
}

/// Whether the route hashes a header that the config mutates.
fn hashes_mutated_header(http: &HttpListener, route: &Route) -> bool {
    let mut hashed = route.hash.iter().map(|policy| &policy.on);
    hashed.any(|on| matches!(on, HashOn::Header(name) if is_header_mutated(http, route, name)))
}
/// The response to an upgrade request that the route does not allow.
pub(crate) fn upgrade_rejection(route: &Route, request: &ExplainRequest) -> Option<&'static str> {
    if request.method == "CONNECT" {
        let rejection = "405: CONNECT is not enabled; add connect to the route's `upgrades`";
        return (!route.upgrades.connect()).then_some(rejection);
    }
    let has = |name, wanted: &str| {
        let value = request.header(name).unwrap_or_default();
        let mut words = value.split(',').map(str::trim);
        words.any(|word| word.eq_ignore_ascii_case(wanted))
    };
    let is_rejected = has("connection", "upgrade")
        && has("upgrade", "websocket")
        && route.upgrades.protocol("websocket").is_none()
        && route.action.split().is_some();
    is_rejected.then_some("403: WebSocket is not enabled; add websocket to the route's `upgrades`")
}
