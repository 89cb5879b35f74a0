//! Commands that manage config resources.

#![allow(missing_docs, reason = "items are public only for the crates above")]

pub mod apply;
pub mod authz;
mod changes;
mod diff;
pub mod documents;
mod edit;
mod editor;
mod history;
mod instances;
mod local;
pub(crate) mod manifest;
pub mod plugin;
mod report;
pub(crate) mod resources;
mod rollback;
pub mod secret;
pub(crate) mod selector;
pub(crate) mod submit;
mod validate;
mod wait;

use std::process::ExitCode;

use cli_base::client::runner::{Remote, run_local};
use cli_base::output::Format;
use cli_observe::rollout::steer::Confirm;

/// Inspect, edit and validate the config, and use its history
#[derive(Debug, clap::Subcommand)]
pub enum ConfigCommand {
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
    pub fn run(self) -> ExitCode {
        match self {
            Self::Get(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Delete(command) => command.run(),
            Self::Diff(command) => command.run(),
            Self::Export(command) => command.run(),
            Self::Edit(command) => command.run(),
            Self::History(command) => history::dispatch(command),
            Self::Show(command) => command.run(),
            Self::Rollback(command) => rollback::dispatch(command),
            Self::Confirm(command) => command.run(),
            Self::Pin(command) => run_local(command.options.output, |output| command.run(output)),
            Self::Unpin(command) => run_local(command.options.output, |output| command.run(output)),
            Self::Validate(command) => run_local(command.output, |output| command.run(output)),
            Self::Schema(_) => run_local(Format::Text, validate::write_schema),
        }
    }
}
