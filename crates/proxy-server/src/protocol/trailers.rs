//! Decides which trailers may pass through a proxy (RFC 9110, 6.5.1).

use http::{HeaderMap, HeaderName, header};
use proxy_config::compiled::is_forwarded_header;

use super::lookalikes::{is_proxy_controlled, normalized, resembles_identity};

/// The kind of message that trailers belong to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MessageKind {
    Request,
    /// gRPC services may use any name for trailing metadata, and the upstream could have sent the
    /// same fields in the head.
    Response,
}

/// Removes the trailers that must not be sent over HTTP/2.
pub(crate) fn without_forbidden(trailers: HeaderMap, kind: MessageKind) -> HeaderMap {
    let is_allowed = |name: &HeaderName| match kind {
        MessageKind::Request => is_allowed_trailer(name),
        MessageKind::Response => !is_framing_field(name),
    };
    if trailers.keys().all(is_allowed) {
        return trailers;
    }
    let fields = trailers.iter().filter(|(name, _)| is_allowed(name));
    let fields = fields.map(|(name, value)| (name.clone(), value.clone()));
    fields.collect()
}

/// Excludes fields that frame, route or authenticate a message, or identify its sender. A recipient
/// that merged them into the head would see a different message than the one that was checked.
pub(crate) fn is_allowed_trailer(name: &HeaderName) -> bool {
    if let Some(imitated) = normalized(name) {
        return !is_proxy_controlled(&imitated) && is_allowed_trailer(&imitated);
    }
    let identifies_sender = matches!(
        *name,
        header::AUTHORIZATION | header::COOKIE | header::SET_COOKIE
    ) || name == "x-request-id"
        || is_forwarded_header(name.as_str())
        || resembles_identity(name.as_str());
    !identifies_sender && !is_framing_field(name)
}

/// Whether a field describes the message's format, its target or the current hop.
fn is_framing_field(name: &HeaderName) -> bool {
    matches!(
        *name,
        header::CONNECTION
            | header::CONTENT_ENCODING
            | header::CONTENT_LENGTH
            | header::CONTENT_RANGE
            | header::CONTENT_TYPE
            | header::EXPECT
            | header::HOST
            | header::PROXY_AUTHENTICATE
            | header::PROXY_AUTHORIZATION
            | header::TE
            | header::TRAILER
            | header::TRANSFER_ENCODING
            | header::UPGRADE
    ) || matches!(name.as_str(), "keep-alive" | "proxy-connection")
}
