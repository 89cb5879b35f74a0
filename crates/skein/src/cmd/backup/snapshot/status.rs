//! `skein snapshot status`: verifies a snapshot file and reports its metadata.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use model::{MeshId, NodeId};
use serde::Serialize;
use store_raft::{ArchiveInfo, ArchiveReadError, read_archive};

use crate::error::{CommandError, ErrorKind};
use crate::output::age;
use crate::output::{Format, Output, Report};

/// Verify a snapshot file and show its metadata
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein snapshot status nightly.skein
  skein snapshot status nightly.skein -o json | jq .revision

The exit code is 3 if the file is corrupt, truncated, from a newer version, or not a snapshot.")]
pub(crate) struct Status {
    /// Snapshot file
    file: PathBuf,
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

impl Status {
    pub(super) fn run(&self, output: &mut Output<'_>) -> Result<(), CommandError> {
        output.show(&SnapshotReport::read(&self.file, &self.file)?)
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
}

impl SnapshotReport {
    /// Verifies the file at `path`, and reports it under the name `file`.
    pub(super) fn read(path: &Path, file: &Path) -> Result<Self, CommandError> {
        let read = read_archive(path).map_err(|error| unreadable(file, &error))?;
        let (info, image) = read;
        let ArchiveInfo {
            written_by,
            taken,
            mesh_id,
            node_id,
            index: _,
            bytes,
            sha256,
            attachment,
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
            hash: image.hash(image.revision()),
            sha256: sha256.iter().map(|byte| format!("{byte:02x}")).collect(),
            written_by,
            cluster_version: agreed.map(|agreed| agreed.version.to_string()),
            taken_unix: age::unix_seconds(taken),
            mesh_id,
            node_id,
            has_keys: attachment.is_some(),
        })
    }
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
