//! Header names with underscores that imitate other headers.
//!
//! WSGI, CGI and PHP treat `_` as `-`, so `x_forwarded_for` is `x-forwarded-for` to them. A client
//! must not be able to forge a protected header that way.

use http_head::HeaderList;
use proxy_config::compiled::resembles;

/// The SPIFFE id of the service that makes a call. Only the service port sets it.
pub(crate) const X_SKEIN_CALLER: &str = "x-skein-caller";

/// Whether a lower-case name is that of a header with a caller's identity, in any punctuation.
pub(crate) fn resembles_identity(name: &str) -> bool {
    resembles(name, X_SKEIN_CALLER) || resembles(name, "x-forwarded-client-cert")
}

/// Removes the fields that imitate a protected name.
#[inline(always)]
pub(crate) fn remove_lookalikes(headers: &mut HeaderList, is_protected: impl Fn(&str) -> bool) {
    if headers.may_have_unusual_names() {
        headers
            .retain(|field| normalized(field.name().as_str()).is_none_or(|it| !is_protected(&it)));
    }
}

/// The name with `-` for each `_`; `None` if it has no underscore.
pub(super) fn normalized(name: &str) -> Option<String> {
    name.contains('_').then(|| name.replace('_', "-"))
}

/// Whether the proxy sets this request field, or removes it because it is untrusted or hop-by-hop.
/// Names without a hyphen cannot be imitated and are not listed.
pub(crate) fn is_proxy_controlled(name: &str) -> bool {
    matches!(
        name,
        "content-length"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "sec-websocket-key"
            | "transfer-encoding"
            | "http2-settings"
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
