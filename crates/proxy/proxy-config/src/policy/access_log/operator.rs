//! The values that an access log can show: Skein's standard fields and Envoy's command operators.
//!
//! The variables of header values and error pages take their names from the same table.

use std::str::FromStr;

use http::HeaderName;
use proxy_syntax::{nearest, suggest};

use super::time_format::TimeFormat;
use crate::value::ValueError;

macro_rules! standard_fields {
    ($($variant:ident $name:literal,)*) => {
        /// A field of the standard JSON line.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum StandardField {
            $(#[doc = concat!("`", $name, "`.")] $variant,)*
        }

        impl StandardField {
            /// All fields, in the order of the standard line.
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            /// The field's key in a JSON line.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }
        }
    };
}

standard_fields! {
    Time "time",
    Listener "listener",
    Method "method",
    Host "host",
    Path "path",
    Protocol "protocol",
    Status "status",
    GrpcStatus "grpc_status",
    Flags "flags",
    Details "details",
    DatagramsReceived "datagrams_received",
    DatagramsSent "datagrams_sent",
    BytesReceived "bytes_received",
    BytesSent "bytes_sent",
    DurationMs "duration_ms",
    Client "client",
    Peer "peer",
    RequestedServerName "requested_server_name",
    VirtualHost "virtual_host",
    Route "route",
    RouteName "route_name",
    Action "action",
    Cluster "cluster",
    Upstream "upstream",
    Attempts "attempts",
    // Stored formats may name `attempts` like this. The standard line omits it.
    Tries "tries",
    UserAgent "user_agent",
    RequestId "request_id",
    TraceId "trace_id",
    SpanId "span_id",
    Caller "caller",
    User "user",
    Filter "filter",
    Rule "rule",
    WouldReject "would_reject",
    WouldRejectRule "would_reject_rule",
}

impl StandardField {
    /// The fields that are logged unless `fields` selects others.
    pub(super) fn in_standard_line() -> impl Iterator<Item = Self> {
        let all = Self::ALL.iter().copied();
        all.filter(|field| *field != Self::Tries)
    }
}

impl FromStr for StandardField {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let mut all = Self::ALL.iter().copied();
        all.find(|it| it.name() == text).ok_or_else(|| {
            let names: Vec<_> = Self::in_standard_line().map(Self::name).collect();
            let remedy = match text.contains('%') {
                true => format!("give the operator a name, as in {{ name: {text:?} }}"),
                false => suggest(text, &names),
            };
            ValueError::new(format!("unknown log field `{text}`; {remedy}"))
        })
    }
}

/// A value in a log format.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operator {
    /// A standard field.
    Field(StandardField),
    /// The start time in a custom format.
    StartTime(TimeFormat),
    /// The first of these request headers that is present.
    Request(Box<[Header]>),
    /// The same, up to the first `?`.
    RequestWithoutQuery(Box<[Header]>),
    /// The first of these response headers that is present.
    Response(Box<[Header]>),
    /// The response status; 0 if there is none.
    ResponseCode,
    /// Where the response came from, as one word.
    ResponseCodeDetails,
    /// The total duration in whole milliseconds.
    Duration,
    /// The whole milliseconds until the response head.
    ResponseDuration,
    /// The status of a gRPC call by its name.
    GrpcStatus(GrpcStatusStyle),
    /// A downstream address, or a part of it.
    Address(AddressOf, AddressPart),
    /// A property of the downstream TLS connection.
    Tls(TlsProperty),
    /// A field of the client certificate.
    Certificate(CertificateField),
    /// Why connecting to the upstream failed.
    UpstreamFailure,
    /// The filter and rule that rejected a TCP connection or UDP session.
    TerminationDetails,
    /// The machine's host name.
    Hostname,
    /// Not recorded, but accepted because Istio's default format has it.
    UpstreamLocalAddress,
}

/// A header that an operator names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Header {
    /// A header whose value is that of a standard field, such as `:method`.
    Field(StandardField),
    /// `:scheme` or `x-forwarded-proto`.
    Scheme,
    /// `x-forwarded-for`, to which the proxy appends the peer.
    ForwardedFor,
    /// `x-envoy-upstream-service-time`, which Envoy adds to responses and Skein does not.
    ServiceTime,
    /// Any other header.
    Named(HeaderName),
}

/// How a gRPC status is spelled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum GrpcStatusStyle {
    /// `NotFound`.
    Camel,
    /// `NOT_FOUND`.
    Snake,
}

/// One of the addresses of a downstream connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressOf {
    /// The client, after skipping trusted proxies.
    Client,
    /// The remote end of the connection.
    Peer,
    /// The local end of the connection.
    Local,
}

/// The part of an address that is logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressPart {
    /// The IP address and the port.
    Whole,
    /// The IP address.
    Ip,
    /// The port.
    Port,
}

/// A property of a downstream TLS connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TlsProperty {
    /// The SNI.
    ServerName,
    /// The protocol version.
    Version,
    /// The cipher suite.
    Cipher,
}

/// A field of a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CertificateField {
    /// Its subject.
    Subject,
    /// Its URI names.
    UriSans,
    /// Its DNS names.
    DnsSans,
    /// Its SHA-256 fingerprint.
    Fingerprint,
    /// Its SHA-1 fingerprint.
    Sha1Fingerprint,
    /// Its issuer.
    Issuer,
    /// Its serial number.
    Serial,
    /// The whole certificate, in percent-encoded PEM.
    Pem,
}

/// The operators that take no argument.
#[rustfmt::skip]
const PLAIN: &[(&str, Operator)] = {
    use AddressOf::{Client, Local, Peer};
    use AddressPart::{Ip, Port, Whole};
    use Operator::{Address, Certificate, Field, Tls};
    &[
        ("BYTES_RECEIVED", Field(StandardField::BytesReceived)),
        ("BYTES_SENT", Field(StandardField::BytesSent)),
        ("CONNECTION_TERMINATION_DETAILS", Operator::TerminationDetails),
        ("DOWNSTREAM_DIRECT_REMOTE_ADDRESS", Address(Peer, Whole)),
        ("DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT", Address(Peer, Ip)),
        ("DOWNSTREAM_DIRECT_REMOTE_PORT", Address(Peer, Port)),
        ("DOWNSTREAM_LOCAL_ADDRESS", Address(Local, Whole)),
        ("DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT", Address(Local, Ip)),
        ("DOWNSTREAM_LOCAL_PORT", Address(Local, Port)),
        ("DOWNSTREAM_PEER_CERT", Certificate(CertificateField::Pem)),
        ("DOWNSTREAM_PEER_DNS_SAN", Certificate(CertificateField::DnsSans)),
        ("DOWNSTREAM_PEER_FINGERPRINT_1", Certificate(CertificateField::Sha1Fingerprint)),
        ("DOWNSTREAM_PEER_FINGERPRINT_256", Certificate(CertificateField::Fingerprint)),
        ("DOWNSTREAM_PEER_ISSUER", Certificate(CertificateField::Issuer)),
        ("DOWNSTREAM_PEER_SERIAL", Certificate(CertificateField::Serial)),
        ("DOWNSTREAM_PEER_SUBJECT", Certificate(CertificateField::Subject)),
        ("DOWNSTREAM_PEER_URI_SAN", Certificate(CertificateField::UriSans)),
        ("DOWNSTREAM_REMOTE_ADDRESS", Address(Client, Whole)),
        ("DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT", Address(Client, Ip)),
        ("DOWNSTREAM_REMOTE_PORT", Address(Client, Port)),
        ("DOWNSTREAM_TLS_CIPHER", Tls(TlsProperty::Cipher)),
        ("DOWNSTREAM_TLS_VERSION", Tls(TlsProperty::Version)),
        ("DURATION", Operator::Duration),
        ("GRPC_STATUS_NUMBER", Field(StandardField::GrpcStatus)),
        ("HOSTNAME", Operator::Hostname),
        ("PROTOCOL", Field(StandardField::Protocol)),
        ("REQUESTED_SERVER_NAME", Tls(TlsProperty::ServerName)),
        ("RESPONSE_CODE", Operator::ResponseCode),
        ("RESPONSE_CODE_DETAILS", Operator::ResponseCodeDetails),
        ("RESPONSE_DURATION", Operator::ResponseDuration),
        ("RESPONSE_FLAGS", Field(StandardField::Flags)),
        ("ROUTE_NAME", Field(StandardField::RouteName)),
        ("START_TIME", Field(StandardField::Time)),
        ("STREAM_ID", Field(StandardField::RequestId)),
        ("TRACE_ID", Field(StandardField::TraceId)),
        ("UPSTREAM_CLUSTER", Field(StandardField::Cluster)),
        ("UPSTREAM_CLUSTER_RAW", Field(StandardField::Cluster)),
        ("UPSTREAM_HOST", Field(StandardField::Upstream)),
        ("UPSTREAM_LOCAL_ADDRESS", Operator::UpstreamLocalAddress),
        ("UPSTREAM_REMOTE_ADDRESS", Field(StandardField::Upstream)),
        ("UPSTREAM_REQUEST_ATTEMPT_COUNT", Field(StandardField::Attempts)),
        ("UPSTREAM_TRANSPORT_FAILURE_REASON", Operator::UpstreamFailure),
        ("VIRTUAL_HOST_NAME", Field(StandardField::VirtualHost)),
    ]
};

/// The operators that take an argument, each with an example of one.
const WITH_ARGUMENT: [(&str, &str); 9] = [
    ("FIELD", "user"),
    ("GRPC_STATUS", "CAMEL_STRING"),
    ("PATH", "NQ"),
    ("REQ", "user-agent"),
    ("REQUEST_HEADER", "user-agent"),
    ("REQ_WITHOUT_QUERY", ":path"),
    ("RESP", "content-type"),
    ("RESPONSE_HEADER", "content-type"),
    ("START_TIME", "%s"),
];

impl Operator {
    /// The operators that take no argument, each under its first name.
    pub(crate) fn plain() -> impl Iterator<Item = &'static (&'static str, Self)> {
        PLAIN.iter().filter(|(name, it)| it.name() == Some(*name))
    }

    /// Envoy's name of an operator that takes no argument.
    pub fn name(&self) -> Option<&'static str> {
        let found = PLAIN.iter().find(|(_, it)| it == self);
        found.map(|(name, _)| *name)
    }

    /// The names of all operators.
    pub(super) fn names() -> impl Iterator<Item = &'static str> {
        let plain = PLAIN.iter().map(|(name, _)| *name);
        plain.chain(WITH_ARGUMENT.map(|(name, _)| name))
    }

    /// The operator `%name(argument)%`. The argument is empty if there is none.
    pub(super) fn new(name: &str, argument: &str) -> Result<Self, ValueError> {
        let path = || Box::from([Header::Field(StandardField::Path)]);
        Ok(match (name, argument) {
            ("GRPC_STATUS", "" | "CAMEL_STRING") => Self::GrpcStatus(GrpcStatusStyle::Camel),
            ("GRPC_STATUS", "SNAKE_STRING") => Self::GrpcStatus(GrpcStatusStyle::Snake),
            ("GRPC_STATUS", "NUMBER") => Self::Field(StandardField::GrpcStatus),
            ("PATH", "" | "WQ" | "WQ:ORIG" | "WQ:PATH" | "WQ:ORIG_OR_PATH") => {
                Self::Request(path())
            }
            ("PATH", "NQ" | "NQ:ORIG" | "NQ:PATH" | "NQ:ORIG_OR_PATH") => {
                Self::RequestWithoutQuery(path())
            }
            (_, "") => match PLAIN.iter().find(|(known, _)| *known == name) {
                Some((_, operator)) => operator.clone(),
                None => return Err(misuse(name)),
            },
            ("START_TIME", format) => Self::StartTime(format.parse()?),
            ("FIELD", field) => Self::Field(field.parse()?),
            ("REQ" | "REQUEST_HEADER", names) => Self::Request(headers(names, request_header)?),
            ("REQ_WITHOUT_QUERY", names) => {
                Self::RequestWithoutQuery(headers(names, request_header)?)
            }
            ("RESP" | "RESPONSE_HEADER", names) => Self::Response(headers(names, response_header)?),
            _ => return Err(misuse(name)),
        })
    }
}

/// The error for an operator that is unknown or has the wrong argument.
fn misuse(name: &str) -> ValueError {
    let example = WITH_ARGUMENT.iter().find(|(known, _)| *known == name);
    ValueError::new(match (example, nearest(name, Operator::names())) {
        (Some((_, example)), _) => {
            format!("`%{name}%` lacks a valid argument; write it like `%{name}({example})%`")
        }
        (None, Some(near)) if near == name => format!("`%{name}%` takes no argument; remove it"),
        (None, Some(near)) => format!("unknown operator `%{name}%`; did you mean `%{near}%`?"),
        (None, None) => format!(
            "unknown operator `%{name}%`; use one that docs/operate/access-logs.md lists, such as \
             `%RESPONSE_CODE%` or `%REQ(user-agent)%`"
        ),
    })
}

/// Parses `name` or `name?fallback`. `special` knows the headers that are not simply looked up.
fn headers(names: &str, special: fn(&str) -> Option<Header>) -> Result<Box<[Header]>, ValueError> {
    let parse = |name: &str| {
        let named = || HeaderName::from_str(name).ok().map(Header::Named);
        let header = special(&name.to_ascii_lowercase()).or_else(named);
        header.ok_or_else(|| {
            ValueError::new(format!(
                "{name:?} is not a header name; write one such as x-tenant, or two such as \
                 x-tenant?x-user"
            ))
        })
    };
    names.splitn(2, '?').map(parse).collect()
}

fn request_header(name: &str) -> Option<Header> {
    Some(match name {
        ":method" => Header::Field(StandardField::Method),
        // The logged path is always the original one, and a client must not be able to replace it.
        ":path" | "x-envoy-original-path" => Header::Field(StandardField::Path),
        ":authority" | "host" | "x-envoy-original-host" => Header::Field(StandardField::Host),
        "x-request-id" => Header::Field(StandardField::RequestId),
        ":scheme" | "x-forwarded-proto" => Header::Scheme,
        "x-forwarded-for" => Header::ForwardedFor,
        _ => return None,
    })
}

fn response_header(name: &str) -> Option<Header> {
    Some(match name {
        ":status" => Header::Field(StandardField::Status),
        "grpc-status" => Header::Field(StandardField::GrpcStatus),
        "x-envoy-upstream-service-time" => Header::ServiceTime,
        _ => return None,
    })
}
