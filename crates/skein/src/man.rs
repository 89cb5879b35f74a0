//! `skein man`: generates manual pages from the help texts.

use std::io;
use std::path::{Path, PathBuf};

use cli_base::error::CommandError;

/// Generate the manual pages of all commands
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein man /usr/local/share/man/man1")]
pub(crate) struct Man {
    /// Directory for the pages, one per command; created if it is missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    /// Writes a page for every visible command of the tree `root`.
    pub(crate) fn run(&self, root: clap::Command) -> Result<(), CommandError> {
        let mut command = root.disable_help_subcommand(true);
        command.build();
        let written = std::fs::create_dir_all(&self.dir).and_then(|()| write(&command, &self.dir));
        written.map_err(|error| CommandError::failed(format!("{}: {error}", self.dir.display())))
    }
}

fn write(command: &clap::Command, dir: &Path) -> io::Result<()> {
    let page = clap_mangen::Man::new(command.clone())
        .source(format!("Skein {}", telemetry::VERSION))
        .manual("Skein manual");
    let mut text = Vec::new();
    page.render_title(&mut text)?;
    page.render_name_section(&mut text)?;
    page.render_synopsis_section(&mut text)?;
    page.render_description_section(&mut text)?;
    page.render_options_section(&mut text)?;
    if command.has_subcommands() {
        page.render_subcommands_section(&mut text)?;
    }
    if let Some(notes) = command.get_after_help() {
        text.extend(verbatim_section("NOTES", &notes.to_string()).into_bytes());
    }
    std::fs::write(dir.join(page.get_filename()), text)?;
    let mut visible = command.get_subcommands().filter(|it| !it.is_hide_set());
    visible.try_for_each(|command| write(command, dir))
}

/// A roff section that keeps its line breaks, which examples need.
fn verbatim_section(title: &str, text: &str) -> String {
    let escape = |line: &str| format!("\\&{}\n", line.replace('\\', "\\e").replace('-', "\\-"));
    let lines: String = text.lines().map(escape).collect();
    format!(".SH {title}\n.nf\n{lines}.fi\n")
}
