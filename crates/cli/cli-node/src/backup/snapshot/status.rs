//! `skein snapshot status`: verifies a snapshot file and reports its metadata.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use cli_base::error::{CommandError, ErrorKind};
use cli_base::output::{Format, Output, Report, age};
use data_encoding::HEXLOWER;
use mesh_identity::{IdentityId, RecoveryKey};
use model::{MeshId, NodeId};
use node_trust::identity::restore::{RestoreOptions, RestoredServer, has_builtin_ca};
use node_trust::secrets::envelope::KeyEnvelope;
use node_trust::secrets::missing::Undecryptable;
use serde::Serialize;
use store_mvcc::Image;
use store_raft::{ArchiveInfo, ArchiveReadError, prepare_restore, read_archive, verify_archive};

use super::unlock::{advice, open_envelope, read_recovery_key, refused};

/// Verify a snapshot file and show its metadata
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot status nightly.skein
  skein snapshot status nightly.skein --recovery-key-file recovery.key
  skein snapshot status nightly.skein -o json | jq .revision

The exit code is 3 if the file is corrupt, truncated, from a newer version, or not a snapshot, or if
the recovery key does not restore all of it.")]
pub struct Status {
    /// Snapshot file
    file: PathBuf,
    /// Restore the snapshot in memory with this recovery key (`-` for standard input), to prove
    /// that it can be restored
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    /// Output format for results and errors
    #[arg(
        short,
        long,
        value_name = "text|json|yaml",
        hide_possible_values = true,
        default_value = "text"
    )]
    pub(super) output: Format,
}

impl Status {
    pub(super) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        let key = self.recovery_key_file.as_deref().map(read_recovery_key);
        SnapshotReport::read(&self.file, &self.file, key.transpose()?.as_ref())?.show(output)
    }
}

/// The metadata of a snapshot file.
#[derive(Debug, Serialize)]
pub(super) struct SnapshotReport {
    file: String,
    revision: i64,
    compact_revision: i64,
    config_revision: u64,
    keys: usize,
    leases: usize,
    bytes: u64,
    hash: u32,
    sha256: String,
    written_by: String,
    cluster_version: Option<String>,
    taken_unix: u64,
    mesh_id: Option<MeshId>,
    node_id: NodeId,
    has_keys: bool,
    recovery_key: Option<String>,
    restore_tested: bool,
    warning: Option<String>,
}

impl SnapshotReport {
    /// Verifies the file at `path`, and reports it under the name `file`.
    pub(super) fn read(
        path: &Path,
        file: &Path,
        key: Option<&RecoveryKey>,
    ) -> Result<Self, CommandError> {
        if let Some(key) = key {
            let (info, image) = read_archive(path).map_err(|error| unreadable(file, &error))?;
            test_restore(file, &info, &image, key)?;
        }
        let (info, outline) = verify_archive(path).map_err(|error| unreadable(file, &error))?;
        let image = &outline.0;
        let envelope = KeyEnvelope::of(&info);
        let ArchiveInfo {
            written_by,
            taken,
            mesh_id,
            node_id,
            index: _,
            bytes,
            sha256,
            attachment,
            envelope: _,
        } = info;
        let agreed = image.meta().version;
        Ok(Self {
            file: file.display().to_string(),
            revision: image.revision(),
            compact_revision: image.compact_revision(),
            config_revision: image.config_revision().0,
            keys: image.visible_len(),
            leases: image.lease_count(),
            bytes,
            hash: outline.hash(),
            sha256: HEXLOWER.encode(&sha256),
            written_by,
            cluster_version: agreed.map(|agreed| agreed.version.to_string()),
            taken_unix: age::unix_seconds(taken),
            mesh_id,
            node_id,
            has_keys: attachment.is_some(),
            warning: key_warning(image, envelope.as_ref()).filter(|_| attachment.is_none()),
            recovery_key: envelope.map(|envelope| envelope.recovery_key),
            restore_tested: key.is_some(),
        })
    }

    /// Whether the snapshot has encrypted data, but no data keys in any form.
    pub(super) fn lacks_keys(&self) -> bool {
        self.warning.is_some() && self.recovery_key.is_none()
    }

    /// Why the recovery key would not restore all of the snapshot.
    pub(super) fn missing_key(&self) -> Option<&str> {
        self.recovery_key.as_ref().and(self.warning.as_deref())
    }

    /// Writes the report, and its warning.
    pub(super) fn show(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        output.show(self)?;
        if let Some(warning) = &self.warning {
            output.note(&format!("warning: {warning}"));
        }
        Ok(())
    }
}

/// Why a recovery key would not restore all of `image`.
fn key_warning(image: &Image, envelope: Option<&KeyEnvelope>) -> Option<String> {
    Some(match envelope {
        Some(envelope) => format!(
            "the server lacked the data key of {}; save from another server, and apply any Secret \
             whose key is lost again",
            envelope.missing.as_ref()?
        ),
        None => format!(
            "the snapshot has no recovery key, so restoring {} needs a copy of `data-keys` from \
             the same time; for later snapshots, run `skein snapshot key create FILE`",
            Undecryptable::find(image, None).summary()?
        ),
    })
}

/// Decrypts every private key, and takes the steps of a restore that precede writing.
fn test_restore(
    file: &Path,
    info: &ArchiveInfo,
    image: &Image,
    key: &RecoveryKey,
) -> Result<(), CommandError> {
    let keys = open_envelope(file, info, key)?;
    if let Some(missing) = Undecryptable::find(image, keys.as_ref()).summary() {
        let advice = advice(info, true);
        return Err(refused(
            file,
            format!("{missing} cannot be decrypted; {advice}"),
        ));
    }
    let image = prepare_restore(image.clone(), None).map_err(|error| refused(file, error))?;
    if has_builtin_ca(&image) {
        let unused_name = format!("test-{}", IdentityId::generate());
        let options = RestoreOptions {
            name: unused_name
                .parse()
                .expect("an id has only letters and digits"),
            advertise: None,
            recovery_key: Some(key),
            is_copy: false,
        };
        RestoredServer::new(image, keys.as_ref(), options).map_err(|error| refused(file, error))?;
    }
    Ok(())
}

/// Maps an error reading a snapshot to a command error.
pub(super) fn unreadable(file: &Path, error: &ArchiveReadError) -> CommandError {
    use store_disk::ArchiveError::Io;
    let kind = match error {
        ArchiveReadError::File(Io(error)) if error.kind() == io::ErrorKind::NotFound => {
            ErrorKind::NotFound
        }
        ArchiveReadError::File(Io(_)) => ErrorKind::Failed,
        ArchiveReadError::File(_) | ArchiveReadError::Newer { .. } => ErrorKind::Refused,
    };
    CommandError::new(kind, format!("{}: {error}", file.display()))
}

impl Report for SnapshotReport {
    fn text(&self, out: &mut dyn Write) -> io::Result<()> {
        let now = age::unix_seconds(SystemTime::now());
        let mesh = self.mesh_id.map(|id| id.to_string());
        writeln!(out, "{}: verified", self.file)?;
        writeln!(
            out,
            "  revision {}, history from {}, config revision {}",
            self.revision,
            self.compact_revision.max(1),
            self.config_revision
        )?;
        writeln!(out, "  {} keys, {} leases", self.keys, self.leases)?;
        if let Some(id) = &self.recovery_key {
            writeln!(
                out,
                "  includes the data keys, encrypted to the recovery key {id}"
            )?;
        }
        if self.restore_tested {
            writeln!(out, "  restored in memory, with every private key")?;
        }
        if self.has_keys {
            writeln!(out, "  includes the data keys, encrypted with a passphrase")?;
        }
        writeln!(out, "  {} bytes, hash {:08x}", self.bytes, self.hash)?;
        writeln!(out, "  sha256 {}", self.sha256)?;
        writeln!(
            out,
            "  taken {} ago by skein {}, node {} of mesh {}",
            age::since(Some(self.taken_unix), now),
            self.written_by,
            self.node_id,
            mesh.as_deref().unwrap_or("-")
        )
    }
}
