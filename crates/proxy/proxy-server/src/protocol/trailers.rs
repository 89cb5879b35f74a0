//! Decides which trailers may pass through a proxy (RFC 9110, 6.5.1).

use http_head::HeaderList;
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

/// Removes the trailers that must not be sent.
pub(crate) fn without_forbidden(mut trailers: HeaderList, kind: MessageKind) -> HeaderList {
    let is_allowed = |name: &str| match kind {
        MessageKind::Request => is_allowed_trailer(name),
        MessageKind::Response => !is_framing_field(name),
    };
    trailers.retain(|field| is_allowed(field.name().as_str()));
    trailers
}

/// Excludes fields that frame, route or authenticate a message, or identify its sender. A recipient
/// that merged them into the head would see a different message than the one that was checked.
fn is_allowed_trailer(name: &str) -> bool {
    if let Some(imitated) = normalized(name) {
        return !is_proxy_controlled(&imitated) && is_allowed_trailer(&imitated);
    }
    let identifies_sender = matches!(name, "authorization" | "cookie" | "set-cookie")
        || name == "x-request-id"
        || is_forwarded_header(name)
        || resembles_identity(name);
    !identifies_sender && !is_framing_field(name)
}

/// Whether a field describes the message's format, its target or the current hop.
fn is_framing_field(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "content-encoding"
            | "content-length"
            | "content-range"
            | "content-type"
            | "expect"
            | "host"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "te"
            | "trailer"
            | "transfer-encoding"
            | "upgrade"
            | "keep-alive"
            | "proxy-connection"
    )
}
