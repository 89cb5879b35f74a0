//! `--reset-root-password`: the way back from a lost root password.
//!
//! It changes the state from which `recover` or `snapshot restore` makes a new mesh, so it needs a
//! data directory or a snapshot file. A running node offers nothing like it.

use std::path::PathBuf;

use store_mvcc::{Auth, PasswordHash, TokenKey};

use super::recover::{Reachability, RecoverReport};
use crate::client::options::read_password;
use crate::error::{CommandError, ErrorKind};

/// The line of a report after a reset.
pub(crate) const RESET_NOTICE: &str =
    "The user root has the new password; all old tokens are invalid.";

/// The option that sets a new root password.
#[derive(Debug, clap::Args)]
pub(crate) struct ResetRootPassword {
    /// Set the password of the user `root` to the first line of FILE (`-`: standard input). Keys,
    /// other users and roles are kept, and auth stays enabled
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
        let hash = node::hash_password(&read_password(file)?)
            .map_err(|error| CommandError::usage(format!("--reset-root-password: {error}")))?;
        Ok(Some(NewRootPassword(hash)))
    }
}

impl NewRootPassword {
    /// `auth` with this password for root.
    pub(crate) fn set_in(self, auth: &Auth) -> Auth {
        let mut auth = auth.clone();
        auth.reset_root_password(self.0, TokenKey(rand::random()));
        auth
    }
}

/// Refuses while another voter runs: it could go on with the old mesh and accept writes that the new
/// one lacks.
pub(super) fn check_all_stopped(
    report: &RecoverReport,
    has_leader: bool,
) -> Result<(), CommandError> {
    let running: Vec<&str> = report
        .voters
        .iter()
        .filter(|voter| matches!(voter.answer, Reachability::Member | Reachability::Unclear))
        .map(|voter| voter.name.as_str())
        .collect();
    let reason = match (running.is_empty(), has_leader) {
        (true, false) => return Ok(()),
        (true, true) => "a member still knows a leader".to_owned(),
        (false, _) => format!("other voters still run ({})", running.join(", ")),
    };
    Err(CommandError::new(
        ErrorKind::Refused,
        format!("{reason}; stop every node before --reset-root-password. Nothing was changed"),
    ))
}
