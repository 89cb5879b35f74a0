//! The errors of finding, loading and renewing stored credentials.

use std::path::PathBuf;

use mesh_identity::{DirectoryError, client};

/// Why stored credentials cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    #[error("there is no directory for logins; set HOME or XDG_CONFIG_HOME")]
    NoHome,
    #[error(
        "there is no context `{0}`; see `skein context list`, or create it with `skein login TOKEN \
         --context {0}`"
    )]
    NoContext(String),
    #[error("{} has no credentials", .0.display())]
    NoCredentials(PathBuf),
    #[error("SKEIN_CONTEXT: {0}")]
    BadVariable(String),
    #[error("the login of {0} was revoked; get a new token and run `skein login TOKEN`")]
    Revoked(String),
    /// The servers belong to another mesh.
    #[error("{0}")]
    Foreign(String),
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    #[error(transparent)]
    Renewal(#[from] client::Error),
    #[error("{0}")]
    Failed(String),
}
