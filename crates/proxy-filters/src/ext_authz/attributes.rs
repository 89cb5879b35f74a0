//! What an authorization service learns about a request, in either protocol.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, header};
use proxy_config::filter::ext_authz::{BodySettings, ExtAuthz, is_connection_header};

use crate::api::request::Request;

const FORWARDED_FOR: &str = "x-forwarded-for";
const FORWARDED_HOST: &str = "x-forwarded-host";
const FORWARDED_PROTO: &str = "x-forwarded-proto";
const REQUEST_ID: &str = "x-request-id";
/// Whether the check has only the start of the body, under Envoy's name.
const PARTIAL_BODY: &str = "x-envoy-auth-partial-body";
const CLIENT_CERT: &str = "x-forwarded-client-cert";
/// The headers that a service may trust, because a client can never supply them.
const TRUSTED: [&str; 5] = [
    FORWARDED_FOR,
    FORWARDED_HOST,
    FORWARDED_PROTO,
    REQUEST_ID,
    PARTIAL_BODY,
];

/// The contents of a check.
pub(super) struct Attributes<'a> {
    pub(super) request: &'a dyn Request,
    /// The path and query. The path is the normalized one, so that a client cannot evade a policy
    /// with a spelling that selects the same route.
    pub(super) target: String,
    /// Without `Host`.
    pub(super) headers: HeaderMap,
    /// Empty unless the filter is configured to send it.
    pub(super) body: Bytes,
}

/// The body exceeds the limit, and a part of it is not enough.
pub(super) struct BodyTooLarge;

impl<'a> Attributes<'a> {
    pub(super) fn of(request: &'a dyn Request, settings: &ExtAuthz) -> Result<Self, BodyTooLarge> {
        let mut headers = selected_headers(request, settings);
        add_trusted_headers(&mut headers, request);
        if settings.request_headers.matches(CLIENT_CERT)
            && let Some(identity) = request.peer_identity()
            && let Ok(element) = HeaderValue::try_from(identity.xfcc_element())
        {
            headers.append(CLIENT_CERT, element);
        }
        let mut body = Bytes::new();
        if let Some(limits) = settings.body.filter(|_| request.body_length() != Some(0)) {
            let is_partial;
            (body, is_partial) = body_prefix(request, limits);
            if is_partial && !limits.allow_partial {
                return Err(BodyTooLarge);
            }
            let value = if is_partial { "true" } else { "false" };
            headers.insert(PARTIAL_BODY, HeaderValue::from_static(value));
        }
        Ok(Self {
            request,
            target: [request.path(), request.query()].concat(),
            headers,
            body,
        })
    }
}

fn selected_headers(request: &dyn Request, settings: &ExtAuthz) -> HeaderMap {
    let received = request.headers();
    let mut headers = HeaderMap::new();
    for (name, value) in received {
        if settings.request_headers.matches(name.as_str())
            && name != header::HOST
            && !imitates_trusted(name.as_str())
            && !is_named_by_connection(received, name)
        {
            headers.append(name, value.clone());
        }
    }
    headers
}

/// Some servers treat `_` in a name as `-`.
fn imitates_trusted(name: &str) -> bool {
    let plain = || {
        name.bytes()
            .map(|byte| if byte == b'_' { b'-' } else { byte })
    };
    TRUSTED.iter().any(|trusted| plain().eq(trusted.bytes()))
}

/// The upstream never receives such a header, so it must not influence the decision.
fn is_named_by_connection(headers: &HeaderMap, name: &HeaderName) -> bool {
    let values = headers.get_all(header::CONNECTION).into_iter();
    let mut tokens = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
    tokens.any(|token| token.trim_ascii().eq_ignore_ascii_case(name.as_ref()))
        && !is_connection_header(name.as_str())
}

fn add_trusted_headers(headers: &mut HeaderMap, request: &dyn Request) {
    for (name, value) in [
        (FORWARDED_FOR, &*request.client_ip().to_string()),
        (FORWARDED_HOST, request.host()),
        (FORWARDED_PROTO, request.scheme()),
        (REQUEST_ID, request.id()),
    ] {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    }
}

/// The start of the body, and whether there is more.
fn body_prefix(request: &dyn Request, limits: BodySettings) -> (Bytes, bool) {
    let Some(prefix) = request.body_prefix() else {
        return (Bytes::new(), true);
    };
    let length = prefix.data.len().min(limits.bytes_max);
    let is_partial = !prefix.is_last || length < prefix.data.len();
    (prefix.data.slice(..length), is_partial)
}
