//! `skein xds`: connects Envoys and proxyless gRPC clients to the mesh.

mod bootstrap;
mod credentials;
mod documents;

use std::process::ExitCode;

use crate::client::runner::Remote;
use crate::cmd::inspect::xds::Clients;

/// Serve the config to Envoys and proxyless gRPC clients
#[derive(Debug, clap::Subcommand)]
pub(crate) enum XdsCommand {
    Bootstrap(Box<Remote<bootstrap::Bootstrap>>),
    Clients(Box<Remote<Clients>>),
}

impl XdsCommand {
    pub(crate) fn run(self) -> ExitCode {
        match self {
            Self::Bootstrap(command) => command.run(),
            Self::Clients(command) => command.run(),
        }
    }
}
