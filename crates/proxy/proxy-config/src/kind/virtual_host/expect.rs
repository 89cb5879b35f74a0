//! Runs the `expect` tests of a virtual host.
//!
//! No request is sent. A test's result depends only on its own virtual host, so it asserts the
//! handler of the decision. The steps before that read the Defaults, Services and the disk.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use proxy_syntax::suggest;
use schemars::JsonSchema;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize};

use crate::kind::split::Split;
use crate::kind::virtual_host::decision::{Decision, Facts, Handler, decide_in};
use crate::kind::virtual_host::router::VirtualHost;
use crate::matching::RequestView;
use crate::matching::headers::TextHeaders;
use crate::policy::redirect::{RequestUrl, Scheme};
use crate::validation::{Validator, exactly_one};
use crate::value::cluster_ref::ClusterRef;
use crate::value::host::{Authority, Domain, split_host};
use crate::value::http::{HeaderName, Method};
use crate::value::path::{EscapedSlashes, PathError, RequestPath, normalize_path};

/// The status of a request that matches no route.
const NO_ROUTE: u16 = 404;
const INVALID_PATH: u16 = 400;

/// A routing test: a request and its expected result, which is exactly one of `to`, `status` and
/// `redirect`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct Expectation {
    /// The path, with an optional query.
    pub get: String,
    /// The method.
    ///
    /// Default: `GET`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub method: Option<Method>,
    /// The scheme, which a redirect keeps unless it sets another. Write `https` for a site that is
    /// served over TLS.
    ///
    /// Default: `http`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("x-since" = "0.7"))]
    pub scheme: Option<Scheme>,
    /// The host.
    ///
    /// Default: one of the virtual host's domains.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The request headers.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub headers: BTreeMap<HeaderName, String>,
    /// The client's address.
    ///
    /// Default: an address that is in no route's `client_ips`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(deserialize_with = "address")]
    pub client_ip: Option<IpAddr>,
    /// The expected cluster, address or Service: the route's only target, or one of its weighted
    /// targets.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<ClusterRef>,
    /// The expected status of a local reply: that of `respond` or `redirect`, 404 if no route
    /// matches, or 400 if the virtual host's `escaped_slashes` rejects the path.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<u16>,
    /// The expected redirect URL.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub redirect: Option<String>,
}

/// `IpAddr` itself would expect a binary form in stored config.
fn address<'de, D: Deserializer<'de>>(input: D) -> Result<Option<IpAddr>, D::Error> {
    let parse = |text: String| {
        text.parse().map_err(|_| {
            D::Error::custom(format_args!(
                "{text:?} is not an IP address; write 192.0.2.7"
            ))
        })
    };
    Option::<String>::deserialize(input)?.map(parse).transpose()
}

impl Expectation {
    pub(super) fn validate(&self, domains: &[Authority], at: Validator<'_>) {
        let Self {
            get,
            method: _,
            scheme: _,
            host,
            headers: _,
            client_ip: _,
            to,
            status,
            redirect,
        } = self;
        at.reject_if(
            !exactly_one(&[to.is_some(), status.is_some(), redirect.is_some()]),
            "an expectation needs exactly one result; set `to: <cluster>`, `status: 404` or \
             `redirect: <url>`",
        );
        at.field("status").response_status(*status);
        let path = get.split('?').next().unwrap_or_default();
        if let Err(error) = normalize_path(path, EscapedSlashes::Keep) {
            at.field("get").reject(format_args!(
                "{path:?} is not a path: {error}; write it as /like/this"
            ));
        }
        let Some(host) = host else { return };
        let is_served = split_host(host)
            .is_ok_and(|(host, port)| domains.iter().any(|domain| domain.matches(&host, port)));
        if !is_served {
            let domains: Vec<_> = domains.iter().map(ToString::to_string).collect();
            let known: Vec<_> = domains.iter().map(String::as_str).collect();
            let remedy = suggest(host, &known);
            at.field("host").reject(format_args!(
                "`{host}` matches none of the domains; {remedy}"
            ));
        }
    }

    /// Runs the test against the compiled virtual host, and returns the error if it fails.
    pub(super) fn run(&self, namespace: &Arc<str>, host: &Arc<VirtualHost>) -> Option<String> {
        let route = |scheme| self.route(namespace, host, scheme);
        match route(self.scheme.unwrap_or(Scheme::Http)) {
            Ok(None) => None,
            Ok(Some(mismatch)) if self.scheme.is_none() && route(Scheme::Https) == Ok(None) => {
                Some(format!(
                    "{mismatch}; add `scheme: https` to the expectation if the site is served over \
                     TLS, or fix the routes"
                ))
            }
            Ok(Some(mismatch)) => Some(format!("{mismatch}; fix the routes or the expectation")),
            Err(error) => (self.status != Some(INVALID_PATH)).then(|| {
                format!(
                    "{} gets a 400, because {error}; fix `escaped_slashes` or the expectation",
                    self.get
                )
            }),
        }
    }

    fn route(
        &self,
        namespace: &Arc<str>,
        host: &Arc<VirtualHost>,
        scheme: Scheme,
    ) -> Result<Option<String>, PathError> {
        let uri = &*self.get;
        let (path, query) = uri.split_once('?').unwrap_or((uri, ""));
        // The listener's setting is not known here.
        let path = RequestPath::new(path, host.escaped_slashes.unwrap_or(EscapedSlashes::Keep))?;
        let method = self.method.as_ref().map_or("GET", |method| method.as_str());
        let headers = self.headers.iter();
        let headers: TextHeaders = headers
            .map(|(name, value)| (name.as_str(), value))
            .collect();
        let any_host = any_host(host.domains());
        let request_url = RequestUrl {
            scheme: scheme.as_str(),
            host: self.host.as_deref().unwrap_or(&any_host),
            path: &path,
            query,
        };
        let headers = headers.with_implicit_headers(request_url.host, request_url.scheme, true);
        let headers = headers.with_target(&self.get);
        let request = RequestView {
            host: request_url.host,
            path: &path.normalized,
            query,
            method,
            headers: &headers,
            client: self.client_ip,
        };
        // Without a setting, a listener responds with 400 to a slash that could evade a rule.
        let default = (self.status == Some(INVALID_PATH)).then_some(EscapedSlashes::Keep);
        let setting = host.escaped_slashes.or(default);
        VirtualHost::check_escaped_slashes(setting, &[], &request, |it| host.route(it))?;
        let from = self
            .client_ip
            .map(|it| format!(" from {it}"))
            .unwrap_or_default();
        let decision = decide_in(host, &[], &request, WithoutListener).ok();
        let mismatch = self.mismatch(namespace, decision, method, &request_url);
        Ok(mismatch.map(|it| format!("{method} {uri}{from} {it}")))
    }

    fn mismatch(
        &self,
        namespace: &Arc<str>,
        decision: Option<Decision<'_, '_>>,
        method: &str,
        request_url: &RequestUrl<'_>,
    ) -> Option<String> {
        let found = decision.map(|decision| {
            let route = decision.matched.route;
            let action = match decision.handler {
                Handler::Redirect(redirect) => redirect.describe(method, request_url),
                _ => route.action.describe(method, request_url),
            };
            format!("routes[{}] matches: {action}", route.index)
        });
        let found = found.as_deref().unwrap_or("no route matches");
        let goes_to = |split: &Split| {
            let name = self.to.as_ref().map(|it| it.reference().resolve(namespace));
            split.targets.iter().any(|target| {
                let service = target.cluster.service.as_ref();
                Some(service.map_or(&target.cluster.name, |it| &it.name)) == name.as_ref()
            })
        };
        let matches = match decision.map_or(Handler::NotFound, |it| it.handler) {
            Handler::Forward(split) => goes_to(split),
            Handler::Files(action) => action.to.as_ref().is_some_and(goes_to),
            Handler::Respond(response) => self.status == Some(response.status),
            // A client that is told to add a final slash returns to the same route.
            Handler::Redirect(_) if self.to.is_some() => {
                (decision.and_then(|it| it.matched.route.action.split())).is_some_and(goes_to)
            }
            Handler::Redirect(redirect) => match &self.redirect {
                Some(url) => (redirect.location(request_url)).is_ok_and(|it| is_same_url(&it, url)),
                // A stored expectation may name 301 for any method, and must still load.
                None => [redirect.status, redirect.status_for(method)]
                    .map(Some)
                    .contains(&self.status),
            },
            Handler::NotFound => self.status == Some(NO_ROUTE),
        };
        let wanted = match (&self.to, &self.redirect) {
            (Some(cluster), _) => cluster.to_string(),
            (None, Some(url)) => url.clone(),
            (None, None) => format!("status {}", self.status.unwrap_or(NO_ROUTE)),
        };
        (!matches).then(|| format!("should go to {wanted}, but {found}"))
    }
}

/// An expectation knows nothing but its request's view.
struct WithoutListener;

impl Facts<'_> for WithoutListener {
    fn knows_listener(&self) -> bool {
        false
    }
}

/// Whether two URLs differ at most in the spelling of their paths. Stored expectations may name the
/// normalized path where a redirect keeps the client's spelling.
fn is_same_url(a: &str, b: &str) -> bool {
    fn parts(url: &str) -> Option<(&str, Cow<'_, str>, &str)> {
        let authority = url.find("://")? + "://".len();
        let (origin, rest) = url.split_at(authority + url[authority..].find('/')?);
        let (path, query) = rest.split_at(rest.find('?').unwrap_or(rest.len()));
        Some((
            origin,
            normalize_path(path, EscapedSlashes::Keep).ok()?,
            query,
        ))
    }
    a == b || parts(a).is_some_and(|a| Some(a) == parts(b))
}

/// A host for tests that specify none.
fn any_host(domains: &[Authority]) -> String {
    let exact = |authority: &&Authority| matches!(authority.domain, Domain::Exact(_));
    match domains.iter().find(exact) {
        Some(exact) => exact.to_string(),
        None => "localhost".to_owned(),
    }
}
