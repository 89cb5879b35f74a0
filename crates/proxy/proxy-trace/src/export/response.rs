//! What a collector's response means for the exported spans
//! (<https://opentelemetry.io/docs/specs/otlp/>).

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD_NO_PAD;
use http::header;
use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceResponse;
use prost::Message as _;
use proxy_client::Response;
use proxy_config::compiled::ExportProtocol;

use crate::retry_info::retry_delay;

/// The size of the header of a gRPC message: the compression flag and the length.
pub(super) const GRPC_HEADER_BYTES: usize = 5;
/// `CANCELLED`, `DEADLINE_EXCEEDED`, `ABORTED`, `OUT_OF_RANGE`, `UNAVAILABLE` and `DATA_LOSS`.
const RETRIABLE_GRPC_STATUSES: [u16; 6] = [1, 4, 10, 11, 14, 15];
/// Retriable only with a `RetryInfo`. Without one, the request may simply be too large.
const RESOURCE_EXHAUSTED: u16 = 8;
const RETRIABLE_STATUSES: [u16; 4] = [429, 502, 503, 504];
/// How much of a collector's error message is logged.
const MESSAGE_CHARS_MAX: usize = 200;

/// Why the collector did not accept all spans of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum ExportError {
    /// Another try may succeed, after the delay that the collector asked for.
    Temporary {
        message: String,
        retry_after: Option<Duration>,
    },
    /// The request must not be sent again.
    Permanent(String),
    /// The collector accepted the request except for this many spans.
    Partial { rejected: u64, message: String },
}

impl ExportError {
    pub(super) fn message(&self) -> &str {
        match self {
            Self::Temporary { message, .. }
            | Self::Permanent(message)
            | Self::Partial { message, .. } => message,
        }
    }
}

pub(super) fn check(protocol: ExportProtocol, response: &Response) -> Result<(), ExportError> {
    let status = response.status;
    if !status.is_success() {
        let message = format!("the collector responded with {status}");
        return Err(match RETRIABLE_STATUSES.contains(&status.as_u16()) {
            true => ExportError::Temporary {
                message,
                retry_after: retry_after(response),
            },
            false => ExportError::Permanent(message),
        });
    }
    match protocol {
        ExportProtocol::Zipkin => Ok(()),
        ExportProtocol::OtlpHttp => check_partial_success(&response.body),
        ExportProtocol::OtlpGrpc => {
            check_grpc_status(response)?;
            check_partial_success(response.body.get(GRPC_HEADER_BYTES..).unwrap_or_default())
        }
    }
}

fn retry_after(response: &Response) -> Option<Duration> {
    let text = response.headers.get(header::RETRY_AFTER)?.to_str().ok()?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(text).ok()?;
    date.duration_since(SystemTime::now()).ok()
}

fn check_grpc_status(response: &Response) -> Result<(), ExportError> {
    // A response without a message has its status in the headers.
    let field = |name| {
        let value = (response.trailers.get(name)).or_else(|| response.headers.get(name));
        value?.to_str().ok()
    };
    let Some(code) = field("grpc-status").and_then(|code| code.parse::<u16>().ok()) else {
        let message = "the response is not gRPC; check the collector's port and `protocol`";
        return Err(ExportError::Permanent(message.into()));
    };
    if code == 0 {
        return Ok(());
    }
    let reason = quoted(field("grpc-message").unwrap_or_default());
    let message = format!("the collector responded with gRPC status {code}: {reason}");
    let retry_after = field("grpc-status-details-bin")
        .and_then(|it| BASE64_STANDARD_NO_PAD.decode(it.trim_end_matches('=')).ok())
        .and_then(|status| retry_delay(&status));
    let is_throttled = code == RESOURCE_EXHAUSTED && retry_after.is_some();
    Err(
        match is_throttled || RETRIABLE_GRPC_STATUSES.contains(&code) {
            true => ExportError::Temporary {
                message,
                retry_after,
            },
            false => ExportError::Permanent(message),
        },
    )
}

/// A body that cannot be decoded counts as a success, which the status has already reported.
fn check_partial_success(body: &[u8]) -> Result<(), ExportError> {
    let response = ExportTraceServiceResponse::decode(body).unwrap_or_default();
    let partial = response.partial_success.unwrap_or_default();
    match u64::try_from(partial.rejected_spans) {
        Ok(rejected @ 1..) => Err(ExportError::Partial {
            rejected,
            message: format!(
                "the collector rejected some spans: {}",
                quoted(&partial.error_message)
            ),
        }),
        _ => Ok(()),
    }
}

/// A collector's text, shortened and escaped for the log.
fn quoted(text: &str) -> String {
    let text: String = text.chars().take(MESSAGE_CHARS_MAX).collect();
    format!("{text:?}")
}

#[cfg(test)]
mod tests {
    use opentelemetry_proto::tonic::collector::trace::v1::ExportTracePartialSuccess;
    use proxy_config::compiled::ExportProtocol::{OtlpGrpc, OtlpHttp, Zipkin};

    use super::*;
    use crate::testing::headers;

    fn response(status: u16, fields: &[(&str, &str)]) -> Response {
        Response {
            status: status.try_into().unwrap(),
            headers: headers(fields).to_http().unwrap(),
            ..Response::default()
        }
    }

    fn is_retried(protocol: ExportProtocol, response: &Response) -> bool {
        let error = check(protocol, response).unwrap_err();
        matches!(error, ExportError::Temporary { .. })
    }

    #[test]
    fn only_temporary_errors_are_retried() {
        for protocol in [OtlpHttp, OtlpGrpc, Zipkin] {
            for status in [301, 400, 401, 404, 413, 500] {
                assert!(!is_retried(protocol, &response(status, &[])), "{status}");
            }
            for status in [429, 502, 503, 504] {
                assert!(is_retried(protocol, &response(status, &[])), "{status}");
            }
        }
        assert_eq!(check(Zipkin, &response(202, &[])), Ok(()));
        let grpc = |code| response(200, &[("grpc-status", code)]);
        assert_eq!(check(OtlpGrpc, &grpc("0")), Ok(()));
        assert!(is_retried(OtlpGrpc, &grpc("14")));
        assert!(!is_retried(OtlpGrpc, &grpc("8")));
        assert!(!is_retried(OtlpGrpc, &response(200, &[])));
    }

    #[test]
    fn retry_after_is_read() {
        for (value, expected) in [("3", Some(Duration::from_secs(3))), ("soon", None)] {
            let error = check(OtlpHttp, &response(429, &[("retry-after", value)]));
            let Err(ExportError::Temporary { retry_after, .. }) = error else {
                panic!("{error:?}");
            };
            assert_eq!(retry_after, expected);
        }
    }

    #[test]
    fn a_throttled_export_is_retried_after_the_collectors_delay() {
        let status = b"\x08\x08\x1a\x05\x0a\x03a/b\x1a\x32\x0a\x28\
            type.googleapis.com/google.rpc.RetryInfo\x12\x06\x0a\x04\x08\x02\x10\x05";
        let delay = |code, details: &str| {
            let fields = [("grpc-status", code), ("grpc-status-details-bin", details)];
            match check(OtlpGrpc, &response(200, &fields)) {
                Err(ExportError::Temporary { retry_after, .. }) => retry_after,
                _ => None,
            }
        };
        let details = BASE64_STANDARD_NO_PAD.encode(status);
        assert_eq!(delay("8", &details), Some(Duration::new(2, 5)));
        assert_eq!(
            delay("14", &format!("{details}==")),
            Some(Duration::new(2, 5))
        );
        assert_eq!(delay("3", &details), None);
        assert_eq!(delay("8", &details[..40]), None);

        let dated = response(429, &[("retry-after", "Fri, 01 Jan 2100 00:00:00 GMT")]);
        assert!(retry_after(&dated) > Some(Duration::from_secs(86_400)));
    }

    #[test]
    fn a_partial_success_reports_the_rejected_spans() {
        let message = ExportTraceServiceResponse {
            partial_success: Some(ExportTracePartialSuccess {
                rejected_spans: 3,
                error_message: "too\nold".into(),
            }),
        };
        let message = message.encode_to_vec();
        let expected = Err(ExportError::Partial {
            rejected: 3,
            message: r#"the collector rejected some spans: "too\nold""#.into(),
        });
        let mut response = response(200, &[]);
        response.body = message.clone().into();
        assert_eq!(check(OtlpHttp, &response), expected);
        response.body = [vec![0, 0, 0, 0, message.len() as u8], message]
            .concat()
            .into();
        response.trailers = headers(&[("grpc-status", "0")]).to_http().unwrap();
        assert_eq!(check(OtlpGrpc, &response), expected);
    }
}
