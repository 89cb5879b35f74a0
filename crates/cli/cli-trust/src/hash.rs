//! `skein hash`: hashes credentials for the `basic_auth` and `api_key` filters.
//!
//! Credentials are never taken from the command line, which other local users can see.

use std::io::{self, Write};
use std::process::ExitCode;

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use cli_base::client::runner::run_local;
use cli_base::error::CommandError;
use cli_base::output::{Format, Output, Report};
use cli_base::prompt::{Entries, read_credential};
use proxy_config::filter::api_key::KeyHash;
use proxy_config::filter::basic_auth::BCRYPT_COSTS;
use rand::TryRng;
use rand::rngs::SysRng;
use serde::Serialize;

/// bcrypt ignores the rest of a longer password.
const PASSWORD_BYTES_MAX: usize = 72;
/// SHA-256 is fast, so a shorter key can be guessed from its hash.
const KEY_BYTES_ADVISED: usize = 20;

/// Hash credentials for the basic_auth and api_key filters
#[derive(Debug, clap::Subcommand)]
pub enum HashCommand {
    Password(Password),
    ApiKey(ApiKey),
}

impl HashCommand {
    pub fn run(self) -> ExitCode {
        match self {
            Self::Password(command) => run_local(command.output, |output| {
                output.show(&command.hash(&read_credential("password", Entries::Two)?)?)
            }),
            Self::ApiKey(command) => run_local(command.output, |output| command.run(output)),
        }
    }
}

/// Hash a password with bcrypt, for the basic_auth filter
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein hash password                  # prompts for the password
  skein hash password < ann.password   # reads the first line")]
pub struct Password {
    /// bcrypt cost, from 4 to 14; each step doubles the time of a check
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = cost)]
    cost: u32,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        hide_possible_values = true,
        default_value = "text"
    )]
    output: Format,
}

impl Password {
    fn hash(&self, password: &[u8]) -> Result<HashReport, CommandError> {
        if password.len() > PASSWORD_BYTES_MAX {
            return Err(CommandError::failed(format!(
                "the password is too long for bcrypt; use at most {PASSWORD_BYTES_MAX} bytes"
            )));
        }
        let hash = bcrypt::hash(password, self.cost).map_err(|error| {
            CommandError::failed(format!("failed to hash the password: {error}"))
        })?;
        Ok(HashReport { key: None, hash })
    }
}

fn cost(text: &str) -> Result<u32, String> {
    let (min, max) = BCRYPT_COSTS.into_inner();
    let cost = text.parse().ok().filter(|cost| BCRYPT_COSTS.contains(cost));
    cost.ok_or_else(|| format!("use a number from {min} to {max}"))
}

/// Hash or generate a key, for the api_key filter
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein hash api-key --generate        # prints a key for the client, and its hash for the config
  skein hash api-key < billing.key     # reads the first line")]
pub struct ApiKey {
    /// Generate a key instead of reading one from standard input
    #[arg(long)]
    generate: bool,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "FORMAT",
        hide_possible_values = true,
        default_value = "text"
    )]
    output: Format,
}

impl ApiKey {
    fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.generate {
            return output.show(&generate_key()?);
        }
        let key = read_credential("API key", Entries::Two)?;
        let report = hash_key(&key)?;
        if key.len() < KEY_BYTES_ADVISED {
            output
                .note("warning: a key this short can be guessed; use --generate for a strong one");
        }
        output.show(&report)
    }
}

fn hash_key(key: &[u8]) -> Result<HashReport, CommandError> {
    if key.trim_ascii() != key || key.iter().any(u8::is_ascii_control) {
        return Err(CommandError::failed(
            "a header cannot carry this key; remove its control characters and surrounding spaces",
        ));
    }
    Ok(HashReport {
        key: None,
        hash: KeyHash::of(key).to_string(),
    })
}

fn generate_key() -> Result<HashReport, CommandError> {
    let mut random = [0; 32];
    SysRng.try_fill_bytes(&mut random).map_err(|error| {
        CommandError::failed(format!(
            "failed to get random bytes from the system: {error}"
        ))
    })?;
    let key = URL_SAFE_NO_PAD.encode(random);
    Ok(HashReport {
        hash: KeyHash::of(key.as_bytes()).to_string(),
        key: Some(key),
    })
}

#[derive(Serialize)]
struct HashReport {
    /// A generated key.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    hash: String,
}

impl Report for HashReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let Some(key) = &self.key else {
            return writeln!(out, "{}", self.hash);
        };
        writeln!(out, "key:  {key}")?;
        writeln!(out, "hash: {}", self.hash)
    }
}

#[cfg(test)]
mod tests {
    use cli_base::output::rendered;
    use proxy_config::filter::basic_auth::PasswordHash;

    use super::*;

    #[test]
    fn a_password_hash_is_valid_in_the_config() {
        let command = Password {
            cost: 4,
            output: Format::Text,
        };
        let (text, _) = rendered(&command.hash(b" a:b ").unwrap());
        assert!(text.trim_end().parse::<PasswordHash>().is_ok());
        assert!(bcrypt::verify(" a:b ", text.trim_end()).unwrap());
        assert!(command.hash(&[b'x'; 73]).is_err());
        assert_eq!(
            ["3", "4", "14", "15"].map(|text| cost(text).is_ok()),
            [false, true, true, false]
        );
    }

    #[test]
    fn a_key_hash_is_its_sha256() {
        let expected = "sha256:ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad";
        let (text, json) = rendered(&hash_key(b"abc").unwrap());
        assert_eq!(text, format!("{expected}\n"));
        assert_eq!(json, serde_json::json!({ "hash": expected }));
        assert!(hash_key(b"abc ").is_err());
    }

    #[test]
    fn a_generated_key_is_random_and_matches_its_hash() {
        let (text, json) = rendered(&generate_key().unwrap());
        let key = json["key"].as_str().unwrap();
        assert_eq!(
            text,
            format!("key:  {key}\nhash: {}\n", KeyHash::of(key.as_bytes()))
        );
        assert_ne!(generate_key().unwrap().key.unwrap(), key);
    }
}
