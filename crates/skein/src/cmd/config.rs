//! Commands that manage config resources.

pub(crate) mod apply;
mod changes;
mod documents;
mod manifest;
pub(crate) mod resources;
mod selector;
mod validate;
mod wait;

use std::process::ExitCode;

use crate::client::runner::{Remote, run_local};
use crate::output::Format;

/// Inspect, compare, validate and delete config resources
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    Get(Remote<resources::Get>),
    List(Remote<resources::List>),
    Delete(Remote<resources::Delete>),
    Diff(Remote<resources::Diff>),
    Export(Remote<resources::Export>),
    Validate(validate::Validate),
    Schema(validate::Schema),
}

impl ConfigCommand {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Get(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Delete(command) => command.run(),
            Self::Diff(command) => command.run(),
            Self::Export(command) => command.run(),
            Self::Validate(command) => run_local(command.output, |output| command.run(output)),
            Self::Schema(_) => run_local(Format::Text, validate::write_schema),
        }
    }
}
