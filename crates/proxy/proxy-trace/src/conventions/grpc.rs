//! The name, attributes and status rules of gRPC spans.

use crate::batch::{SpanKind, SpanWriter};

const UNIMPLEMENTED: u16 = 12;

/// By status code.
const STATUS_NAMES: [&str; 17] = [
    "OK",
    "CANCELLED",
    "UNKNOWN",
    "INVALID_ARGUMENT",
    "DEADLINE_EXCEEDED",
    "NOT_FOUND",
    "ALREADY_EXISTS",
    "PERMISSION_DENIED",
    "RESOURCE_EXHAUSTED",
    "FAILED_PRECONDITION",
    "ABORTED",
    "OUT_OF_RANGE",
    "UNIMPLEMENTED",
    "INTERNAL",
    "UNAVAILABLE",
    "DATA_LOSS",
    "UNAUTHENTICATED",
];

/// Names the span after the method. A client can invent any number of methods, so one that was not
/// forwarded, or that the upstream does not implement, gets a fixed name.
pub(super) fn describe(
    path: &str,
    status: Option<u16>,
    is_forwarded: bool,
    span: &mut SpanWriter<'_>,
) {
    let method = path.strip_prefix('/').unwrap_or(path);
    span.text("rpc.system.name", "grpc");
    if let Some(code) = status {
        span.text("rpc.response.status_code", status_name(code));
    }
    if is_forwarded && status != Some(UNIMPLEMENTED) && is_method(method) {
        span.set_name(|text| text.push(method));
        span.text("rpc.method", method);
    } else {
        span.set_name(|text| text.push("grpc"));
        span.text("rpc.method", "_OTHER");
        span.text("rpc.method_original", method);
    }
}

/// Clients treat a code that is not defined as `UNKNOWN`.
pub(super) fn status_name(code: u16) -> &'static str {
    STATUS_NAMES.get(usize::from(code)).unwrap_or(&"UNKNOWN")
}

/// A server's span fails only for the codes that blame the server.
pub(super) fn is_error(code: u16, kind: SpanKind) -> bool {
    match kind {
        SpanKind::Client => code != 0,
        SpanKind::Server => matches!(
            status_name(code),
            "UNKNOWN"
                | "DEADLINE_EXCEEDED"
                | "UNIMPLEMENTED"
                | "INTERNAL"
                | "UNAVAILABLE"
                | "DATA_LOSS"
        ),
    }
}

/// Whether `name` has the form `package.Service/Method`.
fn is_method(name: &str) -> bool {
    let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'.');
    let is_name = |part: &str| !part.is_empty() && part.bytes().all(is_name_byte);
    (name.split_once('/')).is_some_and(|(service, method)| is_name(service) && is_name(method))
}
