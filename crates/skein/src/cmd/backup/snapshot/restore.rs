//! `skein snapshot restore`: creates the data directory of a new mesh's first node from a snapshot.
//!
//! A non-empty directory is never modified.

use std::io::{self, Write};
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use model::{Host, MeshId, NodeId, NodeName};
use node::{DataKeyFile, RestoredServer, Undecryptable, has_builtin_ca, rollout_after_restore};
use serde::Serialize;
use store_mvcc::Image;
use store_raft::{ArchiveInfo, RestoreError, create_cluster, prepare_restore, read_archive};

use super::keys::PassphraseSource;
use super::status::unreadable;
use crate::cmd::backup::root_password::{self, ResetRootPassword};
use crate::cmd::node::host_name;
use crate::error::{CommandError, ErrorKind};
use crate::output::{Format, Output, Report};

/// Create the first node of a new mesh from a snapshot file
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot restore nightly.skein --data-dir /var/lib/skein
  skein snapshot restore nightly.skein --data-dir /var/lib/skein --bump-revision 1000000
  skein init --data-dir /var/lib/skein      # then start it, if the mesh has the built-in CA
  skein node --data-dir /var/lib/skein …    # or else start it like this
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
    /// The `data-keys` file of any node of the original mesh; required to decrypt the CA and the
    /// Secrets, unless the snapshot was saved with --with-keys
    #[arg(long, value_name = "FILE")]
    data_key_file: Option<PathBuf>,
    /// The restored server's name, in a mesh with the built-in CA [default: the host name]
    #[arg(long)]
    name: Option<NodeName>,
    /// The host that it advertises, in a mesh with the built-in CA [default: as for `skein init`]
    #[arg(long, value_name = "HOST")]
    advertise: Option<Host>,
    #[command(flatten)]
    passphrase: PassphraseSource,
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
    builtin_ca: bool,
    /// What becomes of the snapshot's active roll-out.
    #[serde(skip_serializing_if = "Option::is_none")]
    active_rollout: Option<String>,
}

impl Restore {
    /// The keys from `--data-key-file`, or else those in the snapshot.
    fn data_keys(&self, info: &ArchiveInfo) -> Result<Option<DataKeyFile>, CommandError> {
        match (&self.data_key_file, &info.attachment) {
            (Some(file), _) => DataKeyFile::read(file)
                .map(Some)
                .map_err(|error| CommandError::failed(format!("--data-key-file: {error}"))),
            (None, Some(encrypted)) => self.passphrase.read()?.decrypt(encrypted).map(Some),
            (None, None) => Ok(None),
        }
    }

    /// The identity of the restored server, if the mesh has the built-in CA.
    fn new_server(
        &self,
        image: &Image,
        keys: Option<&DataKeyFile>,
    ) -> Result<Option<RestoredServer>, CommandError> {
        if !has_builtin_ca(image) {
            return Ok(None);
        }
        let name = self.name.clone().map_or_else(host_name, Ok)?;
        let default_route = || node::default_route_ip().map(Host::Ip);
        let advertise = self.advertise.clone().or_else(default_route);
        let server = RestoredServer::new(image.clone(), keys, name, advertise.as_ref());
        let refused = |error| format!("{}: {error}", self.file.display());
        server
            .map(Some)
            .map_err(|error| CommandError::new(ErrorKind::Refused, refused(error)))
    }

    fn error(&self, error: RestoreError) -> CommandError {
        match error {
            RestoreError::Version(text) => CommandError::new(
                ErrorKind::Refused,
                format!("{}: {text}", self.file.display()),
            ),
            error => CommandError::failed(error.to_string()),
        }
    }

    pub(super) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let new_password = self.root_password.read()?;
        let root_password_reset = new_password.is_some();
        let read = read_archive(&self.file);
        let (info, mut image) = read.map_err(|error| unreadable(&self.file, &error))?;
        let keys = self.data_keys(&info)?;
        if let Some(password) = new_password {
            let auth = password.set_in(image.auth());
            image = image.with_auth(auth);
        }
        let image =
            prepare_restore(image, self.bump_revision).map_err(|error| self.error(error))?;
        let server = self.new_server(&image, keys.as_ref())?;
        let image = server.as_ref().map_or(image, |server| server.image.clone());
        // Runs before the directory is marked complete, so that no node can start without the keys.
        let add = |dir: &Path| {
            let added = keys.iter().try_for_each(|keys| keys.add_to(dir));
            added.map_err(io::Error::other)?;
            let saved = server.iter().try_for_each(|it| it.save_credentials(dir));
            saved.map_err(io::Error::other)
        };
        let created = create_cluster(&image, info.index, &self.data_dir, add);
        let identity = created.map_err(|error| self.error(error))?;
        let secrets_without_key = Undecryptable::find(&image, keys.as_ref()).secrets;
        output.show(&RestoreReport {
            file: self.file.display().to_string(),
            data_dir: self.data_dir.display().to_string(),
            mesh_id: identity.mesh_id,
            node_id: identity.node_id,
            restored_mesh_id: info.mesh_id,
            revision: image.revision(),
            config_revision: image.config_revision().0,
            keys: image.visible_len(),
            leases: image.lease_count(),
            secrets_without_key,
            root_password_reset,
            builtin_ca: server.is_some(),
            active_rollout: rollout_after_restore(&image),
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
        if let Some(notice) = &self.active_rollout {
            writeln!(out, "The snapshot was saved during a roll-out: {notice}.")?;
        }
        if !self.secrets_without_key.is_empty() {
            writeln!(
                out,
                "The data keys are missing, so the private keys of these Secrets cannot \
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
        if self.builtin_ca {
            writeln!(
                out,
                "Next: start the node with `skein init --data-dir {}`, and add servers with new \
                 tokens.",
                self.data_dir
            )?;
            return writeln!(
                out,
                "Agents and logins reconnect if a server has one of the old addresses."
            );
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
