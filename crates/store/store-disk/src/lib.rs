//! A node's on-disk storage: identity, write-ahead log, snapshot files and backend.
//!
//! Whatever this crate reports as durable survives a crash. Payloads are opaque: it knows nothing
//! of Raft's types, protobuf or MVCC. See `docs/internals/storage.md`.
//!
//! ```text
//! LOCK            held by the process that uses the directory
//! UNFINISHED      the directory is being created from a snapshot
//! REPLACING       the directory's contents are being replaced
//! recovered/      the staged replacement
//! identity        the node id, generated with the directory
//! mesh            the id of the node's mesh
//! promise         the bootstrap commitment: the initial members
//! log-begun       the log's newest segment, so that a missing log or segment is detected
//! wal/            the log's segments
//! snapshots/      the newest two snapshots
//! rows/           the backend (sled), for fast restarts; never the only copy
//! rows.opening    the backend is being opened
//! rows.written    the backend was written, so an empty backend means data loss
//! sightings       the latest starts and log positions of the members
//! doubt           the corruption marker
//! ```

mod backend;
mod codec;
mod data_dir;
mod file;
#[cfg(any(test, fuzzing))]
pub mod fuzz;
mod histogram;
mod panics;
mod snapshot;
mod wal;

pub use backend::{Backend, BackendBatch, BackendContents, BackendError};
pub use data_dir::corruption_marker::CorruptionMarker;
pub use data_dir::sightings::{Sighting, Sightings};
pub use data_dir::{
    BootstrapCommitment, DataDir, Identity, OpenError, SaveError, StagedDataDir, StagingError,
};
pub use file::partial::{ClosedFile, PartialFile};
pub use file::space::is_disk_full;
pub use histogram::{Histogram, SharedHistogram};
pub use snapshot::{
    Archive, ArchiveError, ArchiveWriter, CorruptSnapshot, SealedSnapshot, Snapshot,
    SnapshotBlocks, SnapshotStore, SnapshotWriter, archive_bytes,
};
pub use wal::{
    Disk, Done, ENTRY_BYTES_MAX, Purged, QUEUE_BYTES_MAX, QUEUE_JOBS_MAX, RealDisk, Recovered,
    SYNC_TIMES, Salvage, SalvagedEntry, TornTail, Wal, WalCounters, WalError, WalOptions, WalState,
    WalWriter,
};
