//! Error responses in the format of grpc-gateway.
//!
//! A unary error has `error` as a string next to `code` and `message`, which suits old and new
//! clients. Inside a stream, `error` is an object.

use bytes::Bytes;
use http_body_util::Full;
use serde_json::json;
use store_api::verdict::PROPOSED_KEY;
use tonic::body::Body;
use tonic::codegen::http::{HeaderName, HeaderValue, Response, StatusCode, header};
use tonic::{Code, Status};

/// The response header that states whether a failed write was proposed.
const PROPOSED: HeaderName = HeaderName::from_static("grpc-metadata-skein-proposed");

/// The HTTP status that grpc-gateway gives a gRPC code.
pub(super) fn http_status(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::Cancelled => StatusCode::from_u16(499).expect("499 is a valid status code"),
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => {
            StatusCode::BAD_REQUEST
        }
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::AlreadyExists | Code::Aborted => StatusCode::CONFLICT,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

/// The response to a failed call. It carries `status` as an extension, for outer handlers.
pub(super) fn from_status(status: &Status) -> Response<Body> {
    let http = http_status(status.code());
    let mut response = json_response(http, error_body(status.code(), status.message()));
    if let Some(value) = status.metadata().get(PROPOSED_KEY)
        && let Ok(value) = HeaderValue::from_bytes(value.as_encoded_bytes())
    {
        response.headers_mut().insert(PROPOSED, value);
    }
    response.extensions_mut().insert(status.clone());
    response
}

fn error_body(code: Code, message: &str) -> Vec<u8> {
    let body = json!({ "error": message, "code": i32::from(code), "message": message });
    format!("{body}\n").into_bytes()
}

/// The last line of a stream that failed.
pub(super) fn stream_line(status: &Status) -> Vec<u8> {
    let http = http_status(status.code());
    let (code, message) = (i32::from(status.code()), status.message());
    let error = json!({
        "code": code,
        "message": message,
        "grpc_code": code,
        "http_code": http.as_u16(),
        "http_status": http.canonical_reason().unwrap_or_default(),
    });
    format!("{}\n", json!({ "error": error })).into_bytes()
}

/// The response for an unknown path.
pub(super) fn not_found(path: &str) -> Response<Body> {
    let message = format!(
        "Not Found: unknown path {path}; this port serves gRPC, POST /v3/kv/range and etcd's \
         other JSON calls, and GET /version, /health, /livez, /readyz and /metrics"
    );
    json_response(StatusCode::NOT_FOUND, error_body(Code::NotFound, &message))
}

/// The response for a known path with the wrong method.
pub(super) fn method_not_allowed(allow: &'static str) -> Response<Body> {
    let body = error_body(
        Code::Unimplemented,
        &format!("Method Not Allowed: use {allow}"),
    );
    let mut response = json_response(StatusCode::METHOD_NOT_ALLOWED, body);
    let allow = HeaderValue::from_static(allow);
    response.headers_mut().insert(header::ALLOW, allow);
    response
}

/// The response to a request from a web page.
pub(super) fn cross_origin() -> Response<Body> {
    from_status(&Status::permission_denied(
        "skein: requests from web pages (with an `Origin` header) are not allowed",
    ))
}

pub(super) fn json_response(status: StatusCode, body: impl Into<Bytes>) -> Response<Body> {
    full_response(status, "application/json", body.into())
}

pub(super) fn full_response(
    status: StatusCode,
    content_type: &'static str,
    body: Bytes,
) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(body)));
    *response.status_mut() = status;
    let kind = HeaderValue::from_static(content_type);
    response.headers_mut().insert(header::CONTENT_TYPE, kind);
    response
}
