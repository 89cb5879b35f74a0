//! The store's settings, and the openraft configuration derived from them.

pub(crate) mod timings;

use std::time::Duration;

use model::Version;
use openraft::{Config, SnapshotPolicy};
use store_disk::{DataDir, WalOptions};
use tls::Dialer;

use crate::config::timings::Timings;

/// The timeout for sending and installing a snapshot. A stalled transfer is detected much sooner.
const INSTALL_SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// A large state is snapshotted after at most this multiple of the usual number of entries, because
/// startup has to replay them all.
const ENTRIES_FACTOR: u64 = 50;

/// The maximum number of entries in one append request. The byte limit is usually reached first.
const MESSAGE_ENTRIES: u64 = 256;

/// When a member takes a snapshot, and how much of the log it keeps afterwards.
///
/// A large state is snapshotted less often, once the log has grown enough to justify rewriting it.
/// When there are two snapshots, the log after the older one is always kept, whatever its size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SnapshotLimits {
    /// Take a snapshot after this many entries.
    pub every_entries: u64,
    /// Take a snapshot after this many bytes of proposals.
    pub every_bytes: u64,
    /// How many entries to keep, so that slightly lagging followers do not need a snapshot.
    pub keep_entries: u64,
    /// The size limit of those entries, in bytes.
    pub keep_bytes: u64,
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        Self {
            every_entries: 10_000,
            every_bytes: 256 * 1024 * 1024,
            keep_entries: 5_000,
            keep_bytes: 64 * 1024 * 1024,
        }
    }
}

/// The default interval of the corruption check: short enough to find corruption long before it is
/// in every backup, and long enough to cost almost nothing.
pub const CORRUPTION_CHECK_INTERVAL: Duration = Duration::from_secs(600);

/// The settings for starting a store.
#[derive(Debug, Clone)]
pub struct StoreConfig {
    /// The node's data directory, locked.
    pub data: DataDir,
    /// Heartbeat, election and request timeouts.
    pub timings: Timings,
    /// When snapshots are taken.
    pub snapshots: SnapshotLimits,
    /// The options of the write-ahead log.
    pub wal: WalOptions,
    /// Whether the applied state is also kept in the backend, for fast restarts. sled has its own
    /// threads and clocks, so a simulation that must repeat itself runs without it.
    pub has_backend: bool,
    /// The version that this node reports to other members.
    pub version: Version,
    /// TLS for connections to other members, or `None` for plaintext.
    pub peer_tls: Option<Dialer>,
    /// How often this member starts a corruption check while it is the leader, or `None` to disable
    /// it.
    pub corruption_check_interval: Option<Duration>,
}

impl StoreConfig {
    /// The default settings for a data directory.
    pub fn new(data: DataDir) -> Self {
        Self {
            data,
            timings: Timings::default(),
            snapshots: SnapshotLimits::default(),
            wal: WalOptions::default(),
            has_backend: true,
            version: Version::CURRENT,
            peer_tls: None,
            corruption_check_interval: Some(CORRUPTION_CHECK_INTERVAL),
        }
    }

    /// Sets the log's segment size. As with the defaults, one segment's worth of log is kept, and a
    /// snapshot is taken after four, or later if the state is large.
    #[must_use]
    pub fn with_segment_bytes(mut self, bytes: u64) -> Self {
        self.wal.segment_bytes = bytes;
        self.snapshots.every_bytes = 4 * bytes;
        self.snapshots.keep_bytes = bytes;
        self
    }

    /// The settings for openraft.
    pub(crate) fn raft(&self) -> Config {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let lease = millis(self.timings.election_max);
        Config {
            cluster_name: "skein".to_owned(),
            heartbeat_interval: millis(self.timings.heartbeat),
            election_timeout_min: millis(self.timings.election_min),
            election_timeout_max: lease,
            install_snapshot_timeout: millis(INSTALL_SNAPSHOT_TIMEOUT),
            max_payload_entries: MESSAGE_ENTRIES,
            // A backstop: `retention` triggers snapshots much earlier, unless the state is large.
            snapshot_policy: SnapshotPolicy::LogsSinceLast(
                self.snapshots.every_entries.saturating_mul(ENTRIES_FACTOR),
            ),
            max_in_snapshot_log_to_keep: self.snapshots.keep_entries,
            // A returning member must not raise the term of a healthy cluster.
            enable_pre_vote: Some(true),
            // A restarted leader must win an election like any other member.
            enable_leader_restore: Some(false),
            // A disk can lose writes that it reported as synced. That counts as a member failure,
            // but the leader resends the lost entries.
            allow_log_reversion: Some(true),
            // A leader that lost its quorum pauses its heartbeats periodically, so that the members
            // that can still reach each other elect another. This is openraft's minimum.
            quorum_loss_probe_interval: Some(2 * lease),
            ..Config::default()
        }
    }
}
