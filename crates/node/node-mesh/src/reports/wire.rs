//! The JSON form of reports between nodes, and its limits.

use std::error::Error;

use bytes::Bytes;
use mesh_report::report::{Report, ReportRequest};
use rpc::MessageLimits;
use tonic::Status;

/// The size of one report. A larger one is not sent.
const REPORT_BYTES_MAX: usize = 8 << 20;
/// The size of a message with a report.
pub(super) const MESSAGE_BYTES_MAX: usize = REPORT_BYTES_MAX + 1024;
pub(super) const MESSAGES: MessageLimits = MessageLimits {
    request: MESSAGE_BYTES_MAX,
    answer: MESSAGE_BYTES_MAX,
};
/// The JSON objects in one report. Each takes far more memory than the two bytes of `{}`.
const OBJECTS_MAX: usize = 400_000;

/// Why there is no report of a node. The text follows the node's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error("is not a node of this mesh")]
    Unknown,
    #[error("is down")]
    Down,
    #[error("has stopped")]
    Left,
    #[error("is an agent that is not connected to this server")]
    NotAttached,
    #[error("reports only to servers; use a server")]
    NotAServer,
    #[error("did not respond in time")]
    Timeout,
    #[error("did not respond: {0}")]
    Call(String),
    #[error("has a report that is too large")]
    TooLarge,
    #[error("sent malformed JSON: line {}, column {}", .0.line(), .0.column())]
    Malformed(#[from] serde_json::Error),
}

impl From<Status> for FetchError {
    fn from(status: Status) -> Self {
        // The outer layers of a transport error only read "transport error".
        let cause = std::iter::successors(status.source(), |&error| error.source()).last();
        Self::Call(cause.map_or_else(|| status.message().to_owned(), ToString::to_string))
    }
}

pub(super) fn encode_request(request: &ReportRequest) -> Bytes {
    let json = serde_json::to_vec(request);
    json.expect("a request has only string keys").into()
}

pub(super) fn encode(report: &Report) -> Result<Bytes, FetchError> {
    let json = serde_json::to_vec(report)?;
    match json.len() <= REPORT_BYTES_MAX {
        true => Ok(json.into()),
        false => Err(FetchError::TooLarge),
    }
}

pub(super) fn decode(json: &[u8]) -> Result<Report, FetchError> {
    if json.iter().filter(|byte| **byte == b'{').count() > OBJECTS_MAX {
        return Err(FetchError::TooLarge);
    }
    Ok(serde_json::from_slice(json)?)
}

/// Fuzz check: whatever an agent reports can be compared, added up and encoded again.
#[cfg(any(test, fuzzing))]
pub(crate) fn check_report(json: &[u8]) {
    use mesh_report::report::{Counters, MeshTimeline};

    let Ok(report) = decode(json) else { return };
    let difference = report.counters.since(&report.recent);
    let sum = Counters::sum([&report.counters, &report.recent, &difference]);
    sum.total.latency.quantile(0.99);
    let mut mesh = MeshTimeline::default();
    mesh.add(&report, report.time_ms);
    mesh.points(report.time_ms);
    if let Ok(again) = encode(&report) {
        let again = decode(&again).map(|again| again.counters);
        assert!(again.ok().is_none_or(|again| again == report.counters));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_that_would_take_too_much_memory_is_refused() {
        let report = |flows| {
            format!(
                r#"{{"recent": {{"flows": [{}{{}}]}}}}"#,
                "{},".repeat(flows)
            )
        };
        assert_eq!(decode(report(2).as_bytes()).unwrap().recent.flows.len(), 3);
        let refused = decode(report(OBJECTS_MAX).as_bytes());
        assert!(matches!(refused, Err(FetchError::TooLarge)));
    }

    #[test]
    fn an_error_does_not_quote_a_malformed_report() {
        let error = decode(br#"{"time_ms": "\u001b[2J"}"#).unwrap_err();
        assert!(!error.to_string().contains("[2J"), "{error}");
    }
}
