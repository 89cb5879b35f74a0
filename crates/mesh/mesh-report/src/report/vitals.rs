//! The state of a node's process, workers and disk.

use std::time::Duration;

use model::ConfigRevision;
use serde::{Deserialize, Serialize};

/// For how long a restart without a clean stop counts.
pub const CRASH_WINDOW: Duration = Duration::from_secs(15 * 60);

/// The signs of a node's own health.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Vitals {
    /// Whether the previous process shut down cleanly, or there was none.
    pub is_clean_start: bool,
    /// `None` without a recent crash. 0.5 does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub crashes: Option<Crashes>,
    /// Whether this server has seen three voters since it last saw one. 0.5 does not report it.
    pub had_three_voters: bool,
    /// The workers that have crashed, or made no progress for three seconds.
    pub stalled_workers: usize,
    /// The panics on worker threads since the process started.
    pub worker_panics: u64,
    /// The version that the node is pinned to.
    pub pinned: Option<ConfigRevision>,
    /// The version that the node does not run because it failed with it.
    pub quarantined: Option<ConfigRevision>,
    /// `None` on an agent, and while the store is not open.
    pub store: Option<StoreVitals>,
    /// Set while its store is open, but has stopped or has not caught up with a leader since the
    /// process started. 0.5 does not report it.
    pub is_out_of_raft: bool,
    /// Whether it leads a quorum, or follows a leader that does. 0.5 does not report it.
    pub has_quorum: bool,
}

/// A node's recent restarts without a clean stop, and its memory, which is their usual cause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Crashes {
    /// Their number within [`CRASH_WINDOW`].
    pub count: usize,
    /// The longest time between two of the latest five.
    pub interval_secs: u64,
    /// How long the current process has run.
    pub uptime_secs: u64,
    /// The memory that the current process uses.
    pub resident_bytes: Option<u64>,
    /// The lowest of its machine's memory, its cgroup's limit and its own.
    pub memory_bytes: Option<u64>,
}

/// The timing of a store member.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct StoreVitals {
    /// Its election timeout.
    pub election_timeout_ms: u64,
    /// The number of recent syncs of the write-ahead log.
    pub fsyncs: u64,
    /// The upper bound of the histogram bucket that holds their 99th percentile.
    pub fsync_p99_ms: u64,
}
