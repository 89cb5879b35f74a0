//! Generates `docs/reference/commands.md` from the help texts, and tests that it is up to date.

use std::fmt::Write as _;

use clap::{Arg, Command};
use testkit::GeneratedPage;

use super::tree;

const WIDTH: usize = 100;
/// The heading of the flags that most commands share. The page lists them once.
const SHARED: &str = "Connection and output";

fn is_shared(argument: &Arg) -> bool {
    argument.get_help_heading() == Some(SHARED)
}

/// The command's help, without this machine's environment and without `omitted` flags.
fn help(command: &Command, omitted: impl Fn(&Arg) -> bool) -> String {
    let command = command.clone().mut_args(|argument| {
        let is_hidden = argument.is_hide_set() || omitted(&argument);
        let has_value = argument.get_action().takes_values();
        argument.hide(is_hidden).hide_env_values(has_value)
    });
    let text = command.term_width(WIDTH).render_help().to_string();
    let lines: Vec<_> = text.trim().lines().map(str::trim_end).collect();
    format!("```text\n{}\n```\n", lines.join("\n"))
}

fn write_sections(page: &mut String, parent: &Command, level: usize) {
    for command in parent.get_subcommands().filter(|it| !it.is_hide_set()) {
        let (marks, name) = ("#".repeat(level), command.get_bin_name().unwrap());
        write!(page, "\n{marks} {name}\n\n{}", help(command, is_shared)).unwrap();
        if command.get_arguments().any(is_shared) {
            page.push_str("\nIt also takes the [shared flags](#shared-flags).\n");
        }
        write_sections(page, command, level + 1);
    }
}

fn sections() -> String {
    let mut root = tree().disable_help_subcommand(true);
    root.build();
    let client = root.find_subcommand("status").unwrap().clone();
    let shared = help(&client.help_template("{all-args}"), |it| !is_shared(it));
    let mut page = format!("## Shared flags\n\n{shared}");
    write_sections(&mut page, &root, 2);
    page
}

#[test]
fn the_reference_of_commands_is_up_to_date() {
    GeneratedPage::read("docs/reference/commands.md").assert_current(|_| sections());
}
