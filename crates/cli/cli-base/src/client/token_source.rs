//! Reads the token of `join` and `login` from an argument, a file or the environment.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use mesh_identity::Token;

use crate::client::options::variable;
use crate::error::CommandError;

/// What every token starts with.
pub const PREFIX: &str = "skein1_";
/// Far above the length of any token.
const FILE_BYTES_MAX: u64 = 64 << 10;

// Not a doc comment, because clap would show it in place of each command's summary.
#[derive(Clone, clap::Args)]
pub struct TokenSource {
    /// The token from `skein init` or `skein token create`; other local users can see it here [env:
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
    /// The token, if a valid one can be read without waiting for input.
    pub fn peek(&self) -> Option<Token> {
        let may_block = self.token_file.as_ref().is_some_and(|file| !file.is_file());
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
        match variable("SKEIN_TOKEN") {
            Some(text) => parse(&text.to_string_lossy()),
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
