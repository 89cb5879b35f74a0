//! The errors that Skein reports in local replies, with their status, flag and text.
//!
//! A 503 means that the request was certainly not sent upstream, unless a drain deadline cut it
//! off. A 502 means that it was sent and its effect is unknown, and a 504 that a timeout expired.
//! The texts go to clients, so they never contain addresses or other internals.

use http::StatusCode;
use proxy_config::decision::Rejection;
use tls::TlsErrorKind;

use crate::protocol::message::HeadError;
use crate::stats::flags::ResponseFlag;
use crate::stats::rejection::RejectReason;

/// Why Skein replies with an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyReason {
    /// The request head is invalid.
    InvalidHead(HeadError),
    /// The request body is invalid, for the given reason.
    InvalidBody(&'static str),
    /// The config rejects the request.
    Rejected(Rejection),
    /// The request body has no declared length, and exceeds the buffer that would measure it.
    LengthRequired,
    /// The request head, or the whole request, did not arrive in time.
    RequestTimeout,
    /// The request body stalled.
    BodyTimeout,
    /// The worker is at its connection limit.
    Overload,
    /// The node has no memory left to buffer the request body.
    BufferOverflow,
    /// The request outlasted a drain, at shutdown or after a change of its listener, route or
    /// cluster.
    Drained,
    /// A local caller's request goes nowhere.
    Outbound(OutboundError),
    /// The route's rewrite or redirect produced an invalid path.
    InvalidRewrite,
    /// The request's deadline passed while a filter was waiting.
    FilterTimeout,
    /// A header edit needs a Secret that this node cannot open.
    SealedHeader,
    /// The request keeps coming back to the proxy.
    Loop,
    /// The route's cluster does not exist.
    NoCluster,
    /// The cluster has no usable endpoint.
    NoHealthyUpstream,
    /// The cluster is at its limit of requests or connections.
    Overflow,
    /// The cluster is at its limit of tunnels.
    TunnelOverflow,
    /// Connecting to the endpoint failed.
    ConnectFailed,
    /// Connecting to the endpoint timed out.
    ConnectTimeout,
    /// The TLS handshake with the endpoint failed.
    TlsHandshake(Option<TlsErrorKind>),
    /// The node has no valid certificate for the caller of a Service.
    NoServiceCertificate,
    /// Connecting to the service port of an instance's node failed.
    NodeUnreachable,
    /// The TLS handshake with that port failed.
    NodeHandshake(Option<TlsErrorKind>),
    /// The instance's node could not hand the request to the instance.
    NotDelivered,
    /// The upstream refused the request without processing it.
    UpstreamRefused,
    /// The upstream closed the connection before it responded.
    UpstreamClosed,
    /// The upstream's machine stopped acknowledging before it responded.
    UpstreamSilent,
    /// The upstream reset the stream before it responded.
    UpstreamReset,
    /// The upstream's response is not valid HTTP.
    InvalidResponse,
    /// The response head has more bytes or fields than the cluster allows.
    ResponseHeadTooLarge,
    /// The upstream did not accept the upgrade.
    UpgradeDeclined,
    /// The upstream did not respond in time.
    ResponseTimeout,
}

/// Why a request on the proxy port or a service's address is not served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum OutboundError {
    /// A local client is not a service.
    NoIdentity,
    /// The host of a call names no Service.
    UnknownService,
    /// The Service no longer has the port that the client dialled.
    UnknownPort,
    /// A request that has passed a reverse proxy names a service by a host outside `.skein`.
    ForwardedShortName,
    /// A service passes on a request that it has received, so its caller may have chosen the host.
    RelayedToOutside,
    /// An HTTP request names a TCP service.
    TcpService,
    /// A host outside the mesh has no address.
    UnresolvedHost,
    /// A host outside the mesh is this machine, or link-local.
    ProhibitedHost,
    /// The call is a stream to the only instance of a Service, which is stopping.
    InstanceStopping,
    /// [`ReplyReason::UpstreamReset`], for a gRPC call that an instance got over HTTP/1.1.
    GrpcOverHttp1Reset,
    /// [`ReplyReason::InvalidResponse`], for such a call.
    GrpcOverHttp1Invalid,
}

/// How a [`ReplyReason`] is reported.
pub(super) struct Description {
    pub(super) status: StatusCode,
    pub(super) flag: ResponseFlag,
    /// An error type of RFC 9209.
    pub(super) error_type: &'static str,
    pub(super) details: &'static str,
}

impl ReplyReason {
    /// The response flag of the reply.
    pub(crate) fn flag(self) -> ResponseFlag {
        self.describe().flag
    }

    /// The text of the reply.
    pub(crate) fn details(self) -> &'static str {
        self.describe().details
    }

    /// How the reply is counted, if it rejects the request as unacceptable.
    pub(crate) fn rejection(self) -> Option<RejectReason> {
        Some(match self {
            Self::InvalidHead(HeadError::Malformed(_)) => RejectReason::MalformedHead,
            Self::InvalidHead(HeadError::TooLarge) => RejectReason::HeadTooLarge,
            Self::InvalidHead(HeadError::TargetTooLong) => RejectReason::TargetTooLong,
            Self::InvalidHead(HeadError::Version) => RejectReason::Version,
            Self::InvalidHead(HeadError::TransferCoding) => RejectReason::TransferCoding,
            Self::InvalidBody(_) => RejectReason::MalformedBody,
            Self::Rejected(Rejection::BodyTooLarge) | Self::LengthRequired => {
                RejectReason::BodyTooLarge
            }
            Self::Rejected(Rejection::ConnectDisabled) => RejectReason::Connect,
            Self::Rejected(rejection) if rejection.status() == 400 => RejectReason::MalformedHead,
            Self::RequestTimeout | Self::BodyTimeout => RejectReason::Timeout,
            _ => return None,
        })
    }

    #[rustfmt::skip]
    pub(super) fn describe(self) -> Description {
        use ResponseFlag::*;
        let (status, flag, error_type, details) = match self {
            Self::InvalidHead(error) => return describe_head_error(error),
            Self::InvalidBody(details) => return describe_head_error(HeadError::Malformed(details)),
            Self::TlsHandshake(kind) => return describe_tls_error(kind),
            Self::NodeHandshake(kind) => return describe_node_tls_error(kind),
            Self::Rejected(rejection) => {
                let (flag, error_type) = match (rejection, rejection.status()) {
                    (Rejection::UpgradeDisabled, _) => (DownstreamProtocolError, "http_upgrade_failed"),
                    (_, 404) => (NoRoute, "destination_not_found"),
                    (_, 421) => (NoRoute, "http_request_error"),
                    _ => (DownstreamProtocolError, "http_request_error"),
                };
                (rejection.status(), flag, error_type, rejection.details())
            }
            Self::LengthRequired => (411, DownstreamProtocolError, "http_request_error",
                "a request body of this size needs Content-Length (see buffering)"),
            Self::RequestTimeout => (408, RequestTimeout, "http_request_error",
                "the request did not arrive in time (see head_timeout and request_timeout)"),
            Self::BodyTimeout => (408, StreamIdleTimeout, "http_request_error",
                "the request's body stalled (see stream_idle_timeout and idle_timeout)"),
            Self::Overload => (503, Overload, "proxy_internal_response", "too many clients are connected"),
            Self::BufferOverflow => (503, Overload, "proxy_internal_response",
                "too many request bodies are being buffered (see max_buffer_memory)"),
            Self::Drained => (503, DrainTimeout, "proxy_internal_response",
                "the request did not finish in time: the node is shutting down (see drain-time), \
                 or its config has changed (see drain_timeout)"),
            Self::Outbound(error) => error.describe(),
            Self::InvalidRewrite => (500, NoRoute, "proxy_configuration_error",
                "the route rewrites this path to an invalid one"),
            Self::FilterTimeout => (504, UpstreamTimeout, "proxy_internal_error",
                "a filter did not finish in time (see timeout)"),
            Self::SealedHeader => (503, NoCluster, "proxy_configuration_error",
                "a header for the upstream is not available"),
            Self::Loop => (502, LoopDetected, "proxy_loop_detected",
                "the proxy forwards to its own listener in a loop"),
            Self::NoCluster => (503, NoCluster, "destination_not_found", "the route's cluster does not exist"),
            Self::NoHealthyUpstream => (503, NoHealthyUpstream, "destination_unavailable", "no healthy upstream"),
            Self::Overflow => (503, UpstreamOverflow, "connection_limit_reached",
                "the upstream has too many requests in flight (see the cluster's limits)"),
            Self::TunnelOverflow => (503, UpstreamOverflow, "connection_limit_reached",
                "the upstream has too many open tunnels (see limits.tunnels)"),
            Self::ConnectFailed => (503, UpstreamConnectFailure, "connection_refused", "the upstream cannot be reached"),
            Self::ConnectTimeout => (503, UpstreamConnectFailure, "connection_timeout",
                "the upstream did not accept a connection in time (see connect_timeout)"),
            Self::NoServiceCertificate => (503, UpstreamConnectFailure, "proxy_configuration_error",
                "this node has no valid certificate for the caller (see skein doctor)"),
            Self::NodeUnreachable => (503, UpstreamConnectFailure, "connection_refused",
                "the service port of the instance's node cannot be reached (see --service-bind)"),
            Self::NotDelivered => (503, UpstreamConnectFailure, "connection_refused",
                "the instance is not accepting requests (see skein services)"),
            Self::UpstreamRefused => (503, UpstreamReset, "connection_terminated", "the upstream refused the request"),
            Self::UpstreamClosed => (502, UpstreamTermination, "connection_terminated",
                "the upstream closed the connection before it responded"),
            Self::UpstreamSilent => (502, UpstreamTermination, "connection_read_timeout",
                "the upstream's machine fell silent before it responded"),
            Self::UpstreamReset => (502, UpstreamReset, "connection_terminated",
                "the upstream reset the stream before it responded"),
            Self::InvalidResponse => (502, UpstreamProtocolError, "http_protocol_error",
                "the upstream's response is malformed"),
            Self::ResponseHeadTooLarge => (502, UpstreamProtocolError, "http_response_header_section_size",
                "the upstream's response head is too large (see max_response_head_size and max_response_headers)"),
            Self::UpgradeDeclined => (502, UpstreamProtocolError, "http_upgrade_failed",
                "the upstream declined the protocol upgrade"),
            Self::ResponseTimeout => (504, UpstreamTimeout, "http_response_timeout",
                "the upstream did not respond in time (see timeout)"),
        };
        let status = StatusCode::from_u16(status).expect("the table has only valid statuses");
        Description { status, flag, error_type, details }
    }
}

impl OutboundError {
    /// The status, flag, error type and details.
    #[rustfmt::skip]
    fn describe(self) -> (u16, ResponseFlag, &'static str, &'static str) {
        use ResponseFlag::*;
        match self {
            Self::NoIdentity => (403, FilterDenied, "http_request_denied",
                "the caller has no service identity"),
            Self::UnknownService => (404, NoRoute, "destination_not_found",
                "no Service has this name (see skein services)"),
            Self::UnknownPort => (404, NoRoute, "destination_not_found", Rejection::UnknownPort.details()),
            Self::ForwardedShortName => (403, FilterDenied, "http_request_denied",
                "a request with forwarded headers must call a service by its name under .skein"),
            Self::RelayedToOutside => (403, FilterDenied, "http_request_denied",
                "a request with x-skein-caller cannot leave the mesh through http_proxy; remove that header, or add the host to no_proxy"),
            Self::TcpService => (404, NoRoute, "destination_not_found",
                "this is a TCP service; dial its address or use CONNECT"),
            Self::UnresolvedHost => (503, UpstreamConnectFailure, "dns_error",
                "the host cannot be resolved"),
            Self::ProhibitedHost => (403, FilterDenied, "destination_ip_prohibited",
                "the proxy does not connect to local or link-local addresses; \
                 add the host to no_proxy"),
            Self::InstanceStopping => (503, DrainTimeout, "proxy_internal_response", "the instance is stopping"),
            Self::GrpcOverHttp1Reset => (502, UpstreamReset, "connection_terminated",
                "the instance did not respond to a gRPC call over HTTP/1.1 (set protocol: grpc in its Service)"),
            Self::GrpcOverHttp1Invalid => (502, UpstreamProtocolError, "http_protocol_error",
                "the instance's response to a gRPC call is not HTTP/1.1 (set protocol: grpc in its Service)"),
        }
    }
}

fn describe_head_error(error: HeadError) -> Description {
    let (status, details) = match error {
        HeadError::Malformed(details) => (StatusCode::BAD_REQUEST, details),
        HeadError::TooLarge => (
            StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE,
            "the header section is too large (see max_head_size; at most 100 fields)",
        ),
        HeadError::TargetTooLong => (
            StatusCode::URI_TOO_LONG,
            "the request target is too long (see max_head_size; at most 16 KiB of path)",
        ),
        HeadError::Version => (
            StatusCode::HTTP_VERSION_NOT_SUPPORTED,
            "the HTTP version is not supported on this port",
        ),
        HeadError::TransferCoding => (
            StatusCode::NOT_IMPLEMENTED,
            "only the chunked transfer coding is supported",
        ),
    };
    Description {
        status,
        flag: ResponseFlag::DownstreamProtocolError,
        error_type: "http_request_error",
        details,
    }
}

fn describe_tls_error(kind: Option<TlsErrorKind>) -> Description {
    let (error_type, details) = match kind {
        Some(TlsErrorKind::CertificateExpired) => (
            "tls_certificate_error",
            "the upstream's certificate has expired or is not yet valid",
        ),
        Some(TlsErrorKind::CertificateUntrusted) => (
            "tls_certificate_error",
            "the upstream's certificate is not from a trusted CA (see tls.trusted_ca)",
        ),
        Some(TlsErrorKind::CertificateName) => (
            "tls_certificate_error",
            "the upstream's certificate has another name (see tls.sni and tls.subject_alt_names)",
        ),
        Some(TlsErrorKind::CertificateBad | TlsErrorKind::NoCertificate) => (
            "tls_certificate_error",
            "the upstream's certificate is not accepted",
        ),
        Some(TlsErrorKind::Alert) => (
            "tls_alert_received",
            "the upstream refused the TLS connection",
        ),
        Some(TlsErrorKind::Alpn) => (
            "tls_protocol_error",
            "the upstream does not support the configured HTTP version (see the cluster's http)",
        ),
        _ => (
            "tls_protocol_error",
            "the TLS handshake with the upstream failed",
        ),
    };
    Description {
        status: StatusCode::SERVICE_UNAVAILABLE,
        flag: ResponseFlag::UpstreamConnectFailure,
        error_type,
        details,
    }
}

/// The certificates between nodes are Skein's own, so no setting of a cluster is the remedy.
fn describe_node_tls_error(kind: Option<TlsErrorKind>) -> Description {
    let details = match kind {
        Some(TlsErrorKind::CertificateExpired) => {
            "the service's certificate has expired or is not yet valid (see skein doctor)"
        }
        Some(
            TlsErrorKind::CertificateUntrusted
            | TlsErrorKind::CertificateName
            | TlsErrorKind::CertificateBad
            | TlsErrorKind::NoCertificate,
        ) => "the instance's node did not prove the service's identity (see skein doctor)",
        Some(TlsErrorKind::Alert) | None => {
            "the instance's node refused the connection: it no longer runs the instance, or does \
             not accept the caller's certificate"
        }
        Some(_) => "the TLS handshake with the instance's node failed",
    };
    Description {
        details,
        ..describe_tls_error(kind)
    }
}
