//! `skein xds`: connects Envoys and proxyless gRPC clients to the mesh.

mod bootstrap;
mod credentials;
mod documents;

use std::process::ExitCode;

use cli_base::client::runner::Remote;
use cli_observe::xds::Clients;

/// Serve the config to Envoys and proxyless gRPC clients
#[derive(Debug, clap::Subcommand)]
pub enum XdsCommand {
    Bootstrap(Box<Remote<bootstrap::Bootstrap>>),
    Clients(Box<Remote<Clients>>),
}

impl XdsCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Bootstrap(command) => command.run(),
            Self::Clients(command) => command.run(),
        }
    }
}
