//! Envoy's gRPC protocol: one unary call of `envoy.service.auth.v3.Authorization/Check`.

mod messages;
mod request;
mod response;

use std::time::Duration;

use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderValue, Method, StatusCode, Uri, header};
use prost::Message as _;
use proxy_client::Response;
use proxy_config::filter::ext_authz::{ExtAuthz, GrpcProtocol};

use self::messages::CheckResponse;
use super::attributes::Attributes;
use super::outcome::{Failure, Outcome};

const CHECK_PATH: &str = "/envoy.service.auth.v3.Authorization/Check";
/// A message starts with a compression flag and its length.
const PREFIX_BYTES: usize = 5;
/// `grpc-timeout` has at most eight digits.
const TIMEOUT_MAX: Duration = Duration::from_millis(99_999_999);

pub(super) fn encode(
    attributes: Attributes<'_>,
    settings: &ExtAuthz,
    protocol: &GrpcProtocol,
) -> http::Request<Bytes> {
    let message = request::check_request(attributes, settings, protocol);
    let length = message.encoded_len();
    let mut body = BytesMut::with_capacity(PREFIX_BYTES + length);
    body.put_u8(0);
    // The limits of the request's head and body keep this far below 4 GiB.
    body.put_u32(length as u32);
    message.encode(&mut body).expect("the buffer can grow");

    let mut call = http::Request::new(body.freeze());
    *call.method_mut() = Method::POST;
    *call.uri_mut() = Uri::from_static(CHECK_PATH);
    let timeout = format!("{}m", settings.timeout.min(TIMEOUT_MAX).as_millis());
    let timeout = HeaderValue::try_from(timeout).expect("it has only digits and a letter");
    let headers = call.headers_mut();
    let content_type = HeaderValue::from_static("application/grpc");
    headers.insert(header::CONTENT_TYPE, content_type);
    headers.insert(header::TE, HeaderValue::from_static("trailers"));
    headers.insert("grpc-timeout", timeout);
    call
}

pub(super) fn decode(response: &Response, status_on_error: StatusCode) -> Result<Outcome, Failure> {
    if response.status != StatusCode::OK {
        let status = response.status.as_u16();
        let cause = format!("the service responded with status {status}");
        return Err(Failure::unavailable(cause));
    }
    // An error may come without a body, and so without trailers.
    let code = response.trailers.get("grpc-status");
    let code = code.or_else(|| response.headers.get("grpc-status"));
    match code.and_then(|code| code.to_str().ok()?.parse::<u16>().ok()) {
        Some(0) => {}
        Some(code) => {
            let cause = format!("the call failed with gRPC status {code}");
            return Err(Failure::unavailable(cause));
        }
        None => return Err(Failure::invalid("the response has no gRPC status")),
    }
    let message = only_message(&response.body)
        .ok_or_else(|| Failure::invalid("the response is not one uncompressed gRPC message"))?;
    let message = CheckResponse::decode(message)
        .map_err(|_| Failure::invalid("the response is not a valid CheckResponse"))?;
    response::outcome(message, status_on_error)
}

fn only_message(body: &[u8]) -> Option<&[u8]> {
    let ([is_compressed, length @ ..], message) = body.split_first_chunk::<PREFIX_BYTES>()?;
    let is_whole = u32::from_be_bytes(*length) as usize == message.len();
    (*is_compressed == 0 && is_whole).then_some(message)
}

/// A fuzz target: whatever a service sends as its message, a reply has a final status and no
/// framing of its own, and an edited query is a valid one.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz_response(message: &[u8]) {
    let _ = only_message(message);
    let length = (message.len() as u32).to_be_bytes();
    let mut response = Response {
        body: [&[0][..], &length, message].concat().into(),
        ..Response::default()
    };
    response.trailers.insert("grpc-status", 0.into());
    let reply = match decode(&response, StatusCode::FORBIDDEN) {
        Ok(Outcome::Allowed(approval)) => {
            let query = approval.request.query.apply("?a=1");
            let is_valid = |byte: u8| byte.is_ascii_graphic() && byte != b'#';
            return assert!(query.bytes().all(is_valid), "{query:?}");
        }
        Ok(Outcome::Denied(reply)) => reply,
        Err(failure) => failure.into_reply(StatusCode::FORBIDDEN),
    };
    assert!((200..600).contains(&reply.status.as_u16()));
    assert!(!reply.headers.contains_key(header::TRANSFER_ENCODING));
}
