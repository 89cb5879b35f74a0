//! Commands that observe and steer staged roll-outs.

pub(crate) mod follow;
pub(crate) mod report;
mod status;
pub(crate) mod steer;

use std::process::ExitCode;

use crate::client::runner::Remote;

/// Observe and steer the staged roll-out of a config change
#[derive(Debug, clap::Subcommand)]
pub(crate) enum RolloutCommand {
    Status(Remote<status::Status>),
    Promote(Remote<steer::Promote>),
    Pause(Remote<steer::Pause>),
    Resume(Remote<steer::Resume>),
    Abort(Remote<steer::Abort>),
}

impl RolloutCommand {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Status(command) => command.run(),
            Self::Promote(command) => command.run(),
            Self::Pause(command) => command.run(),
            Self::Resume(command) => command.run(),
            Self::Abort(command) => command.run(),
        }
    }
}
