//! `--reset-root-password`: recovery from a lost root password.
//!
//! The password is changed in the state from which `recover` or `snapshot restore` creates a new
//! mesh, so it requires access to a data directory or a snapshot file. A running node has no such
//! API.

use std::path::PathBuf;

use cli_base::client::options::read_password;
use cli_base::error::CommandError;
use store_mvcc::{Auth, PasswordHash, TokenKey};

/// The line that reports add after a reset.
pub(crate) const RESET_NOTICE: &str =
    "The root password was reset; all existing tokens are invalid.";

/// The option that sets a new root password.
#[derive(Debug, clap::Args)]
pub(crate) struct ResetRootPassword {
    /// Set the password of the user `root` to the first line of FILE (`-` for standard input).
    /// Keys, other users and roles are kept, and authentication stays enabled
    #[arg(long, value_name = "FILE")]
    reset_root_password: Option<PathBuf>,
}

/// A new root password, hashed.
pub(crate) struct NewRootPassword(PasswordHash);

impl ResetRootPassword {
    /// Reads the new password, if the option was given.
    pub(crate) fn read(&self) -> Result<Option<NewRootPassword>, CommandError> {
        let Some(file) = &self.reset_root_password else {
            return Ok(None);
        };
        let hash = store_server::hash_password(&read_password(file)?)
            .map_err(|error| CommandError::usage(format!("--reset-root-password: {error}")))?;
        Ok(Some(NewRootPassword(hash)))
    }
}

impl NewRootPassword {
    /// Returns a copy of `auth` with this password for root.
    pub(crate) fn set_in(self, auth: &Auth) -> Auth {
        let mut auth = auth.clone();
        auth.reset_root_password(self.0, TokenKey(rand::random()));
        auth
    }
}
