//! `skein authz`: the policy between services.

mod check;
mod suggest;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

/// Check the policy between services, or write one from observed calls
#[derive(Debug, clap::Subcommand)]
pub enum AuthzCommand {
    Check(Remote<check::Check>),
    Suggest(Remote<suggest::Suggest>),
}

impl AuthzCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Check(command) if command.command.is_offline() => check::run_offline(command),
            Self::Check(command) => command.run(),
            Self::Suggest(command) => command.run(),
        }
    }
}
