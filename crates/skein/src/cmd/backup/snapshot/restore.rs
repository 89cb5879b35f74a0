//! `skein snapshot restore`: creates the data directory of a new mesh's first node from a snapshot.
//!
//! A non-empty directory is never modified.

use std::io::{self, Write};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use model::{CONFIG_PREFIX, MeshId, NodeId};
use node::DataKeyFile;
use proxy_config::resource::Spec;
use proxy_config::{ResourceId, parse_value};
use serde::Serialize;
use store_mvcc::{Image, KeyRange};
use store_raft::{RestoreError, restore_with};

use super::status::unreadable;
use crate::cmd::backup::root_password::{self, ResetRootPassword};
use crate::error::{CommandError, ErrorKind};
use crate::output::{Format, Output, Report};

/// Create the first node of a new mesh from a snapshot file
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot restore nightly.skein --data-dir /var/lib/skein
  skein snapshot restore nightly.skein --data-dir /var/lib/skein --bump-revision 1000000
  skein node --data-dir /var/lib/skein …    # then start the restored node
  skein node --join 10.0.0.1:7946 …         # and the others, with empty data directories

Restore on one machine only; the others replicate from it. Revisions, history, config and leases
with their remaining TTL are restored; the membership is not. An invalid file is refused with exit
code 3 before the directory is touched, and a non-empty directory is never modified.")]
pub(crate) struct Restore {
    /// Snapshot file
    file: PathBuf,
    /// Data directory to create; must be absent or empty
    #[arg(long, value_name = "DIR")]
    data_dir: PathBuf,
    /// Advance the revision by N and compact all history, so that clients of the old mesh never see
    /// a revision reused
    #[arg(long, value_name = "N")]
    bump_revision: Option<NonZeroU32>,
    /// The `data-keys` file of any node of the original mesh; required to decrypt the private keys
    /// of Secrets
    #[arg(long, value_name = "FILE")]
    data_key_file: Option<PathBuf>,
    #[command(flatten)]
    root_password: ResetRootPassword,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(super) output: Format,
}

/// The result of `snapshot restore`.
#[derive(Debug, Serialize)]
struct RestoreReport {
    file: String,
    data_dir: String,
    mesh_id: MeshId,
    node_id: NodeId,
    restored_mesh_id: Option<MeshId>,
    revision: i64,
    config_revision: u64,
    keys: usize,
    leases: usize,
    secrets_without_key: Vec<String>,
    root_password_reset: bool,
}

/// Returns the Secrets whose private keys the new mesh cannot decrypt.
fn without_key(image: &Image, keys: Option<&DataKeyFile>) -> Vec<String> {
    let can_open = |id: &str| keys.is_some_and(|keys| keys.has(id));
    let config = KeyRange::prefix(CONFIG_PREFIX);
    let closed = image.live(&config).filter_map(|entry| {
        let key = str::from_utf8(&entry.key).ok()?;
        let id = ResourceId::from_key(key).filter(|id| id.kind == proxy_config::Kind::Secret)?;
        let secret = parse_value(key, &entry.value).ok()?;
        let Spec::Secret(spec) = secret.spec else {
            return None;
        };
        let private_key = spec.private_key?;
        let (data_key, _) = private_key.sealed()?;
        (!can_open(data_key)).then(|| id.to_string())
    });
    closed.collect()
}

impl Restore {
    pub(super) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let keys = self.data_key_file.as_deref().map(DataKeyFile::read);
        let keys = keys.transpose();
        let keys =
            keys.map_err(|error| CommandError::failed(format!("--data-key-file: {error}")))?;
        // Runs before the directory is marked complete, so that no node can start without the keys.
        let add = |dir: &Path| match &keys {
            Some(keys) => keys.add_to(dir).map_err(io::Error::other),
            None => Ok(()),
        };
        let new_password = self.root_password.read()?;
        let root_password_reset = new_password.is_some();
        let edit = |image: Image| match new_password {
            Some(password) => {
                let auth = password.set_in(image.auth());
                image.with_auth(auth)
            }
            None => image,
        };
        let restored = restore_with(&self.file, &self.data_dir, self.bump_revision, edit, add);
        let (identity, info, image) = restored.map_err(|error| match error {
            RestoreError::Archive(error) => unreadable(&self.file, &error),
            RestoreError::Version(text) => CommandError::new(
                ErrorKind::Refused,
                format!("{}: {text}", self.file.display()),
            ),
            error => CommandError::failed(error.to_string()),
        })?;
        let secrets_without_key = without_key(&image, keys.as_ref());
        output.show(&RestoreReport {
            file: self.file.display().to_string(),
            data_dir: self.data_dir.display().to_string(),
            mesh_id: identity.mesh_id,
            node_id: identity.node_id,
            restored_mesh_id: info.mesh_id,
            revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.len(),
            leases: image.lease_count(),
            secrets_without_key,
            root_password_reset,
        })
    }
}

impl Report for RestoreReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        writeln!(
            out,
            "restored {} keys and {} leases at revision {}, config revision {}",
            self.keys, self.leases, self.revision, self.config_revision
        )?;
        writeln!(
            out,
            "{} is now node {}, the only member of the new mesh {}",
            self.data_dir, self.node_id, self.mesh_id
        )?;
        if self.root_password_reset {
            writeln!(out, "{}", root_password::RESET_NOTICE)?;
        }
        if !self.secrets_without_key.is_empty() {
            writeln!(
                out,
                "Snapshots do not contain data keys, so the private keys of these Secrets cannot \
                 be decrypted: {}.",
                self.secrets_without_key.join(", "),
            )?;
            writeln!(
                out,
                "Remove {} and restore again with --data-key-file set to a node's `data-keys` \
                 file, or apply these Secrets again.",
                self.data_dir
            )?;
        }
        writeln!(
            out,
            "Next: start the node with `skein node --data-dir {} …` and wait until it appears in \
             `skein status`.",
            self.data_dir
        )?;
        out.write_all(
            b"Then start the others with --join and empty data directories; they replicate from \
              this node.\n\
              Restore on one machine only: each restore creates a separate mesh.\n",
        )
    }
}
