//! `skein config`, whose subcommands use either a mesh or a node's data directory.

use std::process::ExitCode;

use cli_base::client::runner::{Remote, run_local};
use cli_base::output::Format;
use cli_config::{diff, edit, history, resources, rollback, validate};
use cli_observe::rollout::steer::Confirm;

use super::node::{self, local_config};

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
    #[command(flatten)]
    OnNode(node::ConfigCommand),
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
            Self::History(Remote { command, options }) if command.local => {
                run_local(options.output, |output| {
                    local_config::history(options.data_dir.as_deref(), output)
                })
            }
            Self::History(command) => command.run(),
            Self::Show(command) => command.run(),
            Self::Rollback(Remote { command, options }) if command.local => {
                let data_dir = options.data_dir.as_deref();
                run_local(options.output, |output| {
                    local_config::rollback(data_dir, command.version, command.yes, output)
                })
            }
            Self::Rollback(command) => command.run(),
            Self::Confirm(command) => command.run(),
            Self::OnNode(command) => command.run(),
            Self::Validate(command) => run_local(command.output, |output| command.run(output)),
            Self::Schema(_) => run_local(Format::Text, validate::write_schema),
        }
    }
}
