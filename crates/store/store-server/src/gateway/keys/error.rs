//! The errors of requests for keys: JSON with a remedy, and the status that HTTP has for the cause.

use std::sync::Arc;

use http::{HeaderValue, Response, StatusCode, header};
use model::reason::Reason;
use serde_json::json;
use store_api::errors;
use store_api::verdict::{PROPOSED_KEY, reason_of};
use store_mvcc::{Caller, printable};
use tonic::body::Body;
use tonic::{Code, Status};

use crate::document::Defect;
use crate::gateway::error::{http_status, json_response};

/// Marks the one error after which a write with an id is certain never to be applied.
const CANCELLED: &str = "skein-write-cancelled";
const CHALLENGE: &str = r#"Basic realm="skein", charset="UTF-8""#;

/// The errors for which gRPC has no code. Each is the source of a [`Status`].
#[derive(Debug, thiserror::Error)]
pub(super) enum Refusal {
    #[error("the key does not exist; create it, or end the path with `/` to read a prefix")]
    Missing,
    #[error("the method is not allowed; use GET, HEAD, PUT or DELETE")]
    Method,
    #[error("a path that ends in `/` is a prefix, which can only be read; name one key")]
    WriteToPrefix,
    #[error("the key does not meet the condition; read it again, and repeat with its new ETag")]
    Condition,
    #[error("the body is encoded; send the value as it is, without `Content-Encoding`")]
    ContentEncoding,
    #[error("{0}")]
    Value(String),
    #[error(transparent)]
    Document(Defect),
}

pub(super) fn refuse(refusal: Refusal) -> Status {
    let mut status = Status::failed_precondition(format!("skein: {refusal}"));
    status.set_source(Arc::new(refusal));
    status
}

pub(super) fn refusal_of(status: &Status) -> Option<&Refusal> {
    std::error::Error::source(status)?.downcast_ref()
}

/// Adds the user and the key to etcd's denial, whose text is fixed only for etcd's clients.
pub(super) fn explain_denial(status: Status, caller: &Caller, verb: &str, key: &[u8]) -> Status {
    let Caller::User { name, .. } = caller else {
        return status;
    };
    if status.message() != errors::permission_denied().message() {
        return status;
    }
    let message = format!(
        "{}: the user `{name}` may not {verb} `{}`; check the key, whose leading slash a client may \
         have removed, or ask an administrator for access: see `skein role grant-permission`",
        status.message(),
        printable(key)
    );
    Status::with_metadata(status.code(), message, status.metadata().clone())
}

/// The response to a failed request for keys. It carries `status` as an extension, for outer
/// handlers.
pub fn key_error(status: &Status) -> Response<Body> {
    let refusal = refusal_of(status);
    let http = refusal.map_or_else(|| status_of(status), status_of_refusal);
    // By convention, Skein's own messages end with their remedy.
    let own = status.message().rsplit_once("; ");
    let (error, remedy) = own
        .filter(|_| http != StatusCode::UNAUTHORIZED)
        .unwrap_or_else(|| (status.message(), remedy_for(http)));
    let body = json!({ "error": error, "remedy": remedy });
    let mut response = json_response(http, format!("{body}\n"));
    let headers = response.headers_mut();
    let text = HeaderValue::from_static;
    if let Some(proposed) = status.metadata().as_ref().get(PROPOSED_KEY) {
        headers.insert(PROPOSED_KEY, proposed.clone());
    }
    match refusal {
        Some(Refusal::Method) => headers.insert(header::ALLOW, text("GET, HEAD, PUT, DELETE")),
        Some(Refusal::WriteToPrefix) => headers.insert(header::ALLOW, text("GET, HEAD")),
        Some(Refusal::ContentEncoding) => headers.insert(header::ACCEPT_ENCODING, text("identity")),
        _ if reason_of(status) == Some(Reason::WriteCancelled) => {
            headers.insert(CANCELLED, text("true"))
        }
        _ if http == StatusCode::UNAUTHORIZED => {
            headers.insert(header::WWW_AUTHENTICATE, text(CHALLENGE))
        }
        _ => None,
    };
    response.extensions_mut().insert(status.clone());
    response
}

fn status_of_refusal(refusal: &Refusal) -> StatusCode {
    match refusal {
        Refusal::Missing => StatusCode::NOT_FOUND,
        Refusal::Method | Refusal::WriteToPrefix => StatusCode::METHOD_NOT_ALLOWED,
        Refusal::Condition => StatusCode::PRECONDITION_FAILED,
        Refusal::ContentEncoding => StatusCode::UNSUPPORTED_MEDIA_TYPE,
        Refusal::Value(_) | Refusal::Document(_) => StatusCode::UNPROCESSABLE_ENTITY,
    }
}

fn status_of(status: &Status) -> StatusCode {
    let is = |known: fn() -> Status| errors::starts_with(status.message(), known);
    match (reason_of(status), status.code()) {
        (Some(Reason::KeyPolicy), Code::ResourceExhausted) => StatusCode::INSUFFICIENT_STORAGE,
        (Some(Reason::IdExpired), _) => StatusCode::GONE,
        (Some(Reason::BreaksDocument), _) => StatusCode::UNPROCESSABLE_ENTITY,
        _ if is(errors::user_empty) || is(errors::auth_failed) => StatusCode::UNAUTHORIZED,
        _ if is(errors::request_too_large) => StatusCode::PAYLOAD_TOO_LARGE,
        _ if is(errors::no_space) => StatusCode::INSUFFICIENT_STORAGE,
        (_, code) => http_status(code),
    }
}

fn remedy_for(status: StatusCode) -> &'static str {
    match status.as_u16() {
        401 => "send a user and its current password with Basic authentication, as `curl -u` does",
        403 => "ask an administrator for access to these keys: see `skein role grant-permission`",
        409 => "send the write again with a new id",
        410 => "read the key to find out whether the write was applied",
        413 => "store a smaller value, or split it into several keys",
        422 => "correct the stored values, or read the keys one by one",
        429 => "wait, and try again",
        500 => "run `skein doctor`, and read the server's log",
        503 | 504 => {
            "try again, or try another server. A write may have been applied unless the response \
             has `skein-proposed: no`. A read with stale=true needs no quorum"
        }
        507 => "delete keys, or raise the limit",
        _ => "correct the request, and send it again",
    }
}
