//! Client errors, and the classification of gRPC statuses for failover.

use std::fmt;
use std::time::Duration;

use model::reason::Reason;
use store_api::refusal::{ConfigDiagnostic, diagnostics_of};
use store_api::verdict::{self, Proposed};
use tonic::{Code, Status};

/// An endpoint that was tried without success.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Tried {
    /// The endpoint as `HOST:PORT`.
    pub endpoint: String,
    /// Why the attempt failed.
    pub reason: String,
    /// Skein's reason, if the server refused the call and gave one.
    pub refusal: Option<Reason>,
}

impl fmt::Display for Tried {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.endpoint, self.reason)
    }
}

/// The error of a client call.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClientError {
    /// Admission rejected the change; nothing was modified. Correct it and send it again.
    #[error("{message}")]
    Refused {
        /// The server's message: resource, path, cause and remedy.
        message: String,
        /// Whether the same change can be sent again once the active roll-out has ended.
        must_wait: bool,
        /// Each problem in the message.
        diagnostics: Vec<ConfigDiagnostic>,
    },
    /// The requested object does not exist.
    #[error("{message}")]
    NotFound {
        /// The server's message.
        message: String,
    },
    /// The write may or may not have been applied. Read the state before retrying.
    #[error(
        "the outcome is unknown: {endpoint} may have applied the write ({reason}); read the \
         current state before retrying"
    )]
    OutcomeUnknown {
        /// The endpoint that the write was sent to.
        endpoint: String,
        /// Why no response arrived.
        reason: String,
    },
    /// No endpoint could serve the call, and nothing was changed. Retry, or use other endpoints.
    #[error("{}", unavailable(.tried))]
    Unavailable {
        /// Every endpoint that was tried, in order.
        tried: Vec<Tried>,
    },
    /// The server returned any other error, such as an invalid argument or a compacted revision.
    #[error("{message}")]
    Answered {
        /// The gRPC code.
        code: Code,
        /// The server's message.
        message: String,
        /// Skein's reason, if the server gave one.
        reason: Option<Reason>,
    },
    /// An endpoint address is invalid.
    #[error("invalid endpoint `{endpoint}`: {reason}")]
    BadEndpoint {
        /// The text as it was given.
        endpoint: String,
        /// The cause and the expected form.
        reason: String,
    },
    /// No endpoint was given.
    #[error("no endpoint given; specify at least one as HOST:PORT")]
    NoEndpoint,
}

/// Has no remedy, because that depends on the state of the servers: see [`crate::outage::reach`].
fn unavailable(tried: &[Tried]) -> String {
    // The endpoints are fine then, and this message has its own remedy.
    let is_importing = |it: &&Tried| it.refusal == Some(Reason::Importing);
    if let Some(importing) = tried.iter().find(is_importing) {
        return importing.reason.trim_start_matches("skein: ").to_owned();
    }
    format!("no endpoint is available: {}", list(tried))
}

fn list(tried: &[Tried]) -> String {
    tried
        .iter()
        .map(Tried::to_string)
        .collect::<Vec<_>>()
        .join("; ")
}

impl ClientError {
    /// Converts an error that a server returned.
    pub(crate) fn from_status(status: &Status) -> Self {
        let message = status.message().to_owned();
        match (verdict::reason_of(status), status.code()) {
            (Some(reason @ (Reason::InvalidConfig | Reason::RolloutActive)), _) => Self::Refused {
                message,
                must_wait: reason == Reason::RolloutActive,
                diagnostics: diagnostics_of(status),
            },
            (_, Code::NotFound) => Self::NotFound { message },
            (reason, code) => Self::Answered {
                code,
                message,
                reason,
            },
        }
    }

    /// Whether every endpoint is up, but needs other TLS settings, so that no retry can succeed.
    #[doc(hidden)]
    pub fn is_tls_mismatch(&self) -> bool {
        matches!(self, Self::Unavailable { tried }
            if !tried.is_empty() && tried.iter().all(|it| tls::is_mismatch(&it.reason)))
    }

    /// Why the server refused the call, if it gave a reason.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Refused {
                must_wait: true, ..
            } => Some(Reason::RolloutActive),
            Self::Refused { .. } => Some(Reason::InvalidConfig),
            Self::Answered { reason, .. } => *reason,
            _ => None,
        }
    }
}

/// How to proceed after a failed write attempt.
pub(crate) enum WriteFailure {
    /// The write was certainly not proposed, and another endpoint may succeed.
    TryNextEndpoint,
    /// The store rejected the write; nothing was changed.
    Final,
    /// The write may have been applied.
    Unknown,
}

/// Classifies a failed write. Without `skein-proposed` metadata, only the codes that a store
/// returns before it proposes count as final.
pub(crate) fn classify_write_failure(status: &Status) -> WriteFailure {
    // If the TLS handshake was rejected, the request may have been sent but was never read.
    if verdict::never_processed(status) || tls::was_refused(&reason(status)) {
        return WriteFailure::TryNextEndpoint;
    }
    match (Proposed::of(status), status.code()) {
        (Some(Proposed::Unknown), _) => WriteFailure::Unknown,
        (Some(Proposed::No), Code::Unavailable) => WriteFailure::TryNextEndpoint,
        (Some(Proposed::No), _) => WriteFailure::Final,
        (None, _) if is_transport_error(status) => WriteFailure::Unknown,
        (
            None,
            Code::InvalidArgument
            | Code::NotFound
            | Code::AlreadyExists
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::ResourceExhausted
            | Code::FailedPrecondition
            | Code::OutOfRange
            | Code::Unimplemented,
        ) => WriteFailure::Final,
        (None, _) => WriteFailure::Unknown,
    }
}

/// Whether a failed read should be retried on another endpoint.
pub(crate) fn is_retryable_read(status: &Status) -> bool {
    status.code() == Code::Unavailable || is_transport_error(status)
}

/// Whether the local transport created this status for lack of a response. Only those have a
/// source.
fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

/// The reason for an attempt that timed out after `waited`.
pub(crate) fn timeout_reason(waited: Duration) -> String {
    let seconds = waited.as_secs_f32();
    if seconds < 1.0 {
        format!("no response within {:.0} ms", seconds * 1000.0)
    } else {
        format!("no response within {seconds:.1} s")
    }
}

/// A one-line reason for a failed attempt: its innermost cause, such as "connection refused".
pub(crate) fn reason(status: &Status) -> String {
    let mut cause: &dyn std::error::Error = status;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let innermost = match cause.downcast_ref::<Status>() {
        Some(status) => status.message().to_owned(),
        None => cause.to_string(),
    };
    if innermost.is_empty() {
        format!("{:?}", status.code())
    } else {
        innermost
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_import_is_recognized_by_its_reason_and_not_by_its_text() {
        let shown = |reason: &str, refusal| {
            unavailable(&[Tried {
                endpoint: "a:1".into(),
                reason: reason.into(),
                refusal,
            }])
        };
        assert_eq!(
            shown("skein: reworded", Some(Reason::Importing)),
            "reworded"
        );
        assert_eq!(
            shown("skein: an import from etcd", None),
            "no endpoint is available: a:1: skein: an import from etcd"
        );
    }
}
