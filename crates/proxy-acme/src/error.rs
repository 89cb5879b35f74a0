//! Why a certificate could not be obtained, classified by what the next attempt must do.

use std::fmt::Display;
use std::time::Duration;

use instant_acme::Problem;

/// A message is cut after this many characters. Much of it comes from the CA, and it is stored.
const MESSAGE_CHARS_MAX: usize = 600;
const PROBLEM_PREFIX: &str = "urn:ietf:params:acme:error:";

/// A failed attempt.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct Error {
    kind: ErrorKind,
    message: String,
    retry_after: Option<Duration>,
    /// The CA's problem type is `unauthorized`, whose meaning depends on the request.
    is_unauthorized: bool,
}

/// The class of an [`Error`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// The cause is in the mesh, so another attempt counts against no limit of the CA.
    Local,
    /// The CA is unreachable, slow or failing.
    Unavailable,
    /// A rate limit of the CA is exceeded.
    RateLimited,
    /// The CA could not validate the challenge.
    Validation,
    /// The CA does not know the account or has deactivated it, so one must be registered again.
    UnknownAccount,
    /// The CA rejected a request, or returned an unusable certificate.
    Rejected,
}

impl ErrorKind {
    /// Whether the next attempt can resume the same order.
    pub fn keeps_order(self) -> bool {
        matches!(self, Self::Local | Self::Unavailable | Self::RateLimited)
    }
}

impl Error {
    /// An error whose message is one line of bounded length, whatever `message` contains.
    pub fn new(kind: ErrorKind, message: impl Display) -> Self {
        let text = message.to_string();
        let printable = text.chars().map(|c| if c.is_control() { ' ' } else { c });
        Self {
            kind,
            message: printable.take(MESSAGE_CHARS_MAX).collect(),
            retry_after: None,
            is_unauthorized: false,
        }
    }

    /// An error of the kind [`ErrorKind::Local`].
    pub fn local(message: impl Display) -> Self {
        Self::new(ErrorKind::Local, message)
    }

    /// The class of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// How long the CA asked to wait.
    pub fn retry_after(&self) -> Option<Duration> {
        self.retry_after
    }

    pub(crate) fn with_retry_after(mut self, retry_after: Option<Duration>) -> Self {
        self.retry_after = retry_after;
        self
    }

    pub(crate) fn from_problem(problem: &Problem) -> Self {
        let (kind, summary) = match problem_type(problem) {
            "rateLimited" => (ErrorKind::RateLimited, "rate limited by the CA"),
            "accountDoesNotExist" => (ErrorKind::UnknownAccount, "the CA has no such account"),
            "serverInternal" | "badNonce" => (ErrorKind::Unavailable, "the CA failed"),
            _ => (ErrorKind::Rejected, "the CA rejected the request"),
        };
        Self {
            is_unauthorized: problem_type(problem) == "unauthorized",
            ..Self::new(kind, format!("{summary}: {}", describe(problem)))
        }
    }

    /// For a request that every valid account may make, where `unauthorized` means that the account
    /// is deactivated (RFC 8555, 7.3.6).
    pub(crate) fn from_account_request(error: instant_acme::Error) -> Self {
        let mut error = Self::from_library(error);
        if error.is_unauthorized {
            error.kind = ErrorKind::UnknownAccount;
        }
        error
    }

    pub(crate) fn from_library(error: instant_acme::Error) -> Self {
        use instant_acme::Error::{Api, Other, Timeout};
        let invalid = |cause: &dyn Display| {
            let text = format!("the CA's response is not valid ACME: {cause}");
            Self::new(ErrorKind::Rejected, text)
        };
        match error {
            Api(problem) => Self::from_problem(&problem),
            Timeout(_) => Self::new(
                ErrorKind::Unavailable,
                "timed out waiting for the CA to process the order",
            ),
            // The transport's errors pass through the library.
            Other(cause) => match cause.downcast::<Self>() {
                Ok(error) => *error,
                Err(cause) => invalid(&cause),
            },
            other => invalid(&other),
        }
    }
}

/// The problem's type without the ACME namespace (RFC 8555, 6.7).
pub(crate) fn problem_type(problem: &Problem) -> &str {
    let urn = problem.r#type.as_deref().unwrap_or("unknown");
    urn.strip_prefix(PROBLEM_PREFIX).unwrap_or(urn)
}

/// The problem's details, followed by its type.
pub(crate) fn describe(problem: &Problem) -> String {
    let subproblems = problem.subproblems.iter().map(|it| &it.detail);
    let details = std::iter::once(&problem.detail).chain(subproblems);
    let details: Vec<&str> = details.filter_map(Option::as_deref).collect();
    format!("{} ({})", details.join(": "), problem_type(problem))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(name: &str) -> instant_acme::Error {
        let json = format!(r#"{{"type": "{PROBLEM_PREFIX}{name}"}}"#);
        instant_acme::Error::Api(serde_json::from_str(&json).unwrap())
    }

    #[test]
    fn unauthorized_means_a_deactivated_account_only_for_an_account_request() {
        let kind = |name| Error::from_account_request(response(name)).kind();
        assert_eq!(kind("unauthorized"), ErrorKind::UnknownAccount);
        assert_eq!(kind("invalidContact"), ErrorKind::Rejected);
        let other = Error::from_library(response("unauthorized"));
        assert_eq!(other.kind(), ErrorKind::Rejected);
    }
}
