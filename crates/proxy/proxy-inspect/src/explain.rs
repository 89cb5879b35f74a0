//! `skein explain`: traces a request through a compiled config without sending it.
//!
//! It prints the decision that the proxy would execute. The caller supplies runtime state, such as
//! endpoint health.

mod connection;
mod filter;
mod headers;
mod http2;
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
mod wire;

use proxy_config::compiled::{
    Cluster, CompiledConfig, Endpoint, HashOn, HostChange, HttpListener, Listener, Protocol,
    RequestUrl, Rewrite, Route,
};
use proxy_config::decision::{Decision, Downstream, Handler, Ingress, Rejection, decide};
use proxy_config::filter::RouteFilters;
use proxy_config::{
    HeaderChanges, Headers as _, RequestPath, RequestView, TextHeaders, VirtualHost, first_scheme,
    normalize_host,
};
use serde::{Deserialize, Serialize};

pub use filter::ExplainedFilter;
pub use headers::ExplainedHeaders;
pub use listener::{ExplainedClients, ExplainedListener};
use live::HealthOnly;
pub use live::{
    EndpointHealth, ExplainedEjection, HashInput, HashedEndpoint, LiveState, PageState, Verdict,
};
pub use request::{ExplainRequest, ExplainRequestError};
pub use retry::ExplainedRetry;
pub use route::ExplainedRoute;
pub use service::ExplainedService;
use service::is_service_call;
pub use target::{ExplainedEndpoint, ExplainedTarget};
use team::{MayRead, owns};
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

    /// Decides the request, and returns the outcome. It is an `Err` if no cluster is reached.
    fn walk(
        &mut self,
        config: &CompiledConfig,
        http: &HttpListener,
        downstream: Downstream<'_>,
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
        let path = request.read_path(path, rules)?;
        self.path = path.normalized.to_string();
        let forwarding = http.clients.forwarding(&config.defaults);
        let received =
            TextHeaders::from_iter(request.headers.iter().cloned()).with_target(&request.path);
        let request = &request.without_untrusted_headers(forwarding);
        let headers = request.routed_headers(forwarding).edited_from(received);
        let keeps_scheme = forwarding.trusts_any() || http.clients.is_transparent();
        let headers = headers.with_implicit_headers(&host_header, scheme, keeps_scheme);
        let view = RequestView {
            host: &host_header,
            path: &path.normalized,
            query,
            method: &request.method,
            headers: &headers,
            client: request.client(forwarding),
        };
        let ingress = Ingress {
            config,
            router: &http.router,
            filters: &http.filters,
            clients: &http.clients,
            downstream,
        };
        let decided = decide(ingress, &view, request);
        let decision = self.record_routing(decided, virtual_host.map(|it| &**it), &view)?;
        let route = decision.matched.route;
        self.filters = ExplainedFilter::all(&http.filters, &route.filters);
        let hash_input = HashInput {
            policies: &route.hash,
            hashes_mutated_header: hashes_mutated_header(http, route),
            host: &host_header,
            headers: &request.headers,
            query,
            client: view.client,
        };
        self.chosen = (!decision.matched.is_filters_only)
            .then(|| ExplainedRoute::new(http, &decision, &hash_input, live));
        let url = RequestUrl {
            scheme: first_scheme(&headers.value("x-forwarded-proto").unwrap_or_default()),
            host: &host_header,
            path: &path,
            query,
        };
        conclude(http, &decision, request, &url, live)
    }

    /// Records the virtual host and the routes that were tried. The error is the outcome.
    fn record_routing<'c, 'r>(
        &mut self,
        decided: Result<Decision<'c, 'r>, Rejection>,
        host: Option<&VirtualHost>,
        request: &RequestView<'_>,
    ) -> Result<Decision<'c, 'r>, String> {
        if let Some(host) = host.filter(|_| !matches!(decided, Err(Rejection::ServiceHost))) {
            self.virtual_host = Some(ExplainedHost::new(host));
            if matches!(decided, Ok(_) | Err(Rejection::NoRoute)) {
                self.try_routes(host, request, decided.ok().map(|it| it.matched.route.index));
            }
        }
        decided.map_err(|rejection| match rejection {
            Rejection::InvalidPath(error) => format!("400: invalid path: {error}"),
            Rejection::NoRoute if host.is_none() => {
                let mut outcome =
                    format!("404: no virtual host of this listener serves {}", self.host);
                if (self.listener.as_ref()).is_some_and(|it| !it.certificates.is_empty()) {
                    outcome += "; with no certificate for that name, the TLS handshake fails first";
                }
                outcome
            }
            _ => describe_rejection(rejection),
        })
    }

    /// Appends the readable target clusters that have no usable endpoint to the outcome.
    fn report_unavailable_clusters(&mut self, may_read: MayRead<'_>) {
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
            .filter(|target| target.is_unavailable() && owns(may_read, &target.cluster))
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

/// The outcome of a request that has a route, as [`Explanation::walk`] returns it.
fn conclude(
    http: &HttpListener,
    decision: &Decision<'_, '_>,
    request: &ExplainRequest,
    url: &RequestUrl<'_>,
    live: &dyn LiveState,
) -> Result<String, String> {
    let route = decision.matched.route;
    let matches = |text: &str| format!("routes[{}] matches: {text}", route.index);
    let mut caveat = String::new();
    if let Some(page) = decision.maintenance {
        let respond = |size| format!("respond {}", page.status(&request.method, size));
        match live.maintenance_page(route) {
            Some(PageState::Present { size }) => {
                return Err(matches(&respond(Some(size))) + ": maintenance page");
            }
            Some(PageState::Absent) => {}
            None => caveat = format!("; {} while the maintenance page exists", respond(None)),
        }
    }
    if let Err(rejection) = decision.admission {
        return Err(matches(&format!("respond {}", describe_rejection(rejection))) + &caveat);
    }
    if decision.matched.is_filters_only {
        let index = route.index;
        return Err(format!(
            "routes[{index}] responds to the CORS preflight{caveat}"
        ));
    }
    let mut text = describe_handler(http, decision, request, url);
    if matches!(decision.handler, Handler::Files(_))
        && matches!(request.method.as_str(), "GET" | "HEAD")
        && let Some(failure) = live.root_failure(route)
    {
        text += &format!("; {failure}");
    }
    Ok(matches(&text) + &caveat)
}

fn describe_rejection(rejection: Rejection) -> String {
    format!("{}: {}", rejection.status(), rejection.details())
}

fn describe_handler(
    http: &HttpListener,
    decision: &Decision<'_, '_>,
    request: &ExplainRequest,
    url: &RequestUrl<'_>,
) -> String {
    let route = decision.matched.route;
    let normalized = RequestPath::from_normalized(url.path.normalized.clone());
    let text = match (decision.handler, route.rewrite.path.apply(&normalized)) {
        (Handler::Files(_), Err(error)) => return format!("respond 500: {error}"),
        (Handler::Files(action), Ok(path)) => action.describe(&request.method, &path),
        (Handler::Forward(split), _) => format!("forward to {split}"),
        (Handler::Redirect(redirect), _) => return redirect.describe(&request.method, url),
        (Handler::Respond(_), _) => route.action.describe(&request.method, url),
        (Handler::NotFound, _) => format!("respond {}", describe_rejection(Rejection::NoRoute)),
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
    trace(config, request, live, &|_| true)
}

fn trace(
    config: &CompiledConfig,
    request: &ExplainRequest,
    live: &dyn LiveState,
    may_read: MayRead<'_>,
) -> Explanation {
    let mut explanation = Explanation::unrouted(config, request);
    let outcome = match find_listener(config, request) {
        _ if is_service_call(config, request) => explanation.call_service(config, request, live),
        Err(outcome) => Err(outcome),
        Ok(listener) => {
            explanation.listener = Some(ExplainedListener::new(listener, &config.defaults));
            if listener.router().is_none() {
                explanation.filters =
                    ExplainedFilter::all(listener.filters(), &RouteFilters::default());
            }
            match &listener.protocol {
                Protocol::Tcp(tcp) => {
                    Ok(explanation.proxy_connection(&tcp.to, tcp.idle_timeout, live))
                }
                Protocol::Udp(udp) => {
                    Ok(explanation.proxy_connection(&udp.to, udp.idle_timeout, live))
                }
                Protocol::TlsPassthrough(tls) => {
                    Ok(explanation.proxy_tls_connection(tls, request, live))
                }
                // A client of a URL sends its host as the server name, so TLS changes no step.
                Protocol::Http(http) => check_scheme(listener, request).and_then(|()| {
                    explanation.walk(config, http, Downstream::Plain, request, live)
                }),
            }
        }
    };
    let may_reach_cluster = outcome.is_ok();
    explanation.outcome = outcome.unwrap_or_else(|end| end);
    if may_reach_cluster {
        explanation.report_unavailable_clusters(may_read);
    }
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
    trace(config, request, live, may_read).for_team(config, request, listener, may_read)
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
