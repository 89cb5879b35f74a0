//! Reads from the user: a credential, or the answer to a question.

use std::fs::File;
use std::io::{self, BufRead, BufReader, IsTerminal, Read, Write};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

use crate::error::{CommandError, ErrorKind};

const LINE_BYTES_MAX: usize = 8192;
const CONTROLLING_TERMINAL: &str = "/dev/tty";

/// How often a credential is typed at a terminal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Entries {
    One,
    /// For a new credential, in which a typing error would go unnoticed.
    Two,
}

/// Reads the first line of standard input. At a terminal, it prompts and echoes nothing.
pub fn read_credential(name: &str, entries: Entries) -> Result<Vec<u8>, CommandError> {
    let stdin = io::stdin();
    if !stdin.is_terminal() {
        return first_line(stdin.lock(), name);
    }
    let original = tcgetattr(&stdin).map_err(io::Error::from)?;
    let mut silent = original.clone();
    silent.local_modes.remove(LocalModes::ECHO);
    silent.local_modes.insert(LocalModes::ECHONL);
    tcsetattr(&stdin, OptionalActions::Now, &silent).map_err(io::Error::from)?;
    let ask = |verb: &str| -> Result<Vec<u8>, CommandError> {
        write!(io::stderr(), "{verb} the {name}: ")?;
        first_line(stdin.lock(), name)
    };
    let confirmed =
        ask("Enter").and_then(
            |first| match entries == Entries::One || ask("Repeat")? == first {
                true => Ok(first),
                false => Err(CommandError::failed("the two entries differ; try again")),
            },
        );
    tcsetattr(&stdin, OptionalActions::Now, &original).map_err(io::Error::from)?;
    confirmed
}

/// Whether a user at a terminal can be asked a question.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal()
}

/// Like [`is_interactive`], for a command whose standard input carries data.
pub fn is_interactive_in_pipeline() -> bool {
    io::stderr().is_terminal() && File::open(CONTROLLING_TERMINAL).is_ok()
}

/// Asks a question at the terminal, and fails unless the answer is yes.
pub fn confirm(question: &str) -> Result<(), CommandError> {
    // Unlike a closed output, a question that cannot be asked must not end in success.
    let failed = |error| CommandError::failed(format!("failed to ask: {error}; use --yes"));
    let input: Box<dyn Read> = match is_interactive() {
        true => Box::new(io::stdin()),
        false => Box::new(File::open(CONTROLLING_TERMINAL).map_err(failed)?),
    };
    write!(io::stderr(), "{question} [y/N] ").map_err(failed)?;
    let answer = first_line(BufReader::new(input), "answer").unwrap_or_default();
    match answer.trim_ascii().to_ascii_lowercase().as_slice() {
        b"y" | b"yes" => Ok(()),
        _ => Err(CommandError::new(
            ErrorKind::Refused,
            "cancelled; nothing was changed",
        )),
    }
}

fn first_line(input: impl BufRead, name: &str) -> Result<Vec<u8>, CommandError> {
    let mut line = Vec::new();
    let read = input
        .take(LINE_BYTES_MAX as u64)
        .read_until(b'\n', &mut line);
    read.map_err(|error| CommandError::failed(format!("failed to read the {name}: {error}")))?;
    line.pop_if(|last| *last == b'\n');
    line.pop_if(|last| *last == b'\r');
    match line.len() {
        0 => Err(CommandError::failed(format!(
            "the {name} is empty; give it as the first line of standard input"
        ))),
        LINE_BYTES_MAX => Err(CommandError::failed(format!(
            "the {name} is too long; use fewer than {LINE_BYTES_MAX} bytes"
        ))),
        _ => Ok(line),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn input_is_one_line_without_its_ending() {
        for input in [" a b", " a b\n", " a b\r\nmore"] {
            assert_eq!(first_line(input.as_bytes(), "key").unwrap(), b" a b");
        }
        for input in ["", "\nmore", &"x".repeat(10_000)] {
            assert!(first_line(input.as_bytes(), "key").is_err());
        }
    }
}
