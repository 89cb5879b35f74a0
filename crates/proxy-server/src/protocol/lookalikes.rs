//! Header names with underscores that imitate other headers.
//!
//! WSGI, CGI and PHP treat `_` as `-`, so `x_forwarded_for` is `x-forwarded-for` to them. A client
//! must not be able to forge a protected header that way.

use http::{HeaderMap, HeaderName, header};
use proxy_config::compiled::resembles;

/// The SPIFFE id of the service that makes a call. Only the service port sets it.
pub(crate) const X_SKEIN_CALLER: &str = "x-skein-caller";

/// Whether a lower-case name is that of a header with a caller's identity, in any punctuation.
pub(crate) fn resembles_identity(name: &str) -> bool {
    resembles(name, X_SKEIN_CALLER) || resembles(name, "x-forwarded-client-cert")
}

/// Removes the fields that imitate a protected name. Does not allocate unless a name contains an
/// underscore.
pub(crate) fn remove_lookalikes(
    headers: &mut HeaderMap,
    is_protected: impl Fn(&HeaderName) -> bool,
) {
    let is_lookalike = |name: &&HeaderName| normalized(name).is_some_and(|it| is_protected(&it));
    let found: Vec<HeaderName> = headers.keys().filter(is_lookalike).cloned().collect();
    for name in found {
        headers.remove(name);
    }
}

/// The name with `-` for each `_`; `None` if it has no underscore.
pub(super) fn normalized(name: &HeaderName) -> Option<HeaderName> {
    let name = name.as_str();
    memchr::memchr(b'_', name.as_bytes())?;
    HeaderName::from_bytes(name.replace('_', "-").as_bytes()).ok()
}

/// Whether the proxy sets this request field, or removes it because it is untrusted or hop-by-hop.
/// Names without a hyphen cannot be imitated and are not listed.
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
            | X_SKEIN_CALLER
    )
}
