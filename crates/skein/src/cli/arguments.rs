//! Rewrites command lines that people expect to work into the form that clap parses.

use std::ffi::{OsStr, OsString};

use clap::{Args, Command};
use cli_base::client::options::{Options, duration};

use super::namespace;

/// Moves connection flags from before the command's name to just after it.
///
/// clap's global flags would be added to every command, including those that connect to nothing.
pub(super) fn move_connection_flags(root: &Command, arguments: &[OsString]) -> Vec<OsString> {
    let connection = Options::augment_args(Command::new("connection"))
        .mut_arg("namespace", |flag| flag.short(namespace::SHORT));
    let mut rest = arguments.iter();
    let mut line: Vec<_> = rest.next().into_iter().collect();
    let (mut command, mut moved) = (root, Vec::new());
    while command.has_subcommands()
        && let Some(word) = rest.next()
    {
        if let Some(has_value) = includes_value(&connection, word) {
            moved.push(word);
            if !has_value {
                moved.extend(rest.next());
            }
            continue;
        }
        line.push(word);
        match command.find_subcommand(word) {
            Some(subcommand) => command = subcommand,
            None => break,
        }
    }
    // Without a complete command, the flags would only hide the help or the real error.
    if !command.has_subcommands() {
        line.extend(moved);
    }
    line.into_iter().chain(rest).cloned().collect()
}

/// If `word` is a flag of `command`, returns whether it includes the flag's value.
fn includes_value(command: &Command, word: &OsStr) -> Option<bool> {
    let word = word.to_string_lossy();
    command.get_arguments().find_map(|flag| {
        let value = match word.strip_prefix("--") {
            Some(long) => long
                .strip_prefix(flag.get_long()?)
                .filter(|value| value.is_empty() || value.starts_with('='))?,
            None => word.strip_prefix('-')?.strip_prefix(flag.get_short()?)?,
        };
        Some(!value.is_empty())
    })
}

/// Turns `--wait 30s` into `--wait=30s`. Only for a line that does not parse as it is, because the
/// value is optional and `30s` may also name a resource.
pub(super) fn attach_wait_duration(arguments: &[OsString]) -> Option<Vec<OsString>> {
    let mut options = arguments.iter().take_while(|word| *word != "--");
    let index = options.position(|word| word == "--wait")?;
    let value = arguments.get(index + 1)?.to_str()?;
    duration(value).ok()?;
    let attached = [OsString::from(format!("--wait={value}"))];
    Some([&arguments[..index], &attached, &arguments[index + 2..]].concat())
}
