//! What one node keeps on its disk: identity, write-ahead log, snapshot files, applied rows.
//!
//! Owns the data directory, every byte in it and the promise that what is reported as durable
//! survives a crash. Payloads are opaque: this crate never knows Raft's types, protobuf or MVCC.
//!
//! ```text
//! <data-dir>/LOCK            one process at a time
//! <data-dir>/UNFINISHED      it is being made from a snapshot, or never was finished
//! <data-dir>/REPLACING       its content is being exchanged, or never was to the end
//! <data-dir>/recovered/      the content that is to come
//! <data-dir>/identity        the node id, minted with the directory
//! <data-dir>/mesh            the mesh this node belongs to
//! <data-dir>/promise         the set of founding members this node is promised to
//! <data-dir>/log-begun       there has been a log: an absent one is a loss, not a beginning
//! <data-dir>/wal/            the log: segments, written only by its writer thread
//! <data-dir>/snapshots/      the newest two snapshots
//! <data-dir>/rows/           the applied rows in sled, for quick restarts; never the only copy
//! <data-dir>/doubt           the applied state was found to be wrong
//! <data-dir>/rows.opening    an opening of the rows is under way, or never finished
//! <data-dir>/rows.written    there have been rows: none are a loss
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

pub use backend::{
    BACKEND_PENDING_BYTES_MAX, Backend, BackendBatch, BackendContents, BackendError,
};
pub use data_dir::corruption_marker::CorruptionMarker;
pub use data_dir::{
    BootstrapCommitment, DataDir, Identity, OpenError, SaveError, StagedDataDir, StagingError,
};
pub use file::durable::replace_file;
pub use file::partial::PartialFile;
pub use file::space::is_disk_full;
pub use histogram::{Histogram, SharedHistogram};
pub use snapshot::{
    Archive, ArchiveError, ArchiveWriter, CorruptSnapshot, SealedSnapshot, Snapshot,
    SnapshotBlocks, SnapshotStore, SnapshotWriter, archive_bytes,
};
pub use wal::{
    Disk, Done, ENTRY_BYTES_MAX, Purged, QUEUE_BYTES_MAX, QUEUE_JOBS_MAX, RealDisk, Recovered,
    SYNC_TIMES, TornTail, Wal, WalCounters, WalError, WalOptions, WalState,
};
