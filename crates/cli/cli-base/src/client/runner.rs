//! Runs a command, with or without a session, and turns its result into an exit code.

use std::process::ExitCode;

use super::options::Options;
use super::session::{self, MeshCommand};
use crate::error::CommandError;
use crate::output::{Format, Output};

// A command that connects to a mesh, together with the connection options.
//
// This is not a doc comment, because clap would show it in place of the command's summary.
#[derive(Debug, clap::Args)]
pub struct Remote<C: clap::Args> {
    #[command(flatten)]
    pub command: C,
    #[command(flatten)]
    pub options: Options,
}

impl<C: clap::Args + MeshCommand> Remote<C> {
    /// Runs the command in a new session.
    pub fn run(self) -> ExitCode {
        let mut output = Output::standard(self.options.output);
        let result = session::run(self.command, &self.options, &mut output);
        output.finish(result)
    }
}

/// Runs a command that needs no session.
pub fn run_local(
    format: Format,
    command: impl FnOnce(&mut Output<'_>) -> Result<(), CommandError>,
) -> ExitCode {
    let mut output = Output::standard(format);
    let result = command(&mut output);
    output.finish(result)
}
