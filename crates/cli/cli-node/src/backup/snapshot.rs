//! `skein snapshot`: saves, inspects and restores snapshot files. `store-raft` defines the format.

mod key;
mod passphrase;
mod restore;
mod save;
mod status;
mod unlock;

use std::process::ExitCode;

use cli_base::client::runner::{Remote, run_local};

/// Save, verify and restore snapshots of the store
#[derive(Debug, clap::Subcommand)]
pub enum SnapshotCommand {
    Save(Remote<save::Save>),
    Status(status::Status),
    Restore(restore::Restore),
    #[command(subcommand)]
    Key(key::KeyCommand),
}

impl SnapshotCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Save(command) => command.run(),
            Self::Key(command) => command.run(),
            Self::Status(command) => run_local(command.output, |output| command.run(output)),
            Self::Restore(command) => run_local(command.output, |output| command.run(output)),
        }
    }
}
