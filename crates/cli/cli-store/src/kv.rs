//! Commands that read and write keys.

mod changes;
pub mod keys;
mod listing;
mod transfer;
pub mod watch;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

use self::changes::{apply, erase, history, restore};
use self::transfer::{export, import};

/// Apply, restore and copy keys, and show their history
#[derive(Debug, clap::Subcommand)]
pub enum KvCommand {
    History(Remote<history::History>),
    Restore(Remote<restore::Restore>),
    Apply(Remote<apply::Apply>),
    Diff(Remote<apply::Diff>),
    Erase(Remote<erase::Erase>),
    Export(Remote<export::Export>),
    Import(Remote<import::Import>),
}

impl KvCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::History(command) => command.run(),
            Self::Restore(command) => command.run(),
            Self::Apply(command) => command.run(),
            Self::Diff(command) => command.run(),
            Self::Erase(command) => command.run(),
            Self::Export(command) => command.run(),
            Self::Import(command) => command.run(),
        }
    }
}
