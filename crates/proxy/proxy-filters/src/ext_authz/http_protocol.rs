//! Checks over HTTP, where the service's own response is the decision. In Envoy's protocol a check
//! has the request's method and path, and in forward auth it is a GET of a fixed URL.

use bytes::Bytes;
use http::uri::Authority;
use http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use http_head::{HeaderList, Token, Value};
use percent_encoding::{AsciiSet, CONTROLS, utf8_percent_encode};
use proxy_client::Response;
use proxy_config::filter::ext_authz::{ExtAuthz, HttpProtocol, Service, is_connection_header};

use super::attributes::Attributes;
use super::edits::{Action, HeaderEdit, is_set_by_proxy};
use super::outcome::{Approval, Failure, Outcome, denial};
use super::query::escape_value;
use super::sign_in;
use crate::api::request::Request;

/// In an approval, the comma-separated names of the request headers to remove.
const HEADERS_TO_REMOVE: &str = "x-envoy-auth-headers-to-remove";
/// Characters that a listener may accept in a target, although a URI cannot have them.
const NOT_IN_URI: &AsciiSet = &CONTROLS.add(b'"').add(b'<').add(b'>').add(b'`');

pub(super) fn encode(
    attributes: Attributes<'_>,
    settings: &ExtAuthz,
    protocol: &HttpProtocol,
) -> Result<http::Request<Bytes>, Failure> {
    let request = attributes.request;
    // A CONNECT would ask the service for a tunnel.
    let method = match protocol.is_forward_auth || request.method() == Method::CONNECT {
        true => Method::GET,
        false => request.method().clone(),
    };
    let mut call = http::Request::builder()
        .method(method)
        .uri(check_target(protocol, &attributes.target))
        .header(header::CONTENT_LENGTH, attributes.body.len());
    // A URL may lead to a shared server, where the client's host could select another site, and
    // with it a 200.
    let keeps_host =
        matches!(settings.service, Service::Cluster(_)) || settings.request_headers.names("host");
    // An HTTP/1.0 request may have no host. That must not fail the call, which could fail open.
    if keeps_host && request.host().parse::<Authority>().is_ok() {
        call = call.header(header::HOST, request.host());
    }
    let mut headers = attributes.headers;
    join_cookies(&mut headers);
    for (name, value) in &headers {
        let is_misplaced = protocol.is_forward_auth && is_about_resource(name.as_str());
        if !is_connection_header(name.as_str()) && !is_misplaced {
            call = call.header(name.to_http(), value.to_http());
        }
    }
    call.body(attributes.body)
        .map_err(|error| Failure::invalid(format!("cannot build the check: {error}")))
}

fn check_target(protocol: &HttpProtocol, target: &str) -> String {
    let prefix = &*protocol.path_prefix;
    if protocol.is_forward_auth {
        return prefix.to_owned();
    }
    // Unescaped, an `&` would let the client add parameters, such as a group that is allowed.
    if prefix.contains('?') {
        return format!("{prefix}{}", escape_value(target));
    }
    let slash = if target.starts_with('/') { "" } else { "/" };
    format!("{prefix}{slash}{}", utf8_percent_encode(target, NOT_IN_URI))
}

/// Whether a header describes the request's body or a condition on its resource. A service would
/// apply it to the check, and respond with a 304, 400, 412 or 416.
fn is_about_resource(name: &str) -> bool {
    name.starts_with("if-") || name.starts_with("content-") || name == "range"
}

/// An HTTP/2 client may split its cookies, but HTTP/1.1 has one header for them (RFC 9113, 8.2.3).
fn join_cookies(headers: &mut HeaderList) {
    let cookies = headers.get_all(Token::Cookie);
    let cookies: Vec<_> = cookies.map(Value::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(&b"; "[..]))
    {
        headers.insert(Token::Cookie, joined);
    }
}

pub(super) fn decode(
    response: Response,
    request: &dyn Request,
    settings: &ExtAuthz,
    protocol: &HttpProtocol,
) -> Result<Outcome, Failure> {
    let status = response.status;
    if status == StatusCode::OK || (protocol.is_forward_auth && status.is_success()) {
        return approval(&response.headers, settings, protocol).map(Outcome::Allowed);
    }
    if status.is_server_error() {
        let cause = format!("the service responded with status {}", status.as_u16());
        return Err(Failure::unavailable(cause));
    }
    let mut headers = HeaderList::new();
    for (name, value) in &response.headers {
        if protocol.client_headers_on_denial.matches(name.as_str()) && name != HEADERS_TO_REMOVE {
            headers.append(name, value.clone());
        }
    }
    let page = (protocol.sign_in.as_ref()).filter(|_| status == StatusCode::UNAUTHORIZED);
    let redirect = page.and_then(|page| sign_in::redirect(page, request, &headers));
    let reply = redirect.unwrap_or_else(|| denial(status, &headers, response.body));
    Ok(Outcome::Denied(reply))
}

fn approval(
    headers: &HeaderMap,
    settings: &ExtAuthz,
    protocol: &HttpProtocol,
) -> Result<Approval, Failure> {
    let mut approval = Approval::default();
    for (name, value) in headers {
        if name == HEADERS_TO_REMOVE {
            let names = value.as_bytes().split(|byte| *byte == b',');
            let names = names.filter_map(|name| HeaderName::from_bytes(name.trim_ascii()).ok());
            approval.request.removed_headers.extend(names);
            continue;
        }
        // The client's values of `upstream_headers` are removed first, so this appends only to the
        // service's own.
        let edit = || HeaderEdit {
            name: name.clone(),
            value: value.clone(),
            action: match is_set_by_proxy(name) {
                true => Action::Set,
                false => Action::Append,
            },
        };
        if settings.upstream_headers.matches(name.as_str()) {
            if name == header::HOST {
                let invalid = |_| Failure::invalid("the service set an invalid host");
                approval.request.host = Some(value.to_str().map_err(invalid)?.to_owned());
            } else {
                approval.request.headers.push(edit());
            }
        }
        if protocol.client_headers_on_success.matches(name.as_str()) {
            approval.response.push(edit());
        }
    }
    if protocol.is_forward_auth {
        // LemonLDAP::NG sends each header twice, which an upstream would read as the user `a, a`.
        (approval.request.headers).dedup_by(|a, b| a.name == b.name && a.value == b.value);
    }
    Ok(approval)
}
