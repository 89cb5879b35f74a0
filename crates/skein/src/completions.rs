//! `skein completions`: generates shell completion scripts.

use clap_complete::Shell;
use cli_base::error::CommandError;
use cli_base::output::Output;

/// Generate a shell completion script
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein completions bash > /etc/bash_completion.d/skein")]
pub(crate) struct Completions {
    /// Shell to generate the script for
    shell: Shell,
}

impl Completions {
    /// Writes the script for the command tree `root`.
    pub(crate) fn run(
        &self,
        mut root: clap::Command,
        output: &mut Output<'_>,
    ) -> Result<(), CommandError> {
        let mut script = Vec::new();
        clap_complete::generate(self.shell, &mut root, "skein", &mut script);
        output.raw(&script)
    }
}
