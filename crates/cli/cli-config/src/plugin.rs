//! `skein plugin`: manages the WebAssembly modules that `wasm` filters run.

mod add;
mod list;
mod remove;
mod stored;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

/// Add, list and remove proxy-wasm plugins
#[derive(Debug, clap::Subcommand)]
pub enum PluginCommand {
    Add(Remote<add::Add>),
    List(Remote<list::List>),
    Remove(Remote<remove::Remove>),
}

impl PluginCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Add(command) => command.run(),
            Self::List(command) => command.run(),
            Self::Remove(command) => command.run(),
        }
    }
}
