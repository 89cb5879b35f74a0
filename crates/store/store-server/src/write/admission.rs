//! The interface through which the node validates config changes before they are proposed.

use std::sync::Arc;
use std::time::Duration;

use model::reason::Reason;
use store_api::refusal::{ConfigDiagnostic, config_refused};
use store_api::verdict::Proposed;
use store_mvcc::{Command, HistoryOp, Image};
use tonic::{Extensions, Status};

use crate::limits::REJECTION_TEXT_MAX;
use crate::request::context::ChangeContext;

/// Validates config changes before they are proposed. The node implements it with the config
/// compiler.
pub trait Admission: Send + Sync + 'static {
    /// Validates the state that `command` would produce from `image`, for every branch of a
    /// transaction, and returns the command to propose, with its secrets sealed. It must be pure
    /// and may take milliseconds: it is called on a blocking thread, for one config change and one
    /// registration at a time.
    ///
    /// # Errors
    /// The reason why the command must not be proposed.
    fn admit(&self, image: &Image, command: Command) -> Result<Command, AdmissionError>;

    /// Like [`Admission::admit`], and also decides how the change is recorded in the config
    /// history. The default records nothing.
    ///
    /// # Errors
    /// The reason why the command must not be proposed.
    fn admit_change(
        &self,
        image: &Image,
        command: Command,
        _context: Option<&ChangeContext>,
        _quota_bytes: u64,
    ) -> Result<Admitted, AdmissionError> {
        let command = self.admit(image, command)?;
        let history = None;
        Ok(Admitted { command, history })
    }

    /// Whether the first check of `command` may take seconds, and caches what took so long. It is
    /// then checked once before it enters the queue, concurrently with other changes.
    fn may_be_slow(&self, _command: &Command) -> bool {
        false
    }

    /// The context of a config change that an etcd client sent, given the extensions of its call.
    fn context_of(&self, _call: &Extensions) -> Option<ChangeContext> {
        None
    }

    /// The name of the mesh's login that made a call. All administrators share one etcd user.
    fn login_of<'a>(&self, _call: &'a Extensions) -> Option<&'a str> {
        None
    }

    /// Compiles a stored `KeyPolicy`. It is called on a blocking thread.
    fn key_rules(&self, _stored: &[u8]) -> KeyRules {
        KeyRules::default()
    }

    /// The prefix of the keys that a stored Service reads, if it has keys. It may block.
    fn keys_prefix(&self, _key: &[u8], _stored: &[u8]) -> Option<String> {
        None
    }

    /// Seals the secrets in a command for its way to the leader, which will admit it.
    fn seal_for_forwarding(&self, command: Command) -> Command;
}

/// The part of a `KeyPolicy` that the leader enforces.
#[derive(Clone, Default)]
pub struct KeyRules {
    /// How long the history keeps a value after it was replaced.
    pub max_age: Option<Duration>,
    /// Whether this is the policy that a new mesh starts with, whose history has a small share.
    pub is_initial: bool,
    /// The limit on the total length of the keys and their values.
    pub max_size: Option<u64>,
    /// The format and the schema.
    pub check: Option<ValueCheck>,
}

/// Returns the problem with a value, and its position. It is called on a blocking thread.
pub type ValueCheck = Arc<dyn Fn(&[u8]) -> Result<(), String> + Send + Sync>;

/// A change that passed admission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Admitted {
    /// The command to propose.
    pub command: Command,
    /// How it is recorded.
    pub history: Option<HistoryOp>,
}

/// Why a change was rejected: `<resource>: <path>: <cause>; <remedy>`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct AdmissionError {
    /// The reason.
    pub message: String,
    /// Whether the change can be sent again once the active roll-out has ended.
    pub must_wait: bool,
    /// The lines of the message.
    pub diagnostics: Vec<ConfigDiagnostic>,
}

impl AdmissionError {
    /// A rejection that waiting does not fix.
    pub fn new(message: String) -> Self {
        Self {
            diagnostics: ConfigDiagnostic::lines(&message),
            message,
            must_wait: false,
        }
    }

    /// Like [`Self::new`], with one line for each diagnostic.
    pub fn listing(diagnostics: Vec<ConfigDiagnostic>) -> Self {
        let lines = Vec::from_iter(diagnostics.iter().map(|it| it.text.as_str()));
        Self {
            message: lines.join("\n"),
            must_wait: false,
            diagnostics,
        }
    }

    /// The status that a client gets.
    pub(crate) fn to_status(&self) -> Status {
        let reason = if self.must_wait {
            Reason::RolloutActive
        } else {
            Reason::InvalidConfig
        };
        Proposed::No.mark(config_refused(
            reason,
            &self.diagnostics,
            REJECTION_TEXT_MAX,
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn truncates_a_long_message_at_a_character_boundary() {
        let status = AdmissionError::new("ä".repeat(10_000)).to_status();
        assert!(status.message().len() < REJECTION_TEXT_MAX + 64);
        assert!(status.message().starts_with("skein: config refused: ä"));
        assert_eq!(Proposed::of(&status), Some(Proposed::No));
        assert_eq!(
            Reason::decode("", status.message()),
            Some(Reason::InvalidConfig)
        );
    }
}
