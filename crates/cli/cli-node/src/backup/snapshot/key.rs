//! `skein snapshot key`: creates and shows the recovery key. Its private half never leaves this
//! machine.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use cli_base::client::recovery_key::mesh_key;
use cli_base::client::runner::Remote;
use cli_base::client::session::{MeshCommand, Session};
use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Output, Report};
use control_api::backup::SetKeyRequest;
use control_api::backup::recovery_client::RecoveryClient;
use mesh_identity::{RecoveryKey, RecoveryPublicKey};
use serde::Serialize;
use store_client::ClientError;
use tonic::Code;

use super::unlock::read_data_keys;

/// Create or show the recovery key, which restores every snapshot
#[derive(Debug, clap::Subcommand)]
pub enum KeyCommand {
    Create(Remote<Create>),
    Show(Remote<Show>),
}

impl KeyCommand {
    pub(super) fn run(self) -> ExitCode {
        match self {
            Self::Create(command) => command.run(),
            Self::Show(command) => command.run(),
        }
    }
}

/// Create a recovery key, and give its public half to the mesh
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot key create recovery.key
  skein snapshot key create new.key --replace

Every later snapshot restores with this file, whichever keys and servers change. No node has a copy,
so keep it safe, and apart from the snapshots. The first such key takes the place of the one that
`skein init` showed, which earlier snapshots still need.")]
pub struct Create {
    /// File to create for the private half; it is never overwritten
    file: PathBuf,
    /// Replace the key of an earlier `create` or of `skein provision`. Earlier snapshots still need
    /// the old one
    #[arg(long)]
    replace: bool,
    /// A server's current `data-keys` file, as proof of access in place of an admin login or root's
    /// client certificate
    #[arg(long, value_name = "FILE")]
    data_key_file: Option<PathBuf>,
}

/// Show which recovery key the mesh uses
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Example:
  skein snapshot key show

The exit code is 4 if the mesh has none. `skein snapshot status` shows the key of a snapshot.")]
pub struct Show {}

/// The mesh's recovery key.
#[derive(Debug, Serialize)]
struct KeyReport {
    recovery_key: String,
    public_key: RecoveryPublicKey,
}

impl MeshCommand for Create {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        if self.file.as_os_str() == "-" {
            return Err(CommandError::usage(
                "the key must be on disk before the mesh uses it; name a file",
            ));
        }
        let current = mesh_key(session).await?;
        if let Some(current) = current
            .as_ref()
            .filter(|it| !self.replace && !it.is_initial)
        {
            let message = format!(
                "the mesh already has the recovery key {}; pass --replace to use a new one for \
                 later snapshots",
                current.public_key.id()
            );
            return Err(CommandError::new(ErrorKind::Refused, message));
        }
        let current = current.map(|it| it.public_key);
        let key = RecoveryKey::generate();
        let report = KeyReport::new(key.public_key());
        let request = &self.request(current.as_ref(), &report.public_key)?;
        let file = self.file.display();
        save(&self.file, &key).map_err(|error| {
            CommandError::failed(format!(
                "failed to create {file}: {error}; choose another name"
            ))
        })?;
        let call =
            |channel| async move { RecoveryClient::new(channel).set_key(request.clone()).await };
        let sent = session.store().write(call).await;
        sent.map_err(|error| self.clean_up(error, &report.recovery_key))?;
        output.note(&format!(
            "Saved the private half as {file}. No node has a copy: keep it safe, and apart from \
             the snapshots."
        ));
        if let Some(old) = current {
            output.note(&format!(
                "Earlier snapshots still need the key {}.",
                old.id()
            ));
        }
        output.show(&report)
    }
}

impl Create {
    fn request(
        &self,
        current: Option<&RecoveryPublicKey>,
        new: &RecoveryPublicKey,
    ) -> Result<SetKeyRequest, CommandError> {
        let replaces = current.map(ToString::to_string).unwrap_or_default();
        let public_key = new.to_string();
        let proof = match &self.data_key_file {
            Some(file) => read_data_keys(file)?
                .prove(&[&replaces, &public_key])
                .ok_or_else(|| CommandError::failed("--data-key-file: the file has no key"))?,
            None => String::new(),
        };
        Ok(SetKeyRequest {
            public_key,
            replaces,
            proof,
            is_initial: false,
        })
    }

    /// Deletes the file only if the mesh has certainly rejected its key.
    fn clean_up(&self, error: ClientError, id: &str) -> CommandError {
        let is_rejected = matches!(
            error,
            ClientError::Answered {
                code: Code::FailedPrecondition | Code::PermissionDenied | Code::Unauthenticated,
                ..
            }
        );
        let mut error = CommandError::from(error);
        if !is_rejected || fs::remove_file(&self.file).is_err() {
            let file = self.file.display();
            error.message += &format!("; keep {file} if `skein snapshot key show` prints {id}");
        }
        error
    }
}

impl MeshCommand for Show {
    async fn run(self, session: &Session, output: &mut Output<'_>) -> Result<(), CommandError> {
        let key = mesh_key(session).await?.ok_or_else(|| {
            CommandError::not_found(
                "the mesh has no recovery key; run `skein snapshot key create FILE`",
            )
        })?;
        output.show(&KeyReport::new(key.public_key))
    }
}

/// Creates the file durably, or leaves none.
fn save(path: &Path, key: &RecoveryKey) -> io::Result<()> {
    let mut options = OpenOptions::new();
    let mut file = options
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)?;
    writeln!(file, "{}", key.encode())
        .and_then(|()| file.sync_all())
        .and_then(|()| atomic_file::sync_parent(path))
        .inspect_err(|_| drop(fs::remove_file(path)))
}

impl KeyReport {
    fn new(public_key: RecoveryPublicKey) -> Self {
        Self {
            recovery_key: public_key.id(),
            public_key,
        }
    }
}

impl Report for KeyReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "new snapshots restore with the recovery key {}",
            self.recovery_key
        )
    }
}
