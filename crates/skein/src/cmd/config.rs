//! Commands that manage config resources.

pub(crate) mod apply;
mod changes;
mod diff;
pub(crate) mod documents;
mod edit;
mod editor;
mod history;
mod instances;
mod local;
pub(crate) mod manifest;
mod report;
pub(crate) mod resources;
mod rollback;
pub(crate) mod selector;
pub(crate) mod submit;
mod validate;
mod wait;

use std::process::ExitCode;

use crate::client::runner::{Remote, run_local};
use crate::cmd::rollout::steer::Confirm;
use crate::output::Format;

/// Inspect, edit and validate the config, and use its history
#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    Get(Remote<resources::Get>),
    List(Remote<resources::List>),
    Delete(Remote<resources::Delete>),
    Diff(Remote<diff::Diff>),
    Export(Remote<resources::Export>),
    Edit(Remote<edit::Edit>),
    History(Remote<history::History>),
    Show(Remote<history::Show>),
    Rollback(Remote<rollback::Rollback>),
    Confirm(Remote<Confirm>),
    Pin(local::Pin),
    Unpin(local::Unpin),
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
            Self::Edit(command) => command.run(),
            Self::History(command) => command.dispatch(),
            Self::Show(command) => command.run(),
            Self::Rollback(command) => command.dispatch(),
            Self::Confirm(command) => command.run(),
            Self::Pin(command) => run_local(command.options.output, |output| command.run(output)),
            Self::Unpin(command) => run_local(command.options.output, |output| command.run(output)),
            Self::Validate(command) => run_local(command.output, |output| command.run(output)),
            Self::Schema(_) => run_local(Format::Text, validate::write_schema),
        }
    }
}
