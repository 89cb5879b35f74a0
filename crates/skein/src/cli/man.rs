//! `skein man`: generates manual pages from the help texts.

use std::io;
use std::path::{Path, PathBuf};

use clap::CommandFactory;

use crate::cli::Cli;
use crate::error::CommandError;

/// The options of `skein man`.
#[derive(Debug, clap::Args)]
pub(crate) struct Man {
    /// Directory for the pages, one per command; created if it is missing
    #[arg(value_name = "DIR")]
    dir: PathBuf,
}

impl Man {
    /// Writes the pages.
    pub(crate) fn run(&self) -> Result<(), CommandError> {
        let mut command = Cli::command().disable_help_subcommand(true);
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_visible_command_has_a_page_with_its_flags_and_examples() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path().join("man1");
        Man { dir: dir.clone() }.run().unwrap();
        let page = |name: &str| std::fs::read_to_string(dir.join(name));
        assert!(page("skein.1").unwrap().contains("skein\\-node(1)"));
        assert!(page("skein-node.1").unwrap().contains("\\-\\-data\\-dir"));
        let remove = page("skein-member-remove.1").unwrap();
        assert!(
            remove.contains("\n\\&  skein member remove n3\n"),
            "{remove}"
        );
        assert!(page("skein-help.1").is_err());
    }
}
