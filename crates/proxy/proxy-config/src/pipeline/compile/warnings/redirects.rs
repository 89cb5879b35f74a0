//! Finds redirect loops, by following example requests through the compiled routes as a browser
//! would.
//!
//! A chain is abandoned wherever the config does not determine its next step: at a host that no
//! virtual host lists exactly, or that several might serve.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use proxy_syntax::Diagnostic;

use crate::kind::dependency::ClaimKey;
use crate::kind::resource::Resource;
use crate::kind::virtual_host::VirtualHostSpec;
use crate::kind::virtual_host::action::Action;
use crate::kind::virtual_host::service_hosts::domains;
use crate::kind::{Kind, Spec};
use crate::matching::RequestView;
use crate::matching::conditions::{Conditions, PathCondition};
use crate::matching::headers::TextHeaders;
use crate::matching::value::encoded;
use crate::pipeline::link::Linked;
use crate::policy::redirect::{Redirect, RequestUrl};
use crate::policy::rewrite::PathChange;
use crate::policy::tls::downstream::TlsMode;
use crate::value::host::{Authority, Domain, split_host};
use crate::value::network::Network;
use crate::value::path::{EscapedSlashes, RequestPath};
use crate::value::selector::may_overlap;

/// Browsers give up after this many redirects (Fetch standard, "HTTP-redirect fetch").
const REDIRECTS_MAX: usize = 20;
/// The most URLs that a message lists.
const URLS_LISTED_MAX: usize = 4;

/// A warning for each route in a loop that a redirect of `hosts` leads to.
pub(super) fn loops(linked: &Linked, hosts: &[&Resource]) -> Vec<Diagnostic> {
    let sites = LazyCell::new(|| Sites::new(linked));
    let mut warnings = BTreeMap::new();
    for &host in hosts {
        let compiled = linked.outputs.get::<VirtualHostSpec>(&host.name());
        for (conditions, route) in compiled.iter().flat_map(|it| it.routes()) {
            let Action::Redirect(redirect) = &route.action else {
                continue;
            };
            let mut examples = sites.examples(host, conditions, redirect).into_iter();
            let found = examples.find_map(|request| sites.follow(host, request, conditions));
            let hops = found.unwrap_or_default();
            for (position, hop) in hops.iter().enumerate().skip(1) {
                let previous = &hops[position - 1];
                let entry = warnings.entry((previous.host.id(), previous.route));
                entry.or_insert_with(|| warning(previous, hop, &hops));
            }
        }
    }
    warnings.into_values().collect()
}

fn warning(hop: &Hop<'_>, next: &Hop<'_>, all: &[Hop<'_>]) -> Diagnostic {
    let text = if hop.request == next.request {
        let remedy = match hop.sets_https {
            true => {
                "use `redirect_to_https` in the plaintext Listener instead, or set `listeners` to \
                 that Listener and the redirect's `port` to the TLS port"
            }
            false => "change the target, or add a route for it before this one",
        };
        let url = hop.request.url();
        format!("this is a redirect loop: {url} redirects to itself; {remedy}")
    } else {
        let urls = all.iter().take(URLS_LISTED_MAX).map(|it| it.request.url());
        format!(
            "this is part of a redirect loop: {} and so on; change a target, or add an earlier \
             route for it",
            Vec::from_iter(urls).join(" -> ")
        )
    };
    let path = format!("routes[{}].redirect", hop.route);
    hop.host.diagnostic(&path, &text)
}

#[derive(Clone, PartialEq, Eq)]
struct Request<'a> {
    method: &'a str,
    scheme: &'static str,
    authority: String,
    /// The path and the query.
    target: String,
}

impl Request<'_> {
    fn url(&self) -> String {
        format!("{}://{}{}", self.scheme, self.authority, self.target)
    }

    /// The request that a client sends after `redirect` has sent it to `location`.
    fn redirected(&self, redirect: &Redirect, location: &str) -> Option<Self> {
        let scheme = redirect.scheme.unwrap_or(self.scheme);
        let (_, rest) = location.split_once("://")?;
        let (authority, target) = rest.split_at(rest.find('/')?);
        let (name, port) = split_host(authority).ok()?;
        let method = match (redirect.status_for(self.method), self.method) {
            (303, _) | (301 | 302, "POST") => "GET",
            _ => self.method,
        };
        Some(Self {
            method,
            scheme,
            authority: authority_of(scheme, &name, port),
            target: target.to_owned(),
        })
    }
}

/// Clients omit the scheme's default port.
fn authority_of(scheme: &str, name: &str, port: Option<u16>) -> String {
    match port.filter(|port| *port != default_port(scheme)) {
        Some(port) => format!("{name}:{port}"),
        None => name.to_owned(),
    }
}

fn default_port(scheme: &str) -> u16 {
    if scheme == "https" { 443 } else { 80 }
}

/// A request, and the route that redirects it.
struct Hop<'a> {
    request: Request<'a>,
    host: &'a Resource,
    route: usize,
    sets_https: bool,
}

/// One scheme that an HTTP listener accepts.
struct Port<'a> {
    listener: &'a Resource,
    scheme: &'static str,
    number: u16,
}

/// What the mesh serves, on any node.
struct Sites<'a> {
    linked: &'a Linked,
    ports: Vec<Port<'a>>,
}

impl<'a> Sites<'a> {
    fn new(linked: &'a Linked) -> Self {
        let mut ports = Vec::new();
        for listener in linked.applied.of_kind(Kind::Listener) {
            if let Spec::Listener(spec) = &listener.spec
                && spec.is_http()
            {
                let schemes: &[_] = match spec.tls.as_ref().map(|tls| tls.fields().mode) {
                    None => &["http"],
                    Some(TlsMode::Required) => &["https"],
                    Some(TlsMode::Optional) => &["http", "https"],
                };
                ports.extend(schemes.iter().map(|&scheme| Port {
                    listener,
                    scheme,
                    number: spec.bind.port,
                }));
            }
        }
        Self { linked, ports }
    }

    /// The virtual hosts that list exactly this domain.
    fn listing(&self, authority: Authority) -> Vec<&'a Resource> {
        let Linked { index, applied, .. } = self.linked;
        let ids = index.claimants(ClaimKey::Domain(authority));
        ids.filter_map(|id| Some(&**applied.resource(id)?))
            .collect()
    }

    /// Requests that are likely to match `conditions`, for each scheme that `host` is served with.
    fn examples<'r>(
        &self,
        host: &Resource,
        conditions: &'r Conditions,
        redirect: &Redirect,
    ) -> Vec<Request<'r>> {
        let Some(Authority { domain, port }) = domains(host).first() else {
            return Vec::new();
        };
        let name = domain.to_string().replace('*', "example");
        let targets = example_targets(conditions, redirect);
        let mut requests = Vec::new();
        for scheme in ["http", "https"] {
            let serves = |it: &&Port<'_>| {
                it.scheme == scheme && self.linked.applied.may_serve(it.listener, host)
            };
            if let Some(served) = self.ports.iter().find(serves) {
                requests.extend(targets.iter().map(|target| Request {
                    method: conditions.methods.first().map_or("GET", |it| &**it),
                    scheme,
                    authority: authority_of(scheme, &name, port.or(Some(served.number))),
                    target: target.clone(),
                }));
            }
        }
        requests
    }

    /// The loop that a request to `first` ends in. Its last hop repeats an earlier route.
    fn follow<'r>(
        &'r self,
        first: &'r Resource,
        mut request: Request<'r>,
        conditions: &Conditions,
    ) -> Option<Vec<Hop<'r>>> {
        let headers = conditions.headers.iter().filter(|it| !it.invert);
        let headers: TextHeaders = headers
            .map(|it| (&it.name, it.exact().unwrap_or("x")))
            .collect();
        let range = conditions
            .client_ips
            .as_ref()
            .and_then(|it| it.networks().first());
        let client = range.map(Network::first_address);
        let (mut host, mut hops) = (first, Vec::<Hop<'r>>::new());
        while hops.len() <= REDIRECTS_MAX {
            let (hop, next) = self.redirect(host, request, &headers, client)?;
            let (current, mut earlier) = (&hop.request, hops.iter());
            if let Some(start) = earlier.position(|it| it.request == *current) {
                hops.push(hop);
                return Some(hops.split_off(start));
            }
            if (next.scheme, &next.authority) != (current.scheme, &current.authority) {
                host = self.destination(&hop, &next)?;
            }
            hops.push(hop);
            request = next;
        }
        // The URL never repeats, as when `/a` redirects to `/a/b`, and that to `/a/b/b`.
        let is_same = |a: &Hop<'_>, b: &Hop<'_>| a.route == b.route && std::ptr::eq(a.host, b.host);
        let recurs = |at: &usize| hops[at + 1..].iter().any(|it| is_same(it, &hops[*at]));
        let start = (0..hops.len()).find(recurs)?;
        Some(hops.split_off(start))
    }

    /// Routes one request. `None` unless it is redirected.
    fn redirect<'r>(
        &self,
        host: &'r Resource,
        request: Request<'r>,
        headers: &TextHeaders,
        client: Option<IpAddr>,
    ) -> Option<(Hop<'r>, Request<'r>)> {
        let compiled = self.linked.outputs.get::<VirtualHostSpec>(&host.name())?;
        let (scheme, authority, target) = (request.scheme, &*request.authority, &*request.target);
        let (path, query) = target.split_once('?').unwrap_or((target, ""));
        let path = RequestPath::new(path, EscapedSlashes::Keep).ok()?;
        let route = compiled.route(&RequestView {
            host: authority,
            path: &path.normalized,
            query,
            method: request.method,
            headers: &headers
                .clone()
                .with_implicit_headers(authority, scheme, false),
            client,
        })?;
        let Action::Redirect(redirect) = &route.action else {
            return None;
        };
        // The response may set a cookie, by which the next request takes another route.
        let mut conditions = compiled.routes().flat_map(|(it, _)| &it.headers);
        if edits_response(host, route.index) && conditions.any(|it| &*it.name == "cookie") {
            return None;
        }
        let url = RequestUrl {
            scheme,
            host: authority,
            path: &path,
            query,
        };
        let next = request.redirected(redirect, &redirect.location(&url).ok()?)?;
        let hop = Hop {
            request,
            host,
            route: route.index,
            sets_https: redirect.scheme == Some("https"),
        };
        Some((hop, next))
    }

    /// The virtual host that serves `next`, which has another origin than the hop before it.
    fn destination(&self, hop: &Hop<'_>, next: &Request<'_>) -> Option<&'a Resource> {
        let (name, port) = split_host(&next.authority).ok()?;
        // A wildcard does not show that a name points to this mesh, unless the client came by it.
        let is_same_name = split_host(&hop.request.authority).ok()?.0 == name;
        let patterns =
            Domain::matching(&name).filter(|it| is_same_name || matches!(it, Domain::Exact(_)));
        let with_ports = |domain: Domain| {
            [port, None].map(|port| Authority {
                domain: domain.clone(),
                port,
            })
        };
        let patterns = patterns.flat_map(with_ports);
        let by_precedence: Vec<_> = patterns.map(|it| self.listing(it)).collect();

        let ports = || self.ports.iter().filter(|it| it.scheme == next.scheme);
        let number = port.unwrap_or_else(|| default_port(next.scheme));
        // A default port without a listener is usually mapped to one in front of the mesh.
        let is_mapped = port.is_none() && ports().all(|it| it.number != number);
        let mut candidates = ports()
            .filter(|it| is_mapped || it.number == number)
            .flat_map(|port| {
                let is_served =
                    move |it: &&Resource| self.linked.applied.may_serve(port.listener, it);
                let mut all = by_precedence.iter();
                let best = all.find(|hosts| hosts.iter().any(is_served));
                best.into_iter().flatten().copied().filter(is_served)
            });
        let found = candidates.next()?;
        let is_certain = candidates.all(|it| std::ptr::eq(it, found));
        (is_certain && may_overlap(found.nodes(), hop.host.nodes())).then_some(found)
    }
}

fn edits_response(host: &Resource, route: usize) -> bool {
    let Spec::VirtualHost(spec) = &host.spec else {
        return false;
    };
    [&spec.headers, &spec.routes[route].headers]
        .iter()
        .any(|it| it.response.is_some() || it.response_on_success.is_some())
}

/// Paths that match `conditions`, each with the query that they require.
fn example_targets(conditions: &Conditions, redirect: &Redirect) -> Vec<String> {
    let below = |prefix: &str| {
        vec![
            prefix.to_owned(),
            format!("{}/1", prefix.trim_end_matches('/')),
        ]
    };
    let mut paths = match &conditions.path {
        PathCondition::Any => below("/"),
        PathCondition::Prefix(prefix) => below(prefix),
        PathCondition::Exact(path) => vec![path.to_string()],
        PathCondition::Template(template) => vec![template.example()],
        PathCondition::Regex(pattern) => below(&format!("{}/", pattern.head().unwrap_or_default())),
    };
    if let PathChange::Whole(target) = &redirect.path {
        paths.push(target.to_string());
    }
    paths.retain(|path| conditions.path.matches(path));
    for (index, parameter) in conditions.query.iter().enumerate() {
        let pair = encoded(&parameter.name, parameter.value.exact().unwrap_or("x"));
        for path in &mut paths {
            path.extend([if index == 0 { "?" } else { "&" }, &pair]);
        }
    }
    paths
}
