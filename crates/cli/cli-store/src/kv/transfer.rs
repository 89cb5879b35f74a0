//! `skein kv export` and `skein kv import`.

mod export;
mod file;
mod import;
mod writer;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

/// Export and import keys
#[derive(Debug, clap::Subcommand)]
pub enum KvCommand {
    Export(Remote<export::Export>),
    Import(Remote<import::Import>),
}

impl KvCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Export(command) => command.run(),
            Self::Import(command) => command.run(),
        }
    }
}
