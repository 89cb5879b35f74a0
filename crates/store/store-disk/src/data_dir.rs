//! A node's data directory: its lock, the node id, the mesh id and the bootstrap commitment.
//!
//! Each file is replaced atomically and durably. The log, the snapshots and the backend live in the
//! same directory but have their own modules.

use std::fs::{self, DirBuilder, File, OpenOptions, TryLockError};
use std::io::{self, Read, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bincode::{Decode, Encode};
use model::{MeshId, NodeId};
use parking_lot::{Mutex, MutexGuard};

use crate::codec::{self, CodecError, Format};
use crate::data_dir::corruption_marker::CORRUPTION_MARKER_FILE;
use crate::file::location;

pub(crate) mod corruption_marker;
mod error;
mod free_space;
mod replace;
pub(crate) mod sightings;
mod staging;

pub use staging::{StagedDataDir, StagingError};

pub use error::{OpenError, SaveError};

const LOCK_FILE: &str = "LOCK";
const IDENTITY_FILE: &str = "identity";
const MESH_FILE: &str = "mesh";
const COMMITMENT_FILE: &str = "promise";
/// Exists while the directory is being created from a snapshot.
const UNFINISHED_FILE: &str = "UNFINISHED";
/// Exists while the directory's contents are being replaced.
const REPLACING_FILE: &str = "REPLACING";

/// Entries that only exist in a directory that has an identity.
const STATE_FILES: [&str; 7] = [
    MESH_FILE,
    COMMITMENT_FILE,
    "log-begun",
    "wal",
    "snapshots",
    "rows",
    CORRUPTION_MARKER_FILE,
];

const IDENTITY_FORMAT: Format = Format {
    magic: *b"SKid",
    version: 1,
};
const MESH_FORMAT: Format = Format {
    magic: *b"SKms",
    version: 1,
};
const COMMITMENT_FORMAT: Format = Format {
    magic: *b"SKpr",
    version: 1,
};

/// A node's identity. It lasts as long as the data directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Identity {
    /// Random, nonzero and never reused: a node with an emptied directory is a new node.
    pub node_id: NodeId,
}

/// The initial members with which a node has committed to bootstrap the store cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BootstrapCommitment {
    /// The id and peer address (`host:port`) of each initial member.
    pub members: Vec<(NodeId, String)>,
}

#[derive(Encode, Decode)]
struct IdentityRecord {
    node_id: u64,
}

#[derive(Encode, Decode)]
struct MeshRecord {
    mesh_id: u64,
}

#[derive(Encode, Decode)]
struct CommitmentRecord {
    members: Vec<(u64, String)>,
}

/// An open, locked data directory. It stays locked until the last clone is dropped; the log, the
/// backend and the snapshot store each hold one.
#[derive(Debug, Clone)]
pub struct DataDir {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    path: PathBuf,
    identity: Identity,
    metadata: Mutex<Metadata>,
    /// The OS releases the lock when this file is closed, including when the process dies.
    lock: File,
}

#[derive(Debug)]
struct Metadata {
    mesh: Option<MeshId>,
    commitment: Option<BootstrapCommitment>,
}

impl DataDir {
    /// Opens the directory, or creates it with mode 0700 and a new identity.
    ///
    /// # Errors
    /// The directory is in use, unwritable, unfinished, corrupt or of a newer format.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, OpenError> {
        let path = path.as_ref().to_owned();
        create(&path)?;
        let lock = acquire_lock(&path)?;
        if let Some(unfinished) = OpenError::unfinished(&path) {
            return Err(unfinished);
        }
        Self::with_lock(path, lock)
    }

    fn with_lock(path: PathBuf, lock: File) -> Result<Self, OpenError> {
        let identity = match load(&path, IDENTITY_FILE, IDENTITY_FORMAT)? {
            Some(IdentityRecord { node_id }) => Identity {
                node_id: NodeId(node_id),
            },
            None => create_identity(&path)?,
        };
        let mesh = load(&path, MESH_FILE, MESH_FORMAT)?.map(|r: MeshRecord| MeshId(r.mesh_id));
        let commitment =
            load(&path, COMMITMENT_FILE, COMMITMENT_FORMAT)?.map(|r: CommitmentRecord| {
                BootstrapCommitment {
                    members: r
                        .members
                        .into_iter()
                        .map(|(id, addr)| (NodeId(id), addr))
                        .collect(),
                }
            });
        // A rename just before a process crash may not be durable yet.
        atomic_file::sync_dir(&path).map_err(|source| OpenError::Io {
            action: "sync",
            path: path.clone(),
            source,
        })?;
        let metadata = Mutex::new(Metadata { mesh, commitment });
        Ok(Self {
            inner: Arc::new(Inner {
                path,
                identity,
                metadata,
                lock,
            }),
        })
    }

    /// The path that the directory was opened with.
    pub fn path(&self) -> &Path {
        &self.inner.path
    }

    /// Whether [`Self::path`] no longer leads to the directory that was opened. Blocks.
    pub fn is_displaced(&self) -> bool {
        location::is_displaced(&self.inner.lock, &self.path().join(LOCK_FILE))
    }

    /// This node's identity.
    pub fn identity(&self) -> Identity {
        self.inner.identity
    }

    /// The mesh that this node belongs to, if it has joined one.
    pub fn mesh(&self) -> Option<MeshId> {
        self.metadata().mesh
    }

    /// Durably and permanently records the node's mesh. Saving the same id again does nothing.
    ///
    /// # Errors
    /// [`SaveError::Conflict`] if the node belongs to another mesh, [`SaveError::Io`] otherwise.
    pub fn save_mesh(&self, mesh_id: MeshId) -> Result<(), SaveError> {
        let mut metadata = self.metadata();
        match metadata.mesh {
            Some(current) if current == mesh_id => return Ok(()),
            Some(current) => {
                return Err(SaveError::Conflict {
                    what: "mesh id",
                    current: current.to_string(),
                    requested: mesh_id.to_string(),
                });
            }
            None => {}
        }
        self.save(
            MESH_FILE,
            &codec::encode(MESH_FORMAT, &MeshRecord { mesh_id: mesh_id.0 }),
        )?;
        metadata.mesh = Some(mesh_id);
        Ok(())
    }

    /// The bootstrap commitment that this node has made, if any.
    pub fn commitment(&self) -> Option<BootstrapCommitment> {
        self.metadata().commitment.clone()
    }

    /// Durably commits this node to bootstrapping with one set of members.
    ///
    /// A larger set replaces a smaller one, never the reverse: a node that went back to an earlier
    /// commitment could bootstrap two store clusters. Order does not matter, and saving the same
    /// set again does nothing.
    ///
    /// # Errors
    /// [`SaveError::Conflict`] if the node is committed to another set that is at least as large,
    /// [`SaveError::Io`] otherwise.
    pub fn save_commitment(&self, mut commitment: BootstrapCommitment) -> Result<(), SaveError> {
        commitment.members.sort();
        let mut metadata = self.metadata();
        match &metadata.commitment {
            Some(current) if *current == commitment => return Ok(()),
            Some(current) if current.members.len() >= commitment.members.len() => {
                return Err(SaveError::Conflict {
                    what: "bootstrap commitment",
                    current: current.to_string(),
                    requested: commitment.to_string(),
                });
            }
            _ => {}
        }
        let members = commitment
            .members
            .iter()
            .map(|(id, addr)| (id.0, addr.clone()))
            .collect();
        self.save(
            COMMITMENT_FILE,
            &codec::encode(COMMITMENT_FORMAT, &CommitmentRecord { members }),
        )?;
        metadata.commitment = Some(commitment);
        Ok(())
    }

    fn save(&self, name: &str, bytes: &[u8]) -> Result<(), SaveError> {
        let path = self.inner.path.join(name);
        atomic_file::replace(&path, bytes).map_err(|source| SaveError::Io { path, source })
    }

    fn metadata(&self) -> MutexGuard<'_, Metadata> {
        self.inner.metadata.lock()
    }
}

impl std::fmt::Display for BootstrapCommitment {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("{")?;
        for (position, (id, addr)) in self.members.iter().enumerate() {
            let comma = if position == 0 { "" } else { ", " };
            write!(f, "{comma}{id} at {addr}")?;
        }
        f.write_str("}")
    }
}

fn create(path: &Path) -> Result<(), OpenError> {
    match fs::metadata(path) {
        Ok(metadata) if metadata.is_dir() => return Ok(()),
        Ok(_) => {
            return Err(OpenError::NotADirectory {
                path: path.to_owned(),
            });
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        Err(error) => return Err(open_error("open", path, path, error)),
    }
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .and_then(|()| atomic_file::sync_parent(path))
        .map_err(|error| open_error("create", path, path, error))
}

/// Takes the lock and writes this process's id into it, which also proves that the disk is
/// writable.
fn acquire_lock(dir: &Path) -> Result<File, OpenError> {
    let path = dir.join(LOCK_FILE);
    let fail = |error| open_error("write", dir, &path, error);
    let mut lock = OpenOptions::new()
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(&path)
        .map_err(fail)?;
    match lock.try_lock() {
        Ok(()) => {}
        Err(TryLockError::WouldBlock) => {
            let mut holder = String::new();
            let has_pid = lock.read_to_string(&mut holder).is_ok() && !holder.trim().is_empty();
            let holder = match has_pid {
                true => format!("process {}", holder.trim()),
                false => "another process".to_owned(),
            };
            return Err(OpenError::InUse {
                path: dir.to_owned(),
                holder,
            });
        }
        Err(TryLockError::Error(error)) => return Err(fail(error)),
    }
    lock.set_len(0)
        .and_then(|()| lock.write_all(std::process::id().to_string().as_bytes()))
        .map_err(fail)?;
    Ok(lock)
}

fn create_identity(dir: &Path) -> Result<Identity, OpenError> {
    let path = dir.join(IDENTITY_FILE);
    // A new id with an old log would let this node vote twice, once under each id.
    if let Some(leftover) = STATE_FILES.iter().find(|name| dir.join(name).exists()) {
        let reason = format!("the file is missing, although `{leftover}` exists");
        return Err(OpenError::Corrupt { path, reason });
    }
    // Too many protocols use zero for "no node".
    let node_id = rand::random_range(1..=u64::MAX);
    atomic_file::replace(
        &path,
        &codec::encode(IDENTITY_FORMAT, &IdentityRecord { node_id }),
    )
    .map_err(|error| open_error("write", dir, &path, error))?;
    Ok(Identity {
        node_id: NodeId(node_id),
    })
}

fn load<T: Decode<()>>(dir: &Path, name: &str, format: Format) -> Result<Option<T>, OpenError> {
    let path = dir.join(name);
    let bytes = match fs::read(&path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(source) => {
            return Err(OpenError::Io {
                action: "read",
                path,
                source,
            });
        }
    };
    match codec::decode(format, &bytes) {
        Ok(value) => Ok(Some(value)),
        Err(CodecError::Newer { found, known }) => Err(OpenError::Newer { path, found, known }),
        Err(error) => Err(OpenError::Corrupt {
            path,
            reason: error.to_string(),
        }),
    }
}

fn open_error(action: &'static str, dir: &Path, path: &Path, source: io::Error) -> OpenError {
    match source.kind() {
        io::ErrorKind::NotADirectory => OpenError::NotADirectory {
            path: dir.to_owned(),
        },
        io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem => {
            OpenError::NotWritable {
                path: dir.to_owned(),
                source,
            }
        }
        _ => OpenError::Io {
            action,
            path: path.to_owned(),
            source,
        },
    }
}

#[cfg(test)]
mod tests;
