//! The settings of the `ext_authz` filter.

mod compiled;
mod headers;
mod sign_in;
mod target;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use http::uri::PathAndQuery;
use http_head::HeaderList;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::compiled::{BodySettings, ExtAuthz, GrpcProtocol, HttpProtocol, Protocol, Service};
pub use self::headers::{HeaderPatterns, is_connection_header};
pub use self::sign_in::{SignIn, SignInSpec, SignInUrl};
pub use self::target::CheckTarget;
use super::FilterSettings;
use crate::kind::Spec;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Resource;
use crate::kind::split::{Destination, cluster_dependency};
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::{Validator, exactly_one};
use crate::value::http::{HeaderName, HeaderText};
use crate::value::is_default;
use crate::value::name::Reference;
use crate::value::units::{Size, Time};
use crate::value::url::HttpUrl;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
/// A sign-in service may refresh a session at its identity provider during a check.
const FORWARD_AUTH_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_BODY_SIZE: Size = Size(8 << 10);
/// Each request in flight may buffer this much.
const BODY_SIZE_MAX: Size = Size(16 << 20);
/// Maximum number of entries in each list or map.
const ENTRIES_MAX: usize = 64;

/// Asks an external service to authorize each request, with Envoy's HTTP or gRPC protocol or by
/// forward auth. In the lists of headers, a name that ends with `*` stands for all names with that
/// prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExtAuthzSpec {
    /// The cluster of the service. Set either this or `url`.
    ///
    /// Default: none.
    #[serde(default, alias = "to", skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Reference>,
    /// The URL of the service. With `protocol: http`, its path and query are the path prefix. `https`
    /// is verified with the system's CAs; use a cluster for other TLS settings.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub url: Option<HttpUrl>,
    /// The protocol that the service implements.
    ///
    /// Default: `http`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protocol: AuthzProtocol,
    /// The time limit of one check, including connecting.
    ///
    /// Default: `1s`; `10s` for forward auth.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeout: Option<Time>,
    /// Allows a request if the service is unreachable, times out or reports an error.
    ///
    /// Default: `false`.
    #[serde(
        default,
        alias = "failure_mode_allow",
        skip_serializing_if = "is_default"
    )]
    pub fail_open: bool,
    /// The status of the response to a request that is rejected because its check failed.
    ///
    /// Default: `403`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status_on_error: Option<u16>,
    /// Precedes the request's path in a check. After a query such as `/auth?rd=`, the path is
    /// escaped as a value. Only for `protocol: http` with `cluster`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<CheckTarget>,
    /// The path and query of every check. Required for forward auth with `cluster`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path: Option<CheckTarget>,
    /// Turns the service's 401 into a redirect, for a GET, a HEAD or a browser's form. Not for gRPC.
    ///
    /// Default: the client receives the 401.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sign_in: Option<SignInSpec>,
    /// The request headers that the service receives. `protocol: http` always includes
    /// `authorization`, and forward auth also `cookie`.
    ///
    /// Default: no others with `protocol: http`, and otherwise all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request_headers: Option<Vec<HeaderName>>,
    /// Fixed headers for each check, such as a key for the service. With gRPC they are the call's
    /// metadata.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub service_headers: BTreeMap<HeaderName, HeaderText>,
    /// The headers that the service sets for the upstream. A client's own values are always
    /// removed. A gRPC service may set others too.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub upstream_headers: Vec<HeaderName>,
    /// The headers of a denial that the client receives, besides `location`, `www-authenticate`,
    /// `content-type` and `content-encoding`. Not for gRPC.
    ///
    /// Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_headers_on_denial: Option<Vec<HeaderName>>,
    /// The headers of an approval that are added to the client's response. Forward auth always
    /// includes `set-cookie`. Not for gRPC.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_headers_on_success: Vec<HeaderName>,
    /// The `context_extensions` of each check. Only for gRPC.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub context_extensions: BTreeMap<String, String>,
    /// Buffers the request body and includes it in the check. Not for forward auth.
    ///
    /// Default: the service receives no body.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<AuthzBodySpec>,
}

/// The protocol of an authorization service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum AuthzProtocol {
    /// The service receives the request's method and path, and allows it with a 200.
    #[default]
    Http,
    /// The service implements `envoy.service.auth.v3.Authorization`.
    Grpc,
    /// The service receives a GET of one fixed URL, and allows the request with any 2xx, as with
    /// nginx's `auth_request` and the forward auth of Traefik and Caddy.
    ForwardAuth,
}

/// How much of a request body the authorization service receives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct AuthzBodySpec {
    /// The most that is sent, up to 16MiB.
    ///
    /// Default: `8KiB`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_size: Option<Size>,
    /// Sends the start of a larger body, instead of rejecting the request with a 413.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_partial: bool,
    /// Sends the body unchanged in `raw_body`, instead of as UTF-8 text in `body`. Only for gRPC.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pack_as_bytes: bool,
}

impl ExtAuthzSpec {
    fn validate_service(&self, at: Validator<'_>) {
        at.reject_if(
            !exactly_one(&[self.cluster.is_some(), self.url.is_some()]),
            "the filter needs one authorization service; set either `cluster` or `url`",
        );
        let target = self.target();
        let at_target = at.field(if self.url.is_some() {
            "url"
        } else {
            "path_prefix"
        });
        match self.protocol {
            AuthzProtocol::Http => at_target.reject_if(
                target.contains('?') && !target.ends_with(['=', '?']),
                "it has a query, to which the request's path would be appended; end it with a \
                 parameter such as `rd=`, or set `protocol: forward_auth` for a fixed URL",
            ),
            AuthzProtocol::Grpc => at_target.reject_if(
                self.url.is_some() && target != "/",
                "the URL has a path or query, but gRPC determines the path; remove it",
            ),
            AuthzProtocol::ForwardAuth => at.reject_if(
                self.cluster.is_some() && self.path.is_none(),
                "forward auth with `cluster` needs the path to check; add one such as \
                 `path: /oauth2/auth`",
            ),
        }
        for (field, path) in [("path_prefix", &self.path_prefix), ("path", &self.path)] {
            at.field(field).reject_if(
                self.url.is_some() && path.is_some(),
                "`url` includes the path; write it there",
            );
        }
    }

    /// Rejects the fields that only other protocols have.
    fn validate_protocol(&self, at: Validator<'_>) {
        use AuthzProtocol::{ForwardAuth, Grpc, Http};
        let reject = |fields: &[(&str, bool)], error: &str| {
            for &(field, is_set) in fields {
                at.field(field).reject_if(is_set, error);
            }
        };
        if self.protocol == Grpc {
            let fields = [
                ("sign_in", self.sign_in.is_some()),
                (
                    "client_headers_on_denial",
                    self.client_headers_on_denial.is_some(),
                ),
                (
                    "client_headers_on_success",
                    !self.client_headers_on_success.is_empty(),
                ),
            ];
            reject(
                &fields,
                "only the HTTP protocol and forward auth have this; remove it",
            );
        } else {
            let is_packed = self.body.as_ref().is_some_and(|body| body.pack_as_bytes);
            let fields = [
                ("context_extensions", !self.context_extensions.is_empty()),
                ("body.pack_as_bytes", is_packed),
            ];
            reject(
                &fields,
                "only the gRPC protocol has this; set `protocol: grpc`, or remove it",
            );
        }
        at.field("path_prefix").reject_if(
            self.protocol != Http && self.path_prefix.is_some(),
            "only the HTTP protocol has this; remove it",
        );
        at.field("path").reject_if(
            self.protocol != ForwardAuth && self.path.is_some(),
            "only forward auth has a fixed path; set `protocol: forward_auth`, or remove it",
        );
        at.field("body").reject_if(
            self.protocol == ForwardAuth && self.body.is_some(),
            "forward auth sends a GET without a body; remove it, or set `protocol: http`",
        );
    }

    /// The path and query that are configured for checks; empty if there are none.
    fn target(&self) -> String {
        let Some(url) = &self.url else {
            let path = self.path.as_ref().or(self.path_prefix.as_ref());
            return path.map_or("", CheckTarget::as_str).to_owned();
        };
        let target = url.uri().path_and_query();
        target.map_or_else(|| "/".to_owned(), PathAndQuery::to_string)
    }

    fn compile_protocol(&self) -> Protocol {
        let target = self.target();
        let (prefix, on_success): (&str, &[&str]) = match self.protocol {
            AuthzProtocol::Http => (target.trim_end_matches('/'), &[]),
            AuthzProtocol::ForwardAuth => (&target, &["set-cookie"]),
            AuthzProtocol::Grpc => {
                let context_extensions = self.context_extensions.clone();
                return Protocol::Grpc(GrpcProtocol { context_extensions });
            }
        };
        let on_denial = self.client_headers_on_denial.as_deref();
        Protocol::Http(HttpProtocol {
            is_forward_auth: self.protocol == AuthzProtocol::ForwardAuth,
            path_prefix: prefix.into(),
            sign_in: self.sign_in.as_ref().map(SignInSpec::compile),
            client_headers_on_denial: on_denial.map_or_else(HeaderPatterns::all, |names| {
                let always = [
                    "location",
                    "www-authenticate",
                    "content-type",
                    "content-encoding",
                ];
                HeaderPatterns::new(names, &always)
            }),
            client_headers_on_success: HeaderPatterns::new(
                &self.client_headers_on_success,
                on_success,
            ),
        })
    }
}

impl FilterSettings for ExtAuthzSpec {
    type Compiled = ExtAuthz;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            cluster: _,
            url: _,
            protocol: _,
            timeout,
            fail_open: _,
            status_on_error,
            path_prefix: _,
            path: _,
            sign_in,
            request_headers,
            service_headers,
            upstream_headers,
            client_headers_on_denial,
            client_headers_on_success,
            context_extensions,
            body,
        } = self;
        self.validate_service(at);
        self.validate_protocol(at);
        if let Some(sign_in) = sign_in {
            sign_in.validate(at.field("sign_in"));
        }
        at.field("timeout").nonzero_time(*timeout);
        at.field("status_on_error")
            .response_status(*status_on_error);
        for (field, names) in [
            ("request_headers", request_headers.as_ref()),
            ("upstream_headers", Some(upstream_headers)),
            (
                "client_headers_on_denial",
                client_headers_on_denial.as_ref(),
            ),
            ("client_headers_on_success", Some(client_headers_on_success)),
        ] {
            let names = names.map_or(&[][..], Vec::as_slice);
            at.field(field)
                .max_entries(names.len(), ENTRIES_MAX, "use a prefix such as x-auth-*");
            HeaderPatterns::validate(names, at.field(field));
        }
        at.field("upstream_headers").reject_if(
            upstream_headers.iter().any(|name| name.as_str() == "*"),
            "`*` would remove every header that the client sends; list names or prefixes",
        );
        for name in service_headers.keys() {
            headers::reject_connection_header(name, at.field("service_headers"));
        }
        for (field, count) in [
            ("service_headers", service_headers.len()),
            ("context_extensions", context_extensions.len()),
        ] {
            at.field(field)
                .max_entries(count, ENTRIES_MAX, "remove some");
        }
        let body_size = body.as_ref().and_then(|body| body.max_size);
        at.field("body.max_size")
            .in_range(body_size, Size(1)..=BODY_SIZE_MAX);
    }

    fn references(&self, namespace: &Arc<str>, path: &str) -> Vec<Dependency<'_>> {
        let Some(cluster) = &self.cluster else {
            return Vec::new();
        };
        let dependency = cluster_dependency(cluster, namespace, format!("{path}.cluster"));
        vec![match self.protocol {
            AuthzProtocol::Http | AuthzProtocol::ForwardAuth => dependency,
            AuthzProtocol::Grpc => dependency.require(|_, cluster| check_http2(cluster)),
        }]
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<ExtAuthz> {
        let service = match &self.cluster {
            Some(name) => {
                Service::Cluster(Destination::Cluster(name).resolve(context)?.name.clone())
            }
            None => Service::Url(self.url.clone()?),
        };
        let request_headers = match (self.protocol, self.request_headers.as_deref()) {
            (AuthzProtocol::Http, names) => {
                HeaderPatterns::new(names.unwrap_or_default(), &["authorization"])
            }
            (AuthzProtocol::Grpc, Some(names)) => HeaderPatterns::new(names, &[]),
            (AuthzProtocol::ForwardAuth, Some(names)) => {
                HeaderPatterns::new(names, &["authorization", "cookie"])
            }
            (_, None) => HeaderPatterns::all(),
        };
        let default_timeout = match self.protocol {
            AuthzProtocol::ForwardAuth => FORWARD_AUTH_TIMEOUT,
            AuthzProtocol::Http | AuthzProtocol::Grpc => DEFAULT_TIMEOUT,
        };
        let mut service_headers = HeaderList::new();
        for (name, value) in &self.service_headers {
            let mut value: http::HeaderValue = value.as_str().parse().ok()?;
            value.set_sensitive(true);
            service_headers.insert(name.to_http()?, value);
        }
        Some(ExtAuthz {
            service,
            protocol: self.compile_protocol(),
            timeout: self.timeout.map_or(default_timeout, |time| time.0),
            fail_open: self.fail_open,
            status_on_error: StatusCode::from_u16(self.status_on_error.unwrap_or(403)).ok()?,
            request_headers,
            service_headers,
            upstream_headers: HeaderPatterns::new(&self.upstream_headers, &[]),
            body: self.body.as_ref().map(|body| BodySettings {
                bytes_max: body.max_size.unwrap_or(DEFAULT_BODY_SIZE).0 as usize,
                allow_partial: body.allow_partial,
                pack_as_bytes: body.pack_as_bytes,
            }),
        })
    }
}

fn check_http2(cluster: &Resource) -> Option<String> {
    let is_http1 = matches!(&cluster.spec, Spec::Cluster(spec) if spec.http() == UpstreamHttp::H1);
    is_http1.then(|| {
        let id = cluster.id();
        format!("{id} uses HTTP/1.1, but gRPC needs HTTP/2; set `http: h2` on it")
    })
}
