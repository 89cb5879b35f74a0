//! Stands in for `node.rs` in the client-only build, and refuses its commands.

use std::ffi::OsString;
use std::process::ExitCode;

use cli_base::client::runner::run_local;
use cli_base::client::token_source::TokenSource;
use cli_base::error::CommandError;
use cli_base::output::Format;

#[derive(Debug, clap::Subcommand)]
pub(crate) enum Command {
    #[command(hide = true, aliases = [
        "demo", "docker", "init", "join", "lock", "provision", "recover", "register", "run", "serve", "snapshot",
    ])]
    Node(Refused),
}

impl Command {
    pub(super) fn token(&self) -> Option<&TokenSource> {
        None
    }

    pub(super) fn run(self) -> ExitCode {
        let Self::Node(command) = self;
        command.run()
    }
}

#[derive(Debug, clap::Subcommand)]
pub(crate) enum ConfigCommand {
    #[command(hide = true, alias = "unpin")]
    Pin(Refused),
}

impl ConfigCommand {
    pub(super) fn run(self) -> ExitCode {
        let Self::Pin(command) = self;
        command.run()
    }
}

#[derive(Debug, clap::Args)]
#[command(disable_help_flag = true)]
pub(crate) struct Refused {
    #[arg(allow_hyphen_values = true)]
    ignored: Vec<OsString>,
}

impl Refused {
    fn run(self) -> ExitCode {
        drop(self.ignored);
        run_local(Format::Text, |_| Err(refusal()))
    }
}

pub(super) mod local_config {
    use std::path::Path;

    use cli_base::error::CommandError;
    use cli_base::output::Output;

    pub(crate) fn history(_: Option<&Path>, _: &mut Output<'_>) -> Result<(), CommandError> {
        Err(super::refusal())
    }

    pub(crate) fn rollback(
        _: Option<&Path>,
        _: Option<u64>,
        _: bool,
        _: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        Err(super::refusal())
    }
}

fn refusal() -> CommandError {
    CommandError::failed(
        "this is the client-only build; run this command with the full build, on Linux",
    )
}

pub(crate) fn run_helper(_: &[OsString]) -> Option<ExitCode> {
    None
}

pub(super) fn inherit_sockets(_: &super::Command) {}

pub(super) fn shorten_help(root: clap::Command) -> clap::Command {
    root
}
