//! What operators can do to a roll-out.

use crate::record::{Action, Rollout, State};
use crate::stage::StageState;
use crate::text::Plain;

/// Older actions are dropped from the record.
const ACTIONS_MAX: usize = 50;

/// An operator's command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Command {
    /// Lets the current stage pass without a verdict.
    Promote,
    /// Gives the change to all nodes without further verdicts.
    PromoteAll,
    /// Holds the roll-out at its current stage.
    Pause,
    /// Continues a paused roll-out.
    Resume,
    /// Undoes the change.
    Abort,
    /// Keeps a change that awaits confirmation.
    Confirm,
    /// Undoes the change because another one was written with `--all-now`.
    Supersede,
    /// Undoes the change because the config was rolled back.
    Rollback,
}

impl Command {
    /// The command as the operator typed it.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Promote => "promote",
            Self::PromoteAll => "promote --all-now",
            Self::Pause => "pause",
            Self::Resume => "resume",
            Self::Abort => "abort",
            Self::Confirm => "confirm",
            Self::Supersede => "apply --all-now",
            Self::Rollback => "rollback",
        }
    }
}

/// The command does not apply to the roll-out's state.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    /// The roll-out is over. Holds its summary.
    #[error("the roll-out has already ended: {0}")]
    Ended(String),
    /// The change cannot be undone, and can only be kept. Holds the roll-out's summary.
    #[error("{0}")]
    RevertFails(String),
    /// No stage is left to promote, pause or resume.
    #[error(
        "version {0} already runs on all nodes; keep it with `skein config confirm`, or undo it \
         with `skein rollout abort`"
    )]
    AwaitsConfirmation(u64),
    /// Confirmation follows the last stage.
    #[error(
        "version {0} is still being rolled out; wait for its last stage, or skip the rest with \
         `skein rollout promote --all-now`"
    )]
    StillStaging(u64),
    /// A stage was promoted twice before it started.
    #[error("the current stage of version {0} is promoted but has not started yet; try again")]
    NotStarted(u64),
}

impl Rollout {
    /// The record after an operator's command. Pausing a paused roll-out, or resuming a running
    /// one, changes nothing, so both can be retried.
    ///
    /// # Errors
    /// The command does not apply to the current state.
    pub fn command(
        &self,
        command: Command,
        author: &str,
        unix_ms: u64,
    ) -> Result<Self, CommandError> {
        self.check(command)?;
        let is_paused = self.state == State::Paused;
        let author = Plain(author).to_string();
        let by = |action: &str| format!("{action} by {author}");
        let mut next = self.clone();
        match command {
            _ if self.revert_error.is_some() => next.keep(by("kept after a failed revert")),
            Command::Pause if is_paused => return Ok(next),
            Command::Resume if !is_paused => return Ok(next),
            Command::Pause => next.enter(State::Paused, by("paused")),
            Command::Resume => next.resume(),
            Command::Promote | Command::Confirm if self.is_held() => {
                next.advance(StageState::Passed)
            }
            Command::Promote => next.promote(),
            Command::PromoteAll => next.promote_all(by("promoted with --all-now")),
            Command::Confirm => next.enter(State::Completed, by("confirmed")),
            Command::Abort => next.stop(State::Aborted, by("aborted")),
            Command::Rollback => next.stop(State::Aborted, by("rolled back")),
            Command::Supersede => next.stop(State::Aborted, by("replaced with --all-now")),
        }
        next.updated_at_ms = unix_ms;
        next.actions.push(Action {
            at_ms: unix_ms,
            author,
            command: command.as_str().to_owned(),
        });
        let excess = next.actions.len().saturating_sub(ACTIONS_MAX);
        next.actions.drain(..excess);
        Ok(next)
    }

    fn check(&self, command: Command) -> Result<(), CommandError> {
        let version = self.change.version;
        let is_awaiting = self.state == State::AwaitingConfirmation;
        match command {
            Command::Confirm | Command::PromoteAll if self.revert_error.is_some() => Ok(()),
            _ if self.revert_error.is_some() => Err(CommandError::RevertFails(self.summary())),
            _ if !self.is_active() => Err(CommandError::Ended(self.summary())),
            Command::Abort | Command::Rollback | Command::Supersede => Ok(()),
            Command::Confirm if is_awaiting || self.is_held() => Ok(()),
            Command::Confirm => Err(CommandError::StillStaging(version)),
            _ if is_awaiting => Err(CommandError::AwaitsConfirmation(version)),
            Command::Promote if self.progress.is_promoted && self.state != State::Paused => {
                Err(CommandError::NotStarted(version))
            }
            _ => Ok(()),
        }
    }

    /// Gives up a revert that fails, which would otherwise block all config changes.
    fn keep(&mut self, reason: String) {
        self.revert_error = None;
        self.progress.is_everywhere = true;
        self.enter(State::Completed, reason);
    }

    fn resume(&mut self) {
        if self.is_held() {
            self.stages[self.stage].evidence.clear();
        }
        let state = match self.stage_state() {
            StageState::Running => State::Baking,
            _ => State::Preparing,
        };
        self.enter(state, String::new());
    }

    fn promote(&mut self) {
        match (self.stage_state(), self.state) {
            (StageState::Running, _) => self.advance(StageState::Promoted),
            // Paused between two stages, the operator asks for the next one, not to skip it.
            (_, State::Paused) => self.resume(),
            _ => self.progress.is_promoted = true,
        }
    }

    fn promote_all(&mut self, reason: String) {
        for stage in self.stages.iter_mut().skip(self.stage) {
            stage.state = StageState::Promoted;
        }
        self.stage = self.stages.len().saturating_sub(1);
        self.finish_stages();
        if self.state == State::Completed {
            self.reason = reason;
        }
    }
}
