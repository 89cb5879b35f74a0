//! The step that `join` and `login` share: exchanging a token for a credentials directory.
//!
//! A failure leaves no file, unless the mesh may have created the identity. Then the key stays, and
//! the next attempt resumes with it.

use std::path::Path;

use mesh_identity::client::{Applicant, Enrollment, Error, Grant};
use mesh_identity::{Credentials, CredentialsDir};

use crate::error::{CommandError, ErrorKind};

/// Returns `None` for a refusal that may be due to an earlier attempt, which has used the token and
/// taken the name. Only [`enroll`] can tell.
pub fn unless_resuming(
    checked: Result<Grant, Error>,
    dir: &CredentialsDir,
) -> Result<Option<Grant>, CommandError> {
    match checked {
        Err(Error::Refused(_)) if dir.key_file().exists() => Ok(None),
        checked => Ok(Some(checked?)),
    }
}

/// Uses the token, and saves the credentials in `dir`.
pub async fn enroll(
    enrollment: &mut Enrollment,
    dir: &CredentialsDir,
    applicant: Applicant,
) -> Result<Credentials, CommandError> {
    let is_new = |path: &&Path| !path.as_os_str().is_empty() && !path.exists();
    let created: Vec<&Path> = dir.path().ancestors().take_while(is_new).collect();
    let is_resuming = dir.key_file().exists();
    // Saving the key first also shows that the directory is writable before the token is used.
    let key = dir.load_or_create_key()?;
    match enrollment.join(&key, applicant).await {
        Ok(credentials) => {
            dir.save(&credentials)?;
            Ok(credentials)
        }
        Err(error @ Error::Refused(_)) => {
            if !is_resuming {
                dir.remove()?;
                for path in created {
                    // It fails if another process has put something there, which must stay.
                    let _ = std::fs::remove_dir(path);
                }
            }
            Err(error.into())
        }
        Err(error) => Err(CommandError::new(
            ErrorKind::OutcomeUnknown,
            format!("the mesh may have accepted the token ({error}); run the same command again"),
        )),
    }
}
