//! The settings of the `ext_authz` filter.

mod headers;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use http::{HeaderMap, StatusCode};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

pub use self::headers::{HeaderPatterns, is_connection_header};
use super::FilterSettings;
use crate::kind::Spec;
use crate::kind::cluster::ClusterSpec;
use crate::kind::context::CompileContext;
use crate::kind::dependency::Dependency;
use crate::kind::resource::Resource;
use crate::kind::split::cluster_dependency;
use crate::policy::upstream_http::UpstreamHttp;
use crate::validation::{Validator, exactly_one};
use crate::value::http::{HeaderName, HeaderText, PathText};
use crate::value::is_default;
use crate::value::name::{Reference, ResourceName};
use crate::value::units::{Size, Time};
use crate::value::url::HttpUrl;

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(1);
const DEFAULT_BODY_SIZE: Size = Size(8 << 10);
/// Each request in flight may buffer this much.
const BODY_SIZE_MAX: Size = Size(16 << 20);
/// Maximum number of entries in each list or map.
const ENTRIES_MAX: usize = 64;

/// Asks an external service to authorize each request, with Envoy's HTTP or gRPC protocol. In the
/// lists of headers, a name that ends with `*` stands for all names with that prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ExtAuthzSpec {
    /// The cluster of the service. Set either this or `url`.
    ///
    /// Default: none.
    #[serde(default, alias = "to", skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Reference>,
    /// The URL of the service. With the HTTP protocol, its path is the path prefix. `https` is
    /// verified with the system's CAs; use a cluster for other TLS settings.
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
    /// Default: `1s`.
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
    /// Precedes the request's path in a check. Only for the HTTP protocol with `cluster`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_prefix: Option<PathText>,
    /// The request headers that the service receives. The HTTP protocol always includes
    /// `authorization`.
    ///
    /// Default: no others with the HTTP protocol, and all with gRPC.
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
    /// `content-type` and `content-encoding`. Only for the HTTP protocol.
    ///
    /// Default: all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_headers_on_denial: Option<Vec<HeaderName>>,
    /// The headers of an approval that are added to the client's response. Only for the HTTP
    /// protocol.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub client_headers_on_success: Vec<HeaderName>,
    /// The `context_extensions` of each check. Only for gRPC.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub context_extensions: BTreeMap<String, String>,
    /// Buffers the request body and includes it in the check.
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
        let Some(url) = &self.url else { return };
        at.field("url").reject_if(
            url.uri().query().is_some(),
            "the URL has a query, but each check has that of its request; remove it",
        );
        at.field("url").reject_if(
            self.protocol == AuthzProtocol::Grpc && url.uri().path() != "/",
            "the URL has a path, but gRPC determines the path; remove it",
        );
        at.field("path_prefix").reject_if(
            self.protocol == AuthzProtocol::Http && self.path_prefix.is_some(),
            "the path of `url` is the prefix; write it there",
        );
    }

    /// Rejects the fields that only the other protocol has.
    fn validate_protocol(&self, at: Validator<'_>) {
        if self.protocol == AuthzProtocol::Http {
            let error = "only the gRPC protocol has this; set `protocol: grpc`, or remove it";
            let has_extensions = !self.context_extensions.is_empty();
            at.field("context_extensions")
                .reject_if(has_extensions, error);
            let is_packed = self.body.as_ref().is_some_and(|body| body.pack_as_bytes);
            at.field("body.pack_as_bytes").reject_if(is_packed, error);
            return;
        }
        for (field, is_set) in [
            ("path_prefix", self.path_prefix.is_some()),
            (
                "client_headers_on_denial",
                self.client_headers_on_denial.is_some(),
            ),
            (
                "client_headers_on_success",
                !self.client_headers_on_success.is_empty(),
            ),
        ] {
            let error = "only the HTTP protocol has this; remove it";
            at.field(field).reject_if(is_set, error);
        }
    }

    fn compile_protocol(&self) -> Protocol {
        if self.protocol == AuthzProtocol::Grpc {
            let context_extensions = self.context_extensions.clone();
            return Protocol::Grpc(GrpcProtocol { context_extensions });
        }
        let prefix = match &self.url {
            Some(url) => url.uri().path(),
            None => self.path_prefix.as_ref().map_or("", PathText::as_str),
        };
        let on_denial = self.client_headers_on_denial.as_deref();
        Protocol::Http(HttpProtocol {
            path_prefix: prefix.trim_end_matches('/').into(),
            client_headers_on_denial: on_denial.map_or_else(HeaderPatterns::all, |names| {
                let always = [
                    "location",
                    "www-authenticate",
                    "content-type",
                    "content-encoding",
                ];
                HeaderPatterns::new(names, &always)
            }),
            client_headers_on_success: HeaderPatterns::new(&self.client_headers_on_success, &[]),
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
            AuthzProtocol::Http => dependency,
            AuthzProtocol::Grpc => dependency.require(|_, cluster| check_http2(cluster)),
        }]
    }

    fn compile(&self, context: &CompileContext<'_>) -> Option<ExtAuthz> {
        let service = match &self.cluster {
            Some(name) => Service::Cluster(context.resolve::<ClusterSpec>(name)?.name.clone()),
            None => Service::Url(self.url.clone()?),
        };
        let request_headers = match (self.protocol, self.request_headers.as_deref()) {
            (AuthzProtocol::Http, names) => {
                HeaderPatterns::new(names.unwrap_or_default(), &["authorization"])
            }
            (AuthzProtocol::Grpc, Some(names)) => HeaderPatterns::new(names, &[]),
            (AuthzProtocol::Grpc, None) => HeaderPatterns::all(),
        };
        let mut service_headers = HeaderMap::new();
        for (name, value) in &self.service_headers {
            let mut value: http::HeaderValue = value.as_str().parse().ok()?;
            value.set_sensitive(true);
            service_headers.insert(name.to_http()?, value);
        }
        Some(ExtAuthz {
            service,
            protocol: self.compile_protocol(),
            timeout: self.timeout.map_or(DEFAULT_TIMEOUT, |time| time.0),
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
    let is_http1 = matches!(&cluster.spec, Spec::Cluster(spec) if spec.http == UpstreamHttp::H1);
    is_http1.then(|| {
        let id = cluster.id();
        format!("{id} uses HTTP/1.1, but gRPC needs HTTP/2; set `http: h2` on it")
    })
}

/// The compiled form of [`ExtAuthzSpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct ExtAuthz {
    /// Where checks are sent.
    pub service: Service,
    /// The protocol, with the settings that only it has.
    pub protocol: Protocol,
    /// The time limit of one check.
    pub timeout: Duration,
    /// Whether a request is allowed if the service fails.
    pub fail_open: bool,
    /// The status for a request whose check failed.
    pub status_on_error: StatusCode,
    /// The request headers that the service receives.
    pub request_headers: HeaderPatterns,
    /// Fixed headers for each check. They may be credentials.
    pub service_headers: HeaderMap,
    /// The request headers that only the service may set.
    pub upstream_headers: HeaderPatterns,
    /// `None` if the service receives no body.
    pub body: Option<BodySettings>,
}

/// The location of an authorization service.
#[derive(Debug, PartialEq, Eq)]
pub enum Service {
    /// A cluster on this node.
    Cluster(ResourceName),
    /// A URL.
    Url(HttpUrl),
}

/// The protocol of an authorization service, with its settings.
#[derive(Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Envoy's HTTP protocol.
    Http(HttpProtocol),
    /// `envoy.service.auth.v3`.
    Grpc(GrpcProtocol),
}

/// The settings of the HTTP protocol.
#[derive(Debug, PartialEq, Eq)]
pub struct HttpProtocol {
    /// Empty, or a path without a trailing `/`.
    pub path_prefix: Box<str>,
    /// The headers of a denial that the client receives.
    pub client_headers_on_denial: HeaderPatterns,
    /// The headers of an approval that the client receives.
    pub client_headers_on_success: HeaderPatterns,
}

/// The settings of the gRPC protocol.
#[derive(Debug, PartialEq, Eq)]
pub struct GrpcProtocol {
    /// Sent with each check.
    pub context_extensions: BTreeMap<String, String>,
}

/// The compiled form of [`AuthzBodySpec`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BodySettings {
    /// The most that is sent.
    pub bytes_max: usize,
    /// Whether a larger body is truncated, rather than rejected.
    pub allow_partial: bool,
    /// Whether a gRPC check has the body as bytes, rather than as text.
    pub pack_as_bytes: bool,
}

impl ExtAuthz {
    /// The clusters that the filter calls.
    pub fn clusters(&self) -> impl Iterator<Item = &ResourceName> {
        match &self.service {
            Service::Cluster(name) => Some(name),
            Service::Url(_) => None,
        }
        .into_iter()
    }
}

impl fmt::Display for ExtAuthz {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.protocol {
            Protocol::Http(_) => "HTTP check at ",
            Protocol::Grpc(_) => "gRPC check at ",
        })?;
        match &self.service {
            Service::Cluster(name) => write!(f, "cluster {name}")?,
            Service::Url(url) => write!(f, "{url}")?,
        }
        if let Some(body) = self.body {
            write!(f, " with up to {} of the body", Size(body.bytes_max as u64))?;
        }
        write!(f, ", timeout {}, ", Time(self.timeout))?;
        match self.fail_open {
            true => f.write_str("fails open"),
            false => write!(f, "fails closed with {}", self.status_on_error.as_u16()),
        }
    }
}
