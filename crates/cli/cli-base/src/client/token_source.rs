//! Reads the token of `join` and `login` from an argument, a file, the environment or a terminal.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use mesh_identity::Token;

use crate::client::options::variable;
use crate::error::CommandError;
use crate::prompt::{self, Entries};

/// What every token starts with.
pub const PREFIX: &str = model::credential::TOKEN_PREFIX;
const VARIABLE: &str = "SKEIN_TOKEN";
/// Far above the length of any token.
const FILE_BYTES_MAX: u64 = 64 << 10;

// Not a doc comment, because clap would show it in place of each command's summary.
#[derive(Clone, clap::Args)]
pub struct TokenSource {
    /// The token from `skein init` or `skein token create`; without one, a terminal asks [env:
    /// SKEIN_TOKEN]
    #[arg(value_name = "TOKEN")]
    token: Option<String>,

    /// Read the token from FILE (`-` for standard input)
    #[arg(long, value_name = "FILE", conflicts_with = "token")]
    token_file: Option<PathBuf>,
}

impl std::fmt::Debug for TokenSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TokenSource").finish_non_exhaustive()
    }
}

impl TokenSource {
    /// Every local user can read a process's `arguments`. If the token is among them, this replaces
    /// the process with one that has it in its environment, which only the same user can read.
    pub fn hide_argument(&self, arguments: &[OsString]) -> Result<(), CommandError> {
        let (Some(token), [name, rest @ ..]) = (&self.token, arguments) else {
            return Ok(());
        };
        // A word that is no token may also be the value of a flag. `read` reports it.
        if parse(token).is_err() {
            return Ok(());
        }
        let others = rest.iter().filter(|it| *it != token.as_str());
        let error = match std::env::current_exe() {
            Ok(program) => (Command::new(program).arg0(name).args(others))
                .env(VARIABLE, token)
                .exec(),
            Err(error) => error,
        };
        Err(CommandError::failed(format!(
            "failed to remove the token from the process list: {error}; use --token-file"
        )))
    }

    /// The token, if a valid one can be read without waiting for input.
    pub fn peek(&self) -> Option<Token> {
        let may_block = match &self.token_file {
            Some(file) => !file.is_file(),
            None => self.token.is_none() && variable(VARIABLE).is_none(),
        };
        if may_block { None } else { self.read().ok() }
    }

    /// Returns the token. Flags take precedence over the environment.
    pub fn read(&self) -> Result<Token, CommandError> {
        if let Some(text) = &self.token {
            return parse(text);
        }
        if let Some(file) = &self.token_file {
            let text = read_file(file).map_err(|error| {
                CommandError::usage(format!("--token-file {}: {error}", file.display()))
            })?;
            return parse(&text);
        }
        match variable(VARIABLE) {
            Some(text) => parse(&text.to_string_lossy()),
            None if prompt::is_interactive() => {
                let typed = prompt::read_credential("token", Entries::One)?;
                parse(&String::from_utf8_lossy(&typed))
            }
            None => Err(CommandError::usage(
                "no token given; create one with `skein token create`, and pass it as an argument, \
                 with --token-file or in SKEIN_TOKEN",
            )),
        }
    }
}

/// Parses a token. The error never quotes it.
pub fn parse(text: &str) -> Result<Token, CommandError> {
    let token = text.trim().parse::<Token>();
    token.map_err(|error| CommandError::usage(error.to_string()))
}

fn read_file(path: &Path) -> io::Result<String> {
    if path == Path::new("-") {
        io::read_to_string(io::stdin().take(FILE_BYTES_MAX))
    } else {
        io::read_to_string(File::open(path)?.take(FILE_BYTES_MAX))
    }
}
