//! Command errors, with the exit codes and `error.reason` values documented in docs/reference/cli.md.

use std::io;

use mesh_identity::DirectoryError;
use model::reason::Reason;
use proxy_syntax::Diagnostic;
use serde::Serialize;
use store_api::errors;
use store_api::refusal::ConfigDiagnostic;
use store_client::{ClientError, WatchError};
use tonic::Code;

/// The error categories that scripts can distinguish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// Any error without a more specific kind.
    Failed,
    /// No endpoint responded.
    Unreachable,
    /// The connection was lost before the response, so a write may or may not have happened.
    OutcomeUnknown,
    /// The config was committed, but not every live node has applied it (`apply --wait`).
    NotApplied,
    /// The config was committed, and its roll-out has undone it.
    Reverted,
    /// The change would lose a protection, or its roll-out would fail traffic that succeeds today.
    Impact,
    /// The command line is invalid.
    Usage,
    /// The request was rejected and nothing was changed, for example because of an invalid config.
    Refused,
    /// The key, resource, member or file does not exist.
    NotFound,
    /// `config diff` or `kv diff` with `--exit-code` found a difference.
    Differs,
    /// The reader closed our output; the command exits successfully.
    OutputClosed,
}

impl ErrorKind {
    /// The value of `error.reason` in JSON.
    pub(crate) fn reason(self) -> &'static str {
        match self {
            Self::Failed => "failed",
            Self::Unreachable => "unreachable",
            Self::OutcomeUnknown => "outcome_unknown",
            Self::NotApplied => "not_applied",
            Self::Reverted => "reverted",
            Self::Impact => "impact",
            Self::Usage => "usage",
            Self::Refused => "refused",
            Self::NotFound => "not_found",
            Self::Differs => "differs",
            Self::OutputClosed => "output_closed",
        }
    }

    /// The value of `error.kind` in JSON, which keeps the spelling of 0.1.
    pub(crate) fn released_name(self) -> &'static str {
        match self {
            Self::NotApplied => "not_in_force",
            other => other.reason(),
        }
    }

    /// The process's exit code.
    pub fn exit_code(self) -> u8 {
        match self {
            Self::OutputClosed => 0,
            Self::Failed
            | Self::Unreachable
            | Self::OutcomeUnknown
            | Self::NotApplied
            | Self::Reverted
            | Self::Impact => 1,
            Self::Usage => 2,
            Self::Refused => 3,
            Self::NotFound => 4,
            Self::Differs => 5,
        }
    }
}

/// One config diagnostic, as shown in errors and warnings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct DiagnosticLine {
    /// The complete diagnostic on one line, including position and remedy.
    pub text: String,
    /// The resource as `Kind/name`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<String>,
    /// The path of the field within the resource.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub path: Option<String>,
    /// The problem.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The suggested fix.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remedy: Option<String>,
    /// The file as given on the command line (`-` for standard input).
    #[serde(skip_serializing_if = "Option::is_none")]
    pub file: Option<String>,
    /// The 1-based line.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub line: Option<usize>,
    /// The 1-based column.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub column: Option<usize>,
    /// The resource and the field, if the leader found that they refer to a missing resource.
    #[serde(skip)]
    pub referrer: Option<String>,
}

impl DiagnosticLine {
    /// A diagnostic of which only the text is known.
    pub fn from_text(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            ..Self::default()
        }
    }
}

impl From<WatchError> for CommandError {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Unavailable(error) => error.into(),
            other => Self::failed(other.to_string()),
        }
    }
}

impl From<&Diagnostic> for DiagnosticLine {
    fn from(diagnostic: &Diagnostic) -> Self {
        let present = |part: &String| (!part.is_empty()).then(|| part.clone());
        let location = diagnostic.location.as_ref();
        Self {
            text: diagnostic.to_string(),
            resource: present(&diagnostic.resource),
            path: present(&diagnostic.path),
            message: present(&diagnostic.message),
            remedy: present(&diagnostic.remedy),
            file: location.map(|location| location.file.to_string()),
            line: location.map(|location| location.line),
            column: location.map(|location| location.column),
            referrer: None,
        }
    }
}

impl From<ConfigDiagnostic> for DiagnosticLine {
    fn from(diagnostic: ConfigDiagnostic) -> Self {
        Self {
            referrer: diagnostic.referrer,
            ..Self::from_text(diagnostic.text.trim())
        }
    }
}

/// The error of a command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    /// The category, which determines the exit code.
    pub kind: ErrorKind,
    /// The cause and remedy, without a final full stop or the diagnostics.
    pub message: String,
    /// Details, one per line: the diagnostics of a rejected config.
    pub diagnostics: Vec<DiagnosticLine>,
    /// The server's reason, if it gave one.
    pub reason: Option<Reason>,
    /// Whether the server denied the caller access.
    pub is_denied: bool,
}

impl CommandError {
    /// An error without diagnostics.
    pub fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self {
            kind,
            message: message.into(),
            diagnostics: Vec::new(),
            reason: None,
            is_denied: false,
        }
    }

    /// An [`ErrorKind::Failed`] error.
    pub fn failed(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Failed, message)
    }

    /// An [`ErrorKind::Usage`] error that clap cannot detect.
    pub fn usage(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::Usage, message)
    }

    /// An [`ErrorKind::NotFound`] error.
    pub fn not_found(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::NotFound, message)
    }

    /// Documents failed local validation. `diagnostics` must not be empty.
    pub fn invalid(diagnostics: &[Diagnostic]) -> Self {
        Self::invalid_lines(diagnostics.iter().map(DiagnosticLine::from).collect())
    }

    /// Like [`Self::invalid`], for diagnostics that are already formatted.
    pub fn invalid_lines(diagnostics: Vec<DiagnosticLine>) -> Self {
        let message = "the config is not valid; nothing was sent";
        Self {
            diagnostics,
            ..Self::new(ErrorKind::Refused, message)
        }
    }

    /// The leader rejected the config. `diagnostics` must not be empty.
    pub fn refused(diagnostics: Vec<DiagnosticLine>) -> Self {
        Self {
            diagnostics,
            ..Self::new(ErrorKind::Refused, "config refused; nothing was changed")
        }
    }
}

impl From<ClientError> for CommandError {
    fn from(error: ClientError) -> Self {
        let (message, reason) = (error.to_string(), error.reason());
        let is_denied = matches!(
            error,
            ClientError::Answered {
                code: Code::PermissionDenied,
                ..
            }
        );
        let converted = match error {
            ClientError::Refused { diagnostics, .. } => {
                Self::refused(diagnostics.into_iter().map(DiagnosticLine::from).collect())
            }
            ClientError::NotFound { message } => Self::not_found(message),
            ClientError::OutcomeUnknown { .. } => Self::new(ErrorKind::OutcomeUnknown, message),
            ClientError::Unavailable { .. } => Self::new(ErrorKind::Unreachable, message),
            ClientError::BadEndpoint { .. } | ClientError::NoEndpoint => Self::usage(message),
            ClientError::Answered {
                reason: Some(Reason::KeyPolicy | Reason::BreaksDocument),
                ..
            } => Self::new(ErrorKind::Refused, message.trim_start_matches("skein: ")),
            ClientError::Answered { code, message, .. } => Self::failed(match code {
                Code::Unimplemented => format!(
                    "the server is too old for this request, or does not offer it ({message}); \
                     check that it runs Skein 0.6 or later"
                ),
                _ if message.is_empty() => code.description().to_owned(),
                _ => match remedy(&message) {
                    Some(remedy) => format!("{message}; {remedy}"),
                    None => message.trim_start_matches("skein: ").to_owned(),
                },
            }),
        };
        Self {
            reason,
            is_denied,
            ..converted
        }
    }
}

pub(crate) const PERMISSION_REMEDY: &str = "check `skein user get` and `skein role get`, or ask a \
    user with the root role for access; without --user, the user is the Common Name of --cert";

/// Returns a remedy for etcd's auth errors, whose fixed texts have none.
fn remedy(message: &str) -> Option<&'static str> {
    let is = |known: fn() -> tonic::Status| errors::is(message, known);
    if is(errors::user_empty) {
        Some("authentication is enabled: specify a user with --user or SKEIN_USER")
    } else if is(errors::permission_denied) {
        Some(PERMISSION_REMEDY)
    } else if is(errors::auth_failed) || is(errors::invalid_auth_token) {
        Some("check --user and the password")
    } else {
        None
    }
}

impl From<mesh_identity::client::Error> for CommandError {
    fn from(error: mesh_identity::client::Error) -> Self {
        use mesh_identity::client::{Error, FailureKind};
        match error {
            Error::Refused(message) => Self::new(ErrorKind::Refused, message),
            Error::Foreign(_) => Self::new(
                ErrorKind::Refused,
                format!("{error}; use a token from the mesh that runs there now"),
            ),
            Error::Unreachable(_) => {
                let failure = error.main_failure();
                let message = match failure.map(|it| (it.kind, &it.reason)) {
                    Some((FailureKind::NoQuorum, reason)) => reason.clone(),
                    Some((FailureKind::Closed, _)) => {
                        format!(
                            "{error}; start the server there, or use a token from one that runs"
                        )
                    }
                    Some((FailureKind::Silent, _)) => format!(
                        "{error}; check that the machine is on, and that no firewall blocks its port"
                    ),
                    Some((FailureKind::Other, _)) | None => {
                        format!("{error}; check the address, and run `skein status` on a server")
                    }
                };
                Self::new(ErrorKind::Unreachable, message)
            }
            Error::Clock(_) | Error::InvalidRoots(_) => Self::failed(error.to_string()),
        }
    }
}

impl From<DirectoryError> for CommandError {
    fn from(error: DirectoryError) -> Self {
        Self::failed(match &error {
            DirectoryError::Read { error: cause, .. }
                if cause.kind() == io::ErrorKind::PermissionDenied =>
            {
                format!(
                    "{error}; run the command as its owner, or with sudo; if a service cannot read \
                     its own data directory, `chown -R` that to the service's user"
                )
            }
            _ => error.to_string(),
        })
    }
}

impl From<io::Error> for CommandError {
    /// Only for errors writing the command's output. File errors must name their file.
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::BrokenPipe => Self::new(ErrorKind::OutputClosed, "output closed"),
            _ => Self::failed(format!("failed to write the output: {error}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_are_the_documented_ones() {
        let codes = [
            (ErrorKind::OutputClosed, 0),
            (ErrorKind::Failed, 1),
            (ErrorKind::Unreachable, 1),
            (ErrorKind::OutcomeUnknown, 1),
            (ErrorKind::NotApplied, 1),
            (ErrorKind::Reverted, 1),
            (ErrorKind::Usage, 2),
            (ErrorKind::Refused, 3),
            (ErrorKind::NotFound, 4),
        ];
        for (kind, code) in codes {
            assert_eq!(kind.exit_code(), code, "{kind:?}");
        }
    }

    #[test]
    fn a_refusal_has_one_diagnostic_per_line() {
        let lines = "Listener edge: bind: bad; good\nCluster a: x: y; z";
        let error = CommandError::from(ClientError::Refused {
            message: "reworded".into(),
            must_wait: false,
            diagnostics: ConfigDiagnostic::lines(lines),
        });
        assert_eq!(error.kind, ErrorKind::Refused);
        let texts: Vec<_> = error
            .diagnostics
            .iter()
            .map(|diagnostic| &*diagnostic.text)
            .collect();
        assert_eq!(
            texts,
            ["Listener edge: bind: bad; good", "Cluster a: x: y; z"]
        );
    }

    #[test]
    fn the_reason_decides_the_kind_and_the_text_does_not() {
        let convert = |message: &str, reason| {
            CommandError::from(ClientError::Answered {
                code: Code::InvalidArgument,
                message: message.into(),
                reason,
            })
        };
        for reason in [Reason::KeyPolicy, Reason::BreaksDocument] {
            let error = convert("reworded", Some(reason));
            assert_eq!(
                (error.kind, error.reason),
                (ErrorKind::Refused, Some(reason))
            );
        }
        assert_eq!(convert("skein: KeyPolicy/a", None).kind, ErrorKind::Failed);
    }

    #[test]
    fn client_errors_map_to_error_kinds() {
        let tried = |endpoint: &str| store_client::Tried {
            endpoint: endpoint.into(),
            reason: "connection refused".into(),
            refusal: None,
        };
        let unavailable = ClientError::Unavailable {
            tried: vec![tried("a:1"), tried("b:2")],
        };
        let error = CommandError::from(unavailable);
        assert_eq!(error.kind, ErrorKind::Unreachable);
        assert!(error.message.contains("a:1") && error.message.contains("b:2"));

        let unknown = ClientError::OutcomeUnknown {
            endpoint: "a:1".into(),
            reason: "reset".into(),
        };
        assert_eq!(CommandError::from(unknown).kind, ErrorKind::OutcomeUnknown);
        let missing = ClientError::NotFound {
            message: "no such thing".into(),
        };
        assert_eq!(
            CommandError::from(missing),
            CommandError::not_found("no such thing")
        );
        let rejected = |code, message: &str| {
            CommandError::from(ClientError::Answered {
                code,
                message: message.into(),
                reason: None,
            })
        };
        let empty_key = rejected(Code::InvalidArgument, "etcdserver: key is not provided");
        assert_eq!(
            empty_key,
            CommandError::failed("etcdserver: key is not provided")
        );
        assert!(!rejected(Code::Internal, "").message.is_empty());
        assert_eq!(
            CommandError::from(ClientError::NoEndpoint).kind,
            ErrorKind::Usage
        );
    }

    #[test]
    fn a_broken_pipe_is_not_an_error() {
        let gone = CommandError::from(io::Error::from(io::ErrorKind::BrokenPipe));
        assert_eq!(gone.kind.exit_code(), 0);
        let full = CommandError::from(io::Error::from(io::ErrorKind::StorageFull));
        assert_eq!(full.kind.exit_code(), 1);
    }
}
