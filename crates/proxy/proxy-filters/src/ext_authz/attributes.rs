//! What an authorization service learns about a request, in either protocol.

use bytes::Bytes;
use http::{HeaderValue, header};
use http_head::{HeaderList, Name};
use proxy_config::compiled::{ORIGIN_HEADERS, resembles};
use proxy_config::filter::ext_authz::{BodySettings, ExtAuthz, Protocol, is_connection_header};

use crate::api::request::Request;
use crate::headers::list_items;

const REQUEST_ID: &str = "x-request-id";
/// Whether the check has only the start of the body, under Envoy's name.
const PARTIAL_BODY: &str = "x-envoy-auth-partial-body";
const CLIENT_CERT: &str = "x-forwarded-client-cert";

/// The contents of a check.
pub(super) struct Attributes<'a> {
    pub(super) request: &'a dyn Request,
    /// The path and query. The path is the normalized one, so that a client cannot evade a policy
    /// with a spelling that selects the same route.
    pub(super) target: String,
    /// Without `Host`.
    pub(super) headers: HeaderList,
    /// Empty unless the filter is configured to send it.
    pub(super) body: Bytes,
}

/// The body exceeds the limit, and a part of it is not enough.
pub(super) struct BodyTooLarge;

impl<'a> Attributes<'a> {
    pub(super) fn of(request: &'a dyn Request, settings: &ExtAuthz) -> Result<Self, BodyTooLarge> {
        let mut headers = selected_headers(request, settings);
        let target = [request.path(), request.query()].concat();
        describe_request(&mut headers, request, &target, settings);
        if settings.request_headers.matches(CLIENT_CERT)
            && let Some(identity) = request.peer_identity()
            && let Ok(element) = HeaderValue::try_from(identity.xfcc_element().into_bytes())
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
            target,
            headers,
            body,
        })
    }
}

fn selected_headers(request: &dyn Request, settings: &ExtAuthz) -> HeaderList {
    let received = request.headers();
    let mut headers = HeaderList::new();
    for (name, value) in received {
        if settings.request_headers.matches(name.as_str())
            && name != header::HOST
            && !could_mislead(name.as_str(), request, settings)
            && !is_named_by_connection(received, name)
        {
            headers.append(name, value);
        }
    }
    headers
}

/// Whether a service could take this header of the client for the proxy's. The listener may have
/// kept it, so a wildcard selects one that describes the request only behind a trusted proxy.
fn could_mislead(name: &str, request: &dyn Request, settings: &ExtAuthz) -> bool {
    let Some(own) = ORIGIN_HEADERS.iter().find(|own| resembles(name, own)) else {
        return resembles(name, REQUEST_ID) || resembles(name, PARTIAL_BODY);
    };
    let is_proxied = request.client_ip() != request.peer_address().ip().to_canonical();
    name != *own || !(is_proxied || settings.request_headers.names(name))
}

/// Sets the headers that a service decides by. Even a trusted proxy may pass on a client's values.
fn describe_request(
    headers: &mut HeaderList,
    request: &dyn Request,
    target: &str,
    settings: &ExtAuthz,
) {
    let (client, method) = (request.client_ip().to_string(), request.method().as_str());
    let (scheme, host) = (request.scheme(), request.host());
    for (name, value) in [
        ("x-forwarded-for", &*client),
        ("x-forwarded-host", host),
        ("x-forwarded-method", method),
        ("x-forwarded-proto", scheme),
        ("x-forwarded-uri", target),
        (REQUEST_ID, request.id()),
    ] {
        set(headers, name, value);
    }
    // The same facts under the names that nginx configurations use.
    let is_forward_auth = matches!(&settings.protocol, Protocol::Http(it) if it.is_forward_auth);
    for (name, parts) in [
        ("x-original-method", &[method][..]),
        ("x-original-uri", &[target]),
        ("x-original-url", &[scheme, "://", host, target]),
        ("x-real-ip", &[client.as_str()]),
    ] {
        // The operator may rely on a proxy that the listener does not know. That proxy's own address
        // could pass for an internal client's.
        let is_requested = name == "x-real-ip" && settings.request_headers.names(name);
        if is_forward_auth || (headers.contains_key(name) && !is_requested) {
            set(headers, name, &parts.concat());
        }
    }
}

fn set(headers: &mut HeaderList, name: &'static str, value: &str) {
    match HeaderValue::from_bytes(value.as_bytes()) {
        Ok(value) => headers.insert(name, value),
        Err(_) => drop(headers.remove(name)),
    };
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

/// Such a header does not reach the upstream, so the service must not rely on it.
fn is_named_by_connection(headers: &HeaderList, name: Name<'_>) -> bool {
    list_items(headers, &header::CONNECTION).any(|item| name == item)
        && !is_connection_header(name.as_str())
}
