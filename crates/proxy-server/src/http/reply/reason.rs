//! The answers that Skein makes itself.
//!
//! Owns their statuses and reasons. 503 means that the request was surely not sent, unless a drain's deadline
//! cut it; 502 that it was and that its fate is unknown, 504 that time ran out. Never tells an address or another
//! internal: the reason is for the client, the rest is in the access log.

use http::{Method, StatusCode};
use proxy_config::compiled::HeaderChange;
use tls::TlsErrorKind;

use crate::http::forward::headers::ConnectionOption;
use crate::http::request::deadlines::DRAINED;
use crate::protocol::fields::{FieldSink, changed};
use crate::protocol::http1::{BodyError, HeadError};
use crate::stats::flags::ResponseFlag;
use crate::stats::rejection::RejectReason;

/// Why Skein answers by itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyReason {
    /// The request's head is refused.
    Head(HeadError),
    /// The request's body is refused.
    Body(&'static str),
    /// The body is longer than the route takes.
    BodyTooLarge,
    /// CONNECT is not served.
    ConnectOff,
    /// The route does not let clients go over to that protocol.
    UpgradeOff,
    /// The upstream does not go over to it.
    UpgradeDeclined,
    /// The request's head did not arrive in time, or all of it within its time.
    RequestTimeout,
    /// Its body stood still.
    BodyTimeout,
    /// There is no room for the client's connection.
    Overload,
    /// No virtual host or route matches.
    NoRoute,
    /// The route's cluster is not there.
    NoCluster,
    /// The route makes no path of the one that was asked for.
    Rewrite,
    /// No endpoint can be used.
    NoHealthyUpstream,
    /// The cluster's limits are reached.
    Overflow,
    /// The cluster has as many tunnels as it may have.
    TunnelOverflow,
    /// No connection could be made.
    ConnectFailed,
    /// A connection was made, but no TLS came of it.
    ConnectTls(Option<TlsErrorKind>),
    /// No connection could be made in time.
    ConnectTimedOut,
    /// The upstream refused the request, and surely did nothing about it.
    UpstreamRefused,
    /// The upstream ended the connection before it answered.
    Terminated,
    /// The upstream reset the stream before it answered.
    UpstreamReset,
    /// The upstream's answer is no HTTP.
    UpstreamProtocol,
    /// The response head has more bytes or fields than the cluster allows.
    ResponseHeadTooLarge,
    /// The upstream did not answer in time.
    ResponseTimeout,
    /// Its listener closed, or its cluster is gone, and it is none of those that ended in time.
    Drained,
}

/// What is said about a reason.
struct Wording {
    status: StatusCode,
    flag: ResponseFlag,
    /// An error type of RFC 9209.
    error: &'static str,
    details: &'static str,
}

impl ReplyReason {
    pub(crate) fn status(self) -> StatusCode {
        self.wording().status
    }

    pub(crate) fn flag(self) -> ResponseFlag {
        self.wording().flag
    }

    /// Why a body is refused; `None`: nobody is left to be told.
    pub(crate) fn of_body(error: BodyError) -> Option<Self> {
        match error {
            BodyError::Malformed(details) => Some(Self::Body(details)),
            BodyError::TooLarge => Some(Self::BodyTooLarge),
            BodyError::Truncated | BodyError::Reset => None,
        }
    }

    /// What was wrong with the request itself, if anything was.
    pub(crate) fn refusal(self) -> Option<RejectReason> {
        match self {
            Self::Head(error) => Some(RejectReason::of_head(error)),
            Self::Body(_) => Some(RejectReason::MalformedBody),
            Self::BodyTooLarge => Some(RejectReason::BodyTooLarge),
            Self::ConnectOff => Some(RejectReason::Connect),
            Self::RequestTimeout | Self::BodyTimeout => Some(RejectReason::Timeout),
            _ => None,
        }
    }

    /// One phrase for people.
    pub(crate) fn details(self) -> &'static str {
        self.wording().details
    }

    fn wording(self) -> Wording {
        let (status, flag, error, details) = match self {
            Self::Head(fault) => return Wording::of_refusal(fault),
            Self::ConnectTls(class) => return Wording::of_tls(class),
            Self::UpstreamReset | Self::TunnelOverflow | Self::ResponseHeadTooLarge => {
                return self.wording_derived();
            }
            Self::Body(details) => return Wording::of_refusal(HeadError::Malformed(details)),
            Self::BodyTooLarge => (
                StatusCode::PAYLOAD_TOO_LARGE,
                ResponseFlag::DownstreamProtocolError,
                "http_request_error",
                "the body is larger than this route takes (see max_request_body)",
            ),
            Self::ConnectOff => (
                StatusCode::METHOD_NOT_ALLOWED,
                ResponseFlag::DownstreamProtocolError,
                "http_request_error",
                "CONNECT is not served (see upgrades)",
            ),
            Self::UpgradeOff => (
                StatusCode::FORBIDDEN,
                ResponseFlag::DownstreamProtocolError,
                "http_upgrade_failed",
                "this route does not take such upgrades (see upgrades)",
            ),
            Self::RequestTimeout => (
                StatusCode::REQUEST_TIMEOUT,
                ResponseFlag::RequestTimeout,
                "http_request_error",
                "the request did not arrive in time (see head_timeout and request_timeout)",
            ),
            Self::BodyTimeout => (
                StatusCode::REQUEST_TIMEOUT,
                ResponseFlag::StreamIdleTimeout,
                "http_request_error",
                "the request's body stalled (see stream_idle_timeout and idle_timeout)",
            ),
            Self::Overload => (
                StatusCode::SERVICE_UNAVAILABLE,
                ResponseFlag::Overload,
                "proxy_internal_response",
                "too many clients are connected",
            ),
            Self::Drained => (
                StatusCode::SERVICE_UNAVAILABLE,
                ResponseFlag::DrainTimeout,
                "proxy_internal_response",
                DRAINED,
            ),
            Self::NoRoute => (
                StatusCode::NOT_FOUND,
                ResponseFlag::NoRoute,
                "destination_not_found",
                "no route matches",
            ),
            Self::Rewrite => (
                StatusCode::INTERNAL_SERVER_ERROR,
                ResponseFlag::NoRoute,
                "proxy_configuration_error",
                "the route makes no valid path of this one",
            ),
            _ => return self.wording_upstream(),
        };
        Wording {
            status,
            flag,
            error,
            details,
        }
    }

    /// Those that are a special case of another reason.
    fn wording_derived(self) -> Wording {
        match self {
            Self::TunnelOverflow => Wording {
                details: "the upstream has as many tunnels as it may have (see limits.tunnels)",
                ..Self::Overflow.wording()
            },
            Self::ResponseHeadTooLarge => Wording {
                error: "http_response_header_section_size",
                details: "the upstream's response head is too large \
                          (see max_response_head_size and max_response_headers)",
                ..Self::UpstreamProtocol.wording()
            },
            _ => Wording::of_reset(),
        }
    }

    /// Those that the upstream is to blame for.
    fn wording_upstream(self) -> Wording {
        use ResponseFlag;
        use StatusCode as S;
        let (status, flag, error, details) = match self {
            Self::NoCluster => (
                S::SERVICE_UNAVAILABLE,
                ResponseFlag::NoCluster,
                "destination_not_found",
                "the route's cluster is not known",
            ),
            Self::Overflow => (
                S::SERVICE_UNAVAILABLE,
                ResponseFlag::UpstreamOverflow,
                "connection_limit_reached",
                "the upstream has as many requests as it may have (see the cluster's limits)",
            ),
            Self::ConnectFailed => (
                S::SERVICE_UNAVAILABLE,
                ResponseFlag::UpstreamConnectFailure,
                "connection_refused",
                "the upstream cannot be reached",
            ),
            Self::ConnectTimedOut => (
                S::SERVICE_UNAVAILABLE,
                ResponseFlag::UpstreamConnectFailure,
                "connection_timeout",
                "the upstream did not accept a connection in time (see connect_timeout)",
            ),
            Self::UpstreamRefused => (
                S::SERVICE_UNAVAILABLE,
                ResponseFlag::UpstreamReset,
                "connection_terminated",
                "the upstream refused the request",
            ),
            Self::Terminated => (
                S::BAD_GATEWAY,
                ResponseFlag::UpstreamTermination,
                "connection_terminated",
                "the upstream ended the connection before it answered",
            ),
            Self::UpstreamProtocol => (
                S::BAD_GATEWAY,
                ResponseFlag::UpstreamProtocolError,
                "http_protocol_error",
                "the upstream's answer is malformed",
            ),
            Self::UpgradeDeclined => (
                S::BAD_GATEWAY,
                ResponseFlag::UpstreamProtocolError,
                "http_upgrade_failed",
                "the upstream does not go over to that protocol",
            ),
            Self::ResponseTimeout => (
                S::GATEWAY_TIMEOUT,
                ResponseFlag::UpstreamTimeout,
                "http_response_timeout",
                "the upstream did not answer in time (see timeout)",
            ),
            _ => (
                S::SERVICE_UNAVAILABLE,
                ResponseFlag::NoHealthyUpstream,
                "destination_unavailable",
                "no healthy upstream",
            ),
        };
        Wording {
            status,
            flag,
            error,
            details,
        }
    }
}

impl Wording {
    /// As for a connection that ended, with other words.
    fn of_reset() -> Self {
        Self {
            flag: ResponseFlag::UpstreamReset,
            details: "the upstream reset the stream before it answered",
            ..ReplyReason::Terminated.wording()
        }
    }

    /// For a TLS connection to an upstream that did not come about.
    fn of_tls(class: Option<TlsErrorKind>) -> Self {
        use TlsErrorKind;
        let (error, details) = match class {
            Some(TlsErrorKind::CertificateExpired) => (
                "tls_certificate_error",
                "the upstream's certificate is not valid now",
            ),
            Some(TlsErrorKind::CertificateUntrusted) => (
                "tls_certificate_error",
                "the upstream's certificate is of no trusted CA (see tls.trusted_ca)",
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
                "the upstream does not speak the HTTP that it should (see the cluster's http)",
            ),
            _ => (
                "tls_protocol_error",
                "no TLS connection to the upstream came about",
            ),
        };
        Self {
            status: StatusCode::SERVICE_UNAVAILABLE,
            flag: ResponseFlag::UpstreamConnectFailure,
            error,
            details,
        }
    }

    /// What is said to a client whose request is refused.
    fn of_refusal(error: HeadError) -> Self {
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
                "only the transfer coding chunked is supported",
            ),
        };
        Self {
            status,
            flag: ResponseFlag::DownstreamProtocolError,
            error: "http_request_error",
            details,
        }
    }
}

/// Writes the whole answer for a request of this method, for HTTP/1; the bytes of its body.
pub(crate) fn write_answer(
    out: &mut Vec<u8>,
    reason: ReplyReason,
    method: &Method,
    request_id: &str,
    (connection, date): (ConnectionOption, &str),
    changes: &[HeaderChange],
) -> u64 {
    let status = reason.status();
    out.extend_from_slice(b"HTTP/1.1 ");
    out.extend_from_slice(status.as_str().as_bytes());
    out.push(b' ');
    out.extend_from_slice(status.canonical_reason().unwrap_or_default().as_bytes());
    out.extend_from_slice(b"\r\n");
    let body = changed(out, changes, |fields| {
        answer_fields(fields, reason, request_id, date)
    });
    out.extend_from_slice(match connection {
        ConnectionOption::KeepAlive => b"\r\n",
        ConnectionOption::KeepAliveHttp10 => b"connection: keep-alive\r\n\r\n",
        ConnectionOption::Close => b"connection: close\r\n\r\n",
    });
    let body = if method == Method::HEAD { "" } else { &body };
    out.extend_from_slice(body.as_bytes());
    body.len() as u64
}

/// Writes an answer's fields; its body.
pub(crate) fn answer_fields(
    out: &mut (impl FieldSink + ?Sized),
    reason: ReplyReason,
    request_id: &str,
    date: &str,
) -> String {
    let Wording {
        status,
        error,
        details,
        ..
    } = reason.wording();
    let body = format!("{details}\n");
    let proxy_status = format!("skein; error={error}; details=\"{details}\"");
    out.add("content-type", b"text/plain; charset=utf-8");
    out.add("content-length", body.len().to_string().as_bytes());
    out.add("proxy-status", proxy_status.as_bytes());
    out.add("x-request-id", request_id.as_bytes());
    out.add("date", date.as_bytes());
    if status == StatusCode::METHOD_NOT_ALLOWED {
        out.add("allow", b"GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS");
    }
    body
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_names_its_reason_and_is_whole() {
        let write = |method| {
            let mut out = Vec::new();
            let end = (ConnectionOption::Close, "now");
            write_answer(
                &mut out,
                ReplyReason::NoHealthyUpstream,
                &method,
                "id",
                end,
                &[],
            );
            String::from_utf8(out).unwrap()
        };
        let answer = write(Method::GET);
        let (head, body) = answer.split_once("\r\n\r\n").unwrap();
        assert!(head.starts_with("HTTP/1.1 503 Service Unavailable\r\n"));
        assert!(head.contains(
            "proxy-status: skein; error=destination_unavailable; details=\"no healthy upstream\""
        ));
        assert!(head.contains("x-request-id: id") && head.ends_with("connection: close"));
        assert!(head.contains(&format!("content-length: {}\r\n", body.len())));
        assert!(write(Method::HEAD).ends_with("\r\n\r\n"));
    }
}
