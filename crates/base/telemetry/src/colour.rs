//! When the log and the commands may use colour.

use std::env;
use std::io::IsTerminal;

/// Whether `stream` is a terminal that shows colour, and the user has not disabled it.
pub fn has_colour(stream: &impl IsTerminal) -> bool {
    // An empty value counts as unset (no-color.org).
    let is_disabled = env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
    stream.is_terminal() && !is_disabled && !is_dumb_terminal()
}

/// Whether the terminal understands no escape sequences.
pub fn is_dumb_terminal() -> bool {
    env::var_os("TERM").is_some_and(|name| name == "dumb")
}
