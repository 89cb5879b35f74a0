//! Distributed tracing: the collector, sampling, propagation and custom attributes.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use http::{HeaderMap, HeaderValue, Uri};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::policy::headers::secret::{HeaderSecretSpec, OrSecret, SecretHeader};
use crate::policy::tls::{CaSource, SecretLookup};
use crate::validation::Validator;
use crate::value::http::{HeaderName, HeaderText};
use crate::value::percent::Percent;
use crate::value::tls::FilePath;
use crate::value::url::HttpUrl;

const DEFAULT_SERVICE_NAME: &str = "skein";
/// The limit of each of `attributes`, `header_attributes` and `headers`.
const ENTRIES_MAX: usize = 32;
/// The longest service or attribute name.
const NAME_BYTES_MAX: usize = 128;
/// The longest value of an attribute.
pub const ATTRIBUTE_BYTES_MAX: usize = 1024;

/// Request headers that are never exported.
const CREDENTIAL_HEADERS: [&str; 4] = [
    "authorization",
    "cookie",
    "proxy-authorization",
    "x-api-key",
];
/// Headers that frame an export request.
const RESERVED_HEADERS: [&str; 6] = [
    "connection",
    "content-encoding",
    "content-length",
    "content-type",
    "te",
    "transfer-encoding",
];
/// The namespaces of the attributes that Skein sets itself.
const RESERVED_NAMESPACES: [&str; 3] = ["skein.", "url.", "rpc."];
/// The other attributes that Skein sets itself.
const RESERVED_ATTRIBUTES: [&str; 18] = [
    "client.address",
    "error.type",
    "http.request.body.size",
    "http.request.method",
    "http.request.method_original",
    "http.request.resend_count",
    "http.response.body.size",
    "http.response.status_code",
    "http.route",
    "network.peer.address",
    "network.peer.port",
    "network.protocol.version",
    "server.address",
    "server.port",
    "service.instance.id",
    "service.name",
    "service.version",
    "user_agent.original",
];

/// Distributed tracing of HTTP and gRPC requests. Set either `otlp` or `zipkin`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct TracingSpec {
    /// The URL of an OpenTelemetry collector. Without a path, `/v1/traces` is used.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub otlp: Option<HttpUrl>,
    /// The URL of a collector with Zipkin's JSON API. Without a path, `/api/v2/spans` is used.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zipkin: Option<HttpUrl>,
    /// The transport of `otlp`.
    ///
    /// Default: `http`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<OtlpProtocol>,
    /// A PEM file on each node with the CAs that an `https` collector is verified against.
    ///
    /// Default: the system's CAs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_ca: Option<FilePath>,
    /// Headers for the collector, such as a tenant id or an API key. Anyone who may read the config
    /// can read text, so take credentials from a Secret in the namespace `default`.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(with = "BTreeMap<String, OrSecret<String>>")]
    pub headers: BTreeMap<HeaderName, OrSecret<CollectorHeader>>,
    /// The service that the spans belong to.
    ///
    /// Default: `skein`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_name: Option<String>,
    /// The percentage of requests that are sampled, unless the client has decided.
    ///
    /// Default: `100`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sample_percent: Option<Percent>,
    /// Follows the sampling decision in a request's trace headers. If `false`, `sample_percent`
    /// applies to every request, so that untrusted clients cannot force or avoid sampling.
    ///
    /// Default: `true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_sampling: Option<bool>,
    /// The trace headers that upstreams receive, in addition to the formats that the client sent.
    ///
    /// Default: `[w3c]` for `otlp`, and `[w3c, b3_multi]` for `zipkin`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub propagation: Option<Vec<PropagationFormat>>,
    /// Constant attributes of each request span.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub attributes: BTreeMap<String, String>,
    /// Attributes of each request span, each with the request header that supplies its value.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub header_attributes: BTreeMap<String, HeaderName>,
}

/// The value of a header for the collector. It may be a credential, so `Debug` hides it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct CollectorHeader(String);

impl fmt::Debug for CollectorHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("<redacted>")
    }
}

/// The transport of OTLP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum OtlpProtocol {
    /// Protobuf over HTTP, usually on port 4318.
    #[serde(alias = "http/protobuf")]
    Http,
    /// gRPC, usually on port 4317.
    Grpc,
}

/// A format of trace headers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum PropagationFormat {
    /// W3C Trace Context: `traceparent` and `tracestate`.
    #[serde(alias = "tracecontext")]
    W3c,
    /// The single `b3` header.
    #[serde(alias = "b3_single")]
    B3,
    /// The `x-b3-*` headers.
    B3Multi,
}

impl TracingSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            otlp: _,
            zipkin: _,
            protocol: _,
            trusted_ca: _,
            headers,
            service_name,
            sample_percent: _,
            client_sampling: _,
            propagation: _,
            attributes,
            header_attributes,
        } = self;
        self.validate_collector(at);
        validate_headers(headers, at.field("headers"));
        if let Some(name) = service_name {
            validate_name(name, at.field("service_name"));
        }

        let constants = at.field("attributes");
        constants.max_entries(attributes.len(), ENTRIES_MAX, "remove some");
        for (name, value) in attributes {
            validate_attribute_name(name, constants.field(name));
            constants.field(name).reject_if(
                value.len() > ATTRIBUTE_BYTES_MAX,
                format_args!("the value is longer than {ATTRIBUTE_BYTES_MAX} bytes; shorten it"),
            );
        }
        let from_headers = at.field("header_attributes");
        from_headers.max_entries(header_attributes.len(), ENTRIES_MAX, "remove some");
        for (name, header) in header_attributes {
            let at = from_headers.field(name);
            validate_attribute_name(name, at);
            at.reject_if(
                attributes.contains_key(name),
                "`attributes` sets the same attribute; keep one of them",
            );
            at.reject_if(
                CREDENTIAL_HEADERS.contains(&header.as_str()),
                format_args!("`{header}` holds credentials; use another header"),
            );
        }
    }

    fn validate_collector(&self, at: Validator<'_>) {
        let (otlp, zipkin) = (self.otlp.as_ref(), self.zipkin.as_ref());
        at.at_most_one(&[("otlp", otlp.is_some()), ("zipkin", zipkin.is_some())]);
        let Some(url) = otlp.or(zipkin) else {
            return at.reject("there is no collector; set `otlp` or `zipkin` to its URL");
        };
        at.field("protocol").reject_if(
            self.protocol.is_some() && otlp.is_none(),
            "only `otlp` has a choice of protocols; remove `protocol`",
        );
        at.field("otlp").reject_if(
            otlp.is_some()
                && self.protocol == Some(OtlpProtocol::Grpc)
                && (url.uri().path() != "/" || url.uri().query().is_some()),
            "a gRPC collector has no path or query; write a URL such as http://127.0.0.1:4317",
        );
        at.field("trusted_ca").reject_if(
            self.trusted_ca.is_some() && !url.is_https(),
            "the collector does not use TLS; write an https URL, or remove `trusted_ca`",
        );
    }

    /// The headers that come from Secrets, with their paths.
    pub(crate) fn secrets(&self) -> Vec<(String, &HeaderSecretSpec)> {
        let headers = self.headers.iter();
        headers
            .filter_map(|(name, value)| Some((format!("tracing.headers.{name}"), value.secret()?)))
            .collect()
    }

    /// `None` for an invalid spec or an unresolved reference.
    pub(crate) fn compile(&self, secrets: &dyn SecretLookup) -> Option<Tracing> {
        let Self {
            otlp,
            zipkin,
            protocol,
            trusted_ca,
            headers,
            service_name,
            sample_percent,
            client_sampling,
            propagation,
            attributes,
            header_attributes,
        } = self;
        let (url, protocol) = match (otlp, protocol) {
            (Some(url), Some(OtlpProtocol::Grpc)) => (url, ExportProtocol::OtlpGrpc),
            (Some(url), _) => (url, ExportProtocol::OtlpHttp),
            (None, _) => (zipkin.as_ref()?, ExportProtocol::Zipkin),
        };
        let formats: &[_] = match propagation {
            Some(formats) => formats,
            None if zipkin.is_some() => &[PropagationFormat::W3c, PropagationFormat::B3Multi],
            None => &[PropagationFormat::W3c],
        };
        let (mut text_headers, mut secret_headers) = (HeaderMap::new(), Vec::new());
        for (name, value) in headers {
            let name = name.to_http()?;
            match value {
                OrSecret::Text(text) => {
                    let mut value = HeaderValue::from_str(&text.0).ok()?;
                    value.set_sensitive(true);
                    text_headers.insert(name, value);
                }
                OrSecret::Secret(spec) => secret_headers.push((name, spec.compile(secrets)?)),
            }
        }
        let header_attributes = header_attributes
            .iter()
            .map(|(name, header)| Some((name.clone(), header.to_http()?)));
        Some(Tracing {
            export: SpanExport {
                url: with_default_path(url.uri(), protocol.default_path())?,
                protocol,
                ca: trusted_ca
                    .as_ref()
                    .map(|ca| CaSource::File(ca.to_string().into())),
                headers: text_headers,
                secret_headers,
                service_name: service_name
                    .as_deref()
                    .unwrap_or(DEFAULT_SERVICE_NAME)
                    .into(),
            },
            sample: sample_percent.unwrap_or_default(),
            client_sampling: client_sampling.unwrap_or(true),
            propagation: Propagation {
                w3c: formats.contains(&PropagationFormat::W3c),
                b3: formats.contains(&PropagationFormat::B3),
                b3_multi: formats.contains(&PropagationFormat::B3Multi),
            },
            attributes: attributes.clone().into_iter().collect(),
            header_attributes: header_attributes.collect::<Option<_>>()?,
        })
    }
}

fn validate_headers(headers: &BTreeMap<HeaderName, OrSecret<CollectorHeader>>, at: Validator<'_>) {
    at.max_entries(headers.len(), ENTRIES_MAX, "remove some");
    for (name, value) in headers {
        let at = at.field(name.as_str());
        at.reject_if(
            RESERVED_HEADERS.contains(&name.as_str()),
            "Skein controls this header; remove it",
        );
        let value = match value {
            OrSecret::Text(text) => text,
            OrSecret::Secret(secret) => {
                secret.validate(at);
                continue;
            }
        };
        // The parser's own error would quote the value.
        at.reject_if(
            value.0.parse::<HeaderText>().is_err(),
            "invalid header value; use visible ASCII characters, without leading or trailing spaces",
        );
    }
}

fn validate_name(name: &str, at: Validator<'_>) {
    at.reject_if(
        name.trim().is_empty() || name.len() > NAME_BYTES_MAX || name.contains(char::is_control),
        format_args!("invalid name; use 1 to {NAME_BYTES_MAX} bytes without control characters"),
    );
}

fn validate_attribute_name(name: &str, at: Validator<'_>) {
    validate_name(name, at);
    at.reject_if(
        RESERVED_ATTRIBUTES.contains(&name)
            || RESERVED_NAMESPACES.iter().any(|it| name.starts_with(it)),
        "the name is reserved for Skein's own attributes; choose another one",
    );
}

/// `url`, with `path` if it has none of its own.
fn with_default_path(url: &Uri, path: &str) -> Option<Uri> {
    let mut parts = url.clone().into_parts();
    if url.path() == "/" {
        let target = match url.query() {
            Some(query) => format!("{path}?{query}"),
            None => path.to_owned(),
        };
        parts.path_and_query = Some(target.parse().ok()?);
    }
    Uri::from_parts(parts).ok()
}

/// The tracing settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tracing {
    /// Where spans are sent.
    pub export: SpanExport,
    /// The share of requests that are sampled, unless the client has decided.
    pub sample: Percent,
    /// Whether a client's sampling decision is followed.
    pub client_sampling: bool,
    /// The formats that every upstream request has.
    pub propagation: Propagation,
    /// Constant attributes of request spans, by name.
    pub attributes: Box<[(String, String)]>,
    /// Attributes of request spans, each with the header that supplies its value.
    pub header_attributes: Box<[(String, http::HeaderName)]>,
}

/// Where spans are sent, and how.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SpanExport {
    /// The complete URL of export requests.
    pub url: Uri,
    /// The protocol.
    pub protocol: ExportProtocol,
    /// The CAs for an `https` URL; `None` uses the system's.
    pub ca: Option<CaSource>,
    /// Additional request headers. Their values are marked as sensitive.
    pub headers: HeaderMap,
    /// Further request headers. No span may be sent unless all are open.
    pub secret_headers: Vec<(http::HeaderName, Arc<SecretHeader>)>,
    /// The service that the spans belong to.
    pub service_name: Box<str>,
}

/// The protocol of a collector.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExportProtocol {
    /// OTLP as protobuf over HTTP.
    OtlpHttp,
    /// OTLP over gRPC.
    OtlpGrpc,
    /// Zipkin's JSON API, version 2.
    Zipkin,
}

impl ExportProtocol {
    fn default_path(self) -> &'static str {
        match self {
            Self::OtlpHttp => "/v1/traces",
            Self::OtlpGrpc => "/opentelemetry.proto.collector.trace.v1.TraceService/Export",
            Self::Zipkin => "/api/v2/spans",
        }
    }
}

/// A set of trace header formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Propagation {
    /// `traceparent`.
    pub w3c: bool,
    /// `b3`.
    pub b3: bool,
    /// `x-b3-*`.
    pub b3_multi: bool,
}
