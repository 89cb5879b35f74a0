//! Commands that observe and steer staged roll-outs.

pub mod follow;
pub mod report;
mod status;
pub mod steer;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

/// Observe and steer the staged roll-out of a config change
#[derive(Debug, clap::Subcommand)]
pub enum RolloutCommand {
    Status(Remote<status::Status>),
    Promote(Remote<steer::Promote>),
    Pause(Remote<steer::Pause>),
    Resume(Remote<steer::Resume>),
    Abort(Remote<steer::Abort>),
}

impl RolloutCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Status(command) => command.run(),
            Self::Promote(command) => command.run(),
            Self::Pause(command) => command.run(),
            Self::Resume(command) => command.run(),
            Self::Abort(command) => command.run(),
        }
    }
}
