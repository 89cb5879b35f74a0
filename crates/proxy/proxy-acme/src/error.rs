//! Why a certificate could not be obtained, classified by what the next attempt must do.

use std::fmt::Display;
use std::time::Duration;

use http::StatusCode;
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
    /// A replica of the CA that lags would respond like this.
    may_be_stale: bool,
    /// The scope of a limit, if the request or a subproblem determines it.
    scope: Option<LimitScope>,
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
    /// The CA refused the account, though perhaps only for this request.
    Unauthorized,
    /// The CA rejected a request, or its response is malformed.
    Rejected,
    /// The order can no longer lead to a usable certificate.
    InvalidOrder,
    /// The CA was not asked, because of a limit that another host has hit.
    Paused,
}

/// What a rate limit applies to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LimitScope {
    /// One host, or its domain.
    Host,
    /// The account or the client's address, and so all hosts.
    Issuer,
    /// The CA does not specify it.
    Unknown,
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
            may_be_stale: false,
            scope: None,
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

    /// The scope of the limit that an attempt for `host` has hit, if it hit one. ACME has no field
    /// for that, so it mostly depends on the CA's text.
    pub fn limit_scope(&self, host: &str) -> Option<LimitScope> {
        let is_busy = self.kind == ErrorKind::Unavailable && self.retry_after.is_some();
        if self.kind != ErrorKind::RateLimited && !is_busy {
            return None;
        }
        let text = self.message.to_ascii_lowercase();
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !".-".contains(c));
        let mut words = words.map(|word| word.trim_matches('.'));
        let is_parent = |word: &str| word.contains('.') && host.ends_with(&format!(".{word}"));
        let mentions = |terms: &[&str]| terms.iter().any(|term| text.contains(term));
        let inferred = if words.any(|word| word == host || is_parent(word))
            || mentions(&["identifier", "domain", "name", "failed authorization"])
        {
            LimitScope::Host
        } else if mentions(&["account", "ip address"]) {
            LimitScope::Issuer
        } else {
            LimitScope::Unknown
        };
        Some(self.scope.unwrap_or(inferred))
    }

    /// Whether the CA has responded, and did not ask to try again later.
    pub fn is_refusal(&self) -> bool {
        matches!(self.kind, ErrorKind::Rejected | ErrorKind::Unauthorized)
    }

    /// Appends what else went wrong.
    #[must_use]
    pub fn with_note(self, note: impl Display) -> Self {
        let message = Self::local(format!("{self}; {note}")).message;
        Self { message, ..self }
    }

    /// Whether the same request may succeed in a moment.
    pub(crate) fn is_transient(&self) -> bool {
        self.may_be_stale || self.kind == ErrorKind::Unavailable
    }

    pub(crate) fn with_status(mut self, status: StatusCode) -> Self {
        match status {
            StatusCode::NOT_FOUND => self.may_be_stale = true,
            StatusCode::TOO_MANY_REQUESTS => self.kind = ErrorKind::RateLimited,
            _ if status.is_server_error() && self.kind != ErrorKind::RateLimited => {
                self.kind = ErrorKind::Unavailable;
            }
            _ => {}
        }
        self
    }

    pub(crate) fn with_retry_after(mut self, retry_after: Option<Duration>) -> Self {
        self.retry_after = retry_after;
        self
    }

    pub(crate) fn from_problem(problem: &Problem) -> Self {
        let (kind, summary) = match problem_type(problem) {
            "rateLimited" => (ErrorKind::RateLimited, "rate limited by the CA"),
            "accountDoesNotExist" => (ErrorKind::Unauthorized, "the CA has no such account"),
            "unauthorized" => (ErrorKind::Unauthorized, "the CA rejected the request"),
            "serverInternal" | "badNonce" => (ErrorKind::Unavailable, "the CA failed"),
            _ => (ErrorKind::Rejected, "the CA rejected the request"),
        };
        let has_identifier = problem.subproblems.iter().any(|it| it.identifier.is_some());
        Self {
            may_be_stale: problem_type(problem) == "orderNotReady",
            scope: has_identifier.then_some(LimitScope::Host),
            ..Self::new(kind, format!("{summary}: {}", describe(problem)))
        }
    }

    /// For a request that names no host, so that a limit on it applies to all.
    pub(crate) fn from_account_request(error: instant_acme::Error) -> Self {
        Self {
            scope: Some(LimitScope::Issuer),
            ..Self::from_library(error)
        }
    }

    pub(crate) fn from_library(error: instant_acme::Error) -> Self {
        use instant_acme::Error::{Api, Other};
        let invalid = |cause: &dyn Display| {
            let text = format!("the CA's response is not valid ACME: {cause}");
            Self::new(ErrorKind::Rejected, text)
        };
        match error {
            Api(problem) => Self::from_problem(&problem),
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

    #[test]
    fn the_scope_of_a_limit_follows_from_the_text_or_the_request() {
        use LimitScope::{Host, Issuer, Unknown};
        let limit = |detail: &str, subproblems: &str| {
            let json = format!(
                r#"{{"type": "rateLimited", "detail": "{detail}", "subproblems": [{subproblems}]}}"#
            );
            instant_acme::Error::Api(serde_json::from_str(&json).unwrap())
        };
        let scope = |error: Error| error.limit_scope("www.a.test");
        for (detail, expected) in [
            ("too many new orders from this account", Issuer),
            ("this account may not order WWW.a.test.", Host),
            ("too many certificates for 'a.test'", Host),
            ("too many certificates for this set of identifiers", Host),
            ("too many failed authorizations on this account", Host),
            ("slow down, see https://ca.test/limits", Unknown),
        ] {
            assert_eq!(
                scope(Error::from_library(limit(detail, ""))),
                Some(expected),
                "{detail}"
            );
        }
        let named = r#"{"identifier": {"type": "dns", "value": "www.a.test"}}"#;
        assert_eq!(
            scope(Error::from_library(limit("account", named))),
            Some(Host)
        );
        assert_eq!(
            scope(Error::from_account_request(limit("", ""))),
            Some(Issuer)
        );
        assert_eq!(scope(Error::new(ErrorKind::Rejected, "account")), None);
    }
}
