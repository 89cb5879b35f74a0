//! `skein cert`: the certificates of listeners with `tls: auto` or `tls: internal`.

mod list;
mod renew;
mod root;
mod services;

use std::process::ExitCode;

use cli_base::client::runner::Remote;

/// List and renew the certificates of `tls: auto` and `tls: internal`
#[derive(Debug, clap::Subcommand)]
pub enum CertCommand {
    List(Remote<list::List>),
    Renew(Remote<renew::Renew>),
    Root(Remote<root::Root>),
    RotateRoot(Remote<root::RotateRoot>),
}

impl CertCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::List(command) => command.run(),
            Self::Renew(command) => command.run(),
            Self::Root(command) => command.run(),
            Self::RotateRoot(command) => command.run(),
        }
    }
}
