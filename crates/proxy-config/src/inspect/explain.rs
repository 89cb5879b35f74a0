//! Walks a request through the compiled config without sending it, and tells every step.
//!
//! Owns the account that `skein explain` prints. Decides nothing: it calls the very functions that
//! the proxy calls, and asks the caller for the endpoints' health.

pub(crate) mod connection;
pub(crate) mod listener;
pub(crate) mod live;
pub(crate) mod request;
pub(crate) mod target;
pub(crate) mod text;
pub(crate) mod upgrades;

use serde::{Deserialize, Serialize};

use crate::compiled::{
    Cluster, CompiledConfig, Endpoint, HashOn, HeaderChanges, HostChange, HttpListener, Listener,
    Protocol, RequestUrl, Rewrite, Route, UrlRules,
};
use crate::kind::virtual_host::router::{
    HeaderList, Headers as _, RequestView, VirtualHost, first_scheme,
};
use crate::value::host::normalize_host;
use crate::value::path::{PathError, RequestPath};
use crate::value::units::Time;

pub use crate::policy::headers::explain::ExplainedHeaders;
pub use crate::policy::retry::explain::ExplainedRetry;
pub use crate::policy::tls::explain::ExplainedTls;
pub use listener::{ExplainedClients, ExplainedListener};
pub use live::{HashInput, LiveState};
pub use request::{ExplainRequest, ExplainRequestError};
use target::targets;
pub use target::{
    EndpointHealth, ExplainedEjection, ExplainedEndpoint, ExplainedTarget, HashedEndpoint, Verdict,
};

/// The most routes that are told one by one; the rest are counted.
const ROUTES_LISTED_MAX: usize = 200;

/// What became of a request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// The config revision that was asked.
    pub config_revision: u64,
    /// The method.
    pub method: String,
    /// The host as it was matched, or as it was given where it is none.
    pub host: String,
    /// The path as it was matched, or as it was given where it is refused.
    pub path: String,
    /// The listener that takes it.
    pub listener: Option<ExplainedListener>,
    /// The virtual host of the host.
    pub virtual_host: Option<ExplainedHost>,
    /// The routes in their order, up to the one that takes it.
    pub tried: Vec<TriedRoute>,
    /// The number of routes that were tried beyond those told.
    pub omitted_routes: usize,
    /// Where it goes.
    pub chosen: Option<ExplainedRoute>,
    /// The end of it in a sentence.
    pub outcome: String,
}

/// A virtual host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedHost {
    /// Its name.
    pub name: String,
    /// Its domains.
    pub domains: Vec<String>,
}

/// A route that was tried.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TriedRoute {
    /// Its place in the virtual host's list.
    pub index: usize,
    /// What it asks for.
    pub conditions: String,
    /// Why it does not take the request; `None`: it does.
    pub mismatch: Option<String>,
}

/// Where a request or connection goes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExplainedRoute {
    /// The route's place in the list of its virtual host or listener; `None`: there is none.
    pub route: Option<usize>,
    /// The route's timeout, or the connection's idle timeout; `None`: no limit.
    pub timeout: Option<Time>,
    /// The timeout ends with the response head.
    #[serde(default)]
    pub timeout_ends_at_head: bool,
    /// It is ended when nothing moves for so long; `None`: as Defaults say, 5m unless given.
    #[serde(default)]
    pub idle_timeout: Option<Time>,
    /// The whole time from its head to the end of the answer; `None`: no limit.
    #[serde(default)]
    pub max_stream_duration: Option<Time>,
    /// A call of gRPC chooses its time itself, up to this; `0s`: however long it is.
    #[serde(default)]
    pub grpc_timeout_max: Option<Time>,
    /// The most bytes of its body; `None`: no limit.
    #[serde(default)]
    pub max_request_body: Option<u64>,
    /// When it is tried again; `None`: it is no http request, or is sent to nobody.
    pub retry: Option<ExplainedRetry>,
    /// What its client may go over to; empty: nothing.
    #[serde(default)]
    pub upgrades: String,
    /// What it is known by, for clusters that hash.
    #[serde(default)]
    pub hash: Vec<String>,
    /// What is changed of headers, up to and with the route.
    #[serde(default)]
    pub headers: ExplainedHeaders,
    /// Where copies of it go, with their shares.
    #[serde(default)]
    pub mirror: Vec<String>,
    /// The clusters that share it; none where Skein answers.
    pub targets: Vec<ExplainedTarget>,
}

/// Explains what becomes of a request; `health` tells what is known of an endpoint.
pub fn explain(
    config: &CompiledConfig,
    request: &ExplainRequest,
    health: &dyn Fn(&Cluster, &Endpoint) -> EndpointHealth,
) -> Explanation {
    explain_live(config, request, &live::HealthOnly(health))
}

/// As [`explain`], with all that is known while the proxy runs.
pub fn explain_live(
    config: &CompiledConfig,
    request: &ExplainRequest,
    live: &dyn LiveState,
) -> Explanation {
    let mut explanation = Explanation {
        config_revision: config.config_revision.0,
        method: request.method.clone(),
        host: request.host.clone(),
        path: request.path.clone(),
        listener: None,
        virtual_host: None,
        tried: Vec::new(),
        omitted_routes: 0,
        chosen: None,
        outcome: String::new(),
    };
    explanation.outcome = match find_listener(config, request) {
        Err(outcome) => outcome,
        Ok(listener) => {
            explanation.listener = Some(ExplainedListener::new(listener, &config.defaults));
            match &listener.protocol {
                Protocol::Tcp(tcp) => explanation.proxy_connection(&tcp.to, tcp.idle_timeout, live),
                Protocol::Udp(udp) => explanation.proxy_connection(&udp.to, udp.idle_timeout, live),
                Protocol::TlsPassthrough(tls) => {
                    explanation.proxy_tls_connection(tls, request, live)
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

/// The listener that is named, or has the port, or is the only http one.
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
            (Some(name), _) => format!("is called {name}"),
            (None, Some(port)) if request.udp => format!("has port {port} of UDP"),
            (None, Some(port)) => format!("has port {port}"),
            (None, None) => "speaks http".to_owned(),
        };
        let known = if known.is_empty() {
            "there is none".to_owned()
        } else {
            known.join(", ")
        };
        format!("no listener of this node {wanted}: {known}")
    })
}

/// Checks that a listener of HTTP can read what comes by the URL's scheme, if the URL has one.
fn check_scheme(listener: &Listener, request: &ExplainRequest) -> Result<(), String> {
    match &listener.tls {
        None if request.https => Err("closed: the listener speaks no TLS; ask with http://".into()),
        Some(tls) if request.plain && !tls.is_optional => {
            Err("closed: the listener speaks TLS only; ask with https://".into())
        }
        _ => Ok(()),
    }
}

/// The path of `ask` as a listener with these rules reads it, or its refusal.
fn read_path<'a>(
    path: &'a str,
    request: &ExplainRequest,
    rules: UrlRules,
) -> Result<RequestPath<'a>, String> {
    let read = (rules.check_characters(&request.path)).and_then(|()| RequestPath::new(path, rules));
    read.map_err(|error| match error {
        PathError::EscapedSlash => format!("400: the path: {error}; see `escaped_slashes`"),
        PathError::BadEscape | PathError::RawUtf8 => {
            format!("400: the path: {error}; see `lenient_urls`")
        }
        _ => format!("400: the path: {error}"),
    })
}

/// Whether this header of a request is changed on its way along this route.
fn is_header_mutated(http: &HttpListener, route: &Route, name: &str) -> bool {
    let [host, own] = &route.headers;
    let targets = route.action.split().into_iter().flat_map(|to| &to.targets);
    let levels: [&HeaderChanges; 3] = [&http.headers, host, own];
    let levels = levels
        .into_iter()
        .chain(targets.map(|to| &to.cluster.headers));
    let mut changes = levels.flat_map(|level| &level.request);
    changes.any(|change| change.name().as_str() == name)
}

/// Whether a route hashes a header that is changed on its way.
fn hashes_mutated_header(http: &HttpListener, route: &Route) -> bool {
    let mut hashed = route.hash.iter().map(|policy| &policy.on);
    hashed.any(|on| matches!(on, HashOn::Header(name) if is_header_mutated(http, route, name)))
}

impl Explanation {
    /// Follows the request through a router. Either way the result is the outcome.
    fn walk(
        &mut self,
        config: &CompiledConfig,
        http: &HttpListener,
        ask: &ExplainRequest,
        live: &dyn LiveState,
    ) -> Result<String, String> {
        let host = normalize_host(&ask.host).map_err(|error| format!("400: the host: {error}"))?;
        self.host = host.to_string();
        let (path, query) = ask.path.split_once('?').unwrap_or((&ask.path, ""));
        let path = read_path(path, ask, http.clients.url_rules(&config.defaults))?;
        self.path = path.normalized.to_string();
        // A Host header leaves out the usual port.
        let (scheme, usual_port) = if ask.https {
            ("https", 443)
        } else {
            ("http", 80)
        };
        let host_header = match ask.port {
            Some(port) if port != usual_port && *ask.host == *host => format!("{host}:{port}"),
            _ => ask.host.clone(),
        };
        let headers: HeaderList = ask.headers.iter().cloned().collect();
        let is_trusted = http.clients.trusted_hops(&config.defaults) > 0;
        let headers = headers.with_implicit_headers(&host_header, scheme, is_trusted);
        let request = RequestView {
            host: &host,
            path: &path.normalized,
            query,
            method: &ask.method,
            headers: &headers,
        };
        let virtual_host = http
            .router
            .virtual_host(&host_header)
            .ok_or_else(|| format!("404: no virtual host of this listener serves {host}"))?;
        self.virtual_host = Some(ExplainedHost::new(virtual_host));
        let chosen = virtual_host.route(&request);
        self.try_routes(virtual_host, &request, chosen.map(|route| route.index));
        let route = chosen.ok_or("404: none of the routes takes it")?;
        let hashable = HashInput {
            policies: &route.hash,
            hashes_mutated_header: hashes_mutated_header(http, route),
            host: &host_header,
            headers: &ask.headers,
            query,
            trusted_hops: http.clients.trusted_hops(&config.defaults),
        };
        self.chosen = Some(ExplainedRoute::new(http, route, &hashable, live));
        let forwarded = headers.value("x-forwarded-proto").unwrap_or_default();
        let scheme = first_scheme(&forwarded);
        let requested = RequestUrl {
            scheme,
            host: &host_header,
            path: &path,
            query,
        };
        let mut text = route.action.describe(&requested);
        if *route.rewrite != Rewrite::default() {
            let change = &route.rewrite.host;
            let host = match change {
                HostChange::FromHeader(name) if is_header_mutated(http, route, name.as_str()) => {
                    &format!("{name} as its changes leave it")
                }
                _ => change.apply(&host_header, |name| ask.header(name.as_str())),
            };
            match route.rewrite.path.apply(&path) {
                Ok(path) => text.push_str(&format!(", as {path} for host {host}{change}")),
                Err(error) => text = format!("but answers 500: {error}"),
            }
        }
        if let Some(refusal) = upgrades::upgrade_rejection(route, ask) {
            text = format!("but answers {refusal}");
        }
        Ok(format!("routes[{}] takes it, {text}", route.index))
    }

    /// Adds the clusters to the outcome that have their share and nobody to give it to.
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
            self.outcome += &format!("; {end}: no endpoint of {cluster} can be used");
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
                        .map(|error| error.to_string()),
                });
            }
        }
        self.omitted_routes = count - self.tried.len();
    }
}

impl ExplainedHost {
    fn new(host: &VirtualHost) -> Self {
        Self {
            name: host.name().to_string(),
            domains: host.domains().iter().map(ToString::to_string).collect(),
        }
    }
}

impl ExplainedRoute {
    /// Whether it is the way of a connection or session, not of a request.
    fn is_connection(&self) -> bool {
        self.retry.is_none()
    }

    fn new(
        http: &HttpListener,
        route: &Route,
        request: &HashInput<'_>,
        live: &dyn LiveState,
    ) -> Self {
        let [host, own] = &route.headers;
        let levels = [
            ("listener", &http.headers),
            ("virtual host", &**host),
            ("route", &**own),
        ];
        let to = route.action.split();
        Self {
            route: Some(route.index),
            timeout: to.and(route.limits.timeout).map(Time),
            timeout_ends_at_head: to.is_some() && route.limits.timeout_ends_at_head,
            idle_timeout: to.and(route.limits.idle_timeout).map(Time),
            max_stream_duration: to.and(route.limits.max_stream_duration).map(Time),
            grpc_timeout_max: to.and(route.limits.grpc_timeout_max).map(Time),
            max_request_body: to.and(route.limits.body),
            retry: to.map(|_| ExplainedRetry::new(&route.retry)),
            upgrades: route.upgrades.to_string(),
            hash: route.hash.iter().map(ToString::to_string).collect(),
            headers: ExplainedHeaders::new(&levels),
            mirror: route.mirror.iter().map(ToString::to_string).collect(),
            targets: to.map_or_else(Vec::new, |to| targets(to, Some(request), live)),
        }
    }
}
