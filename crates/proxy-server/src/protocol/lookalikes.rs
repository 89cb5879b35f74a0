//! Names with underscores, which some servers read as others.
//!
//! Owns which names a client may not imitate that way: WSGI, CGI and PHP read `_` as `-`, so that
//! `x_forwarded_for` is there what `x-forwarded-for` is. Never judges a name without underscores.

use http::{HeaderMap, HeaderName, header};

/// Removes the fields whose names are read as one of `ours`. A head without underscores costs a look
/// at its names and no memory.
pub(crate) fn remove_lookalikes(
    headers: &mut HeaderMap,
    is_protected: impl Fn(&HeaderName) -> bool,
) {
    let is_lookalike =
        |name: &&HeaderName| normalized(name).is_some_and(|read| is_protected(&read));
    let found: Vec<HeaderName> = headers.keys().filter(is_lookalike).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

/// What such a server reads instead of this name; `None`: the name itself.
pub(super) fn normalized(name: &HeaderName) -> Option<HeaderName> {
    let name = name.as_str();
    memchr::memchr(b'_', name.as_bytes())?;
    HeaderName::from_bytes(name.replace('_', "-").as_bytes()).ok()
}

/// Whether we set this field of a request, or take it away from clients that are not trusted or that
/// meant it for us alone. Names of one word cannot be imitated and are not here.
pub(crate) fn is_proxy_controlled(name: &HeaderName) -> bool {
    matches!(
        *name,
        header::CONTENT_LENGTH
            | header::PROXY_AUTHENTICATE
            | header::PROXY_AUTHORIZATION
            | header::SEC_WEBSOCKET_KEY
            | header::TRANSFER_ENCODING
    ) || matches!(
        name.as_str(),
        "http2-settings"
            | "keep-alive"
            | "proxy-connection"
            | "x-envoy-original-path"
            | "x-forwarded-client-cert"
            | "x-forwarded-for"
            | "x-forwarded-proto"
            | "x-request-id"
    )
}
