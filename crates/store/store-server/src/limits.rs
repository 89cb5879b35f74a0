//! The size and time limits of the client port and the peer port.

use std::ops::RangeInclusive;
use std::time::Duration;

use store_mvcc::TXN_OPS_MAX;

/// The valid range of [`Limits::request_bytes`].
pub const REQUEST_BYTES: RangeInclusive<usize> = 1024..=8 << 20;
/// The valid range of [`Limits::txn_ops`].
pub const TXN_OPS: RangeInclusive<usize> = 1..=100_000;
/// The valid range of [`Limits::lease_ttl_min`]. A higher minimum would detect dead clients too
/// late.
pub const LEASE_TTL_MIN: RangeInclusive<i64> = 1..=3_600;
/// The valid range of [`Limits::quota_bytes`]. Nothing useful fits into less.
pub const QUOTA_BYTES: RangeInclusive<u64> = 1 << 20..=u64::MAX;

/// Bytes that the transport accepts beyond the request limit, so that a slightly oversized request
/// gets etcd's error. A larger one gets the transport's error.
pub(crate) const REQUEST_SLACK: usize = 5 << 19;
/// The largest JSON request in bytes, regardless of [`Limits::request_bytes`]: 4 MiB of keys and
/// values in base64. A larger one gets etcd's "request is too large", even if gRPC would accept it.
pub const JSON_BYTES_MAX: usize = 6 << 20;
/// The time for a JSON request body to arrive, after which it gets "deadline exceeded". Does not
/// apply to request streams.
pub(crate) const JSON_BODY_TIMEOUT: Duration = Duration::from_secs(30);
/// JSON of at least this size is transcoded off the runtime thread.
pub(crate) const JSON_OFFLOAD_BYTES: usize = 128 << 10;
/// The longest wait of a GET for keys. A request for more gets its 304 after this time.
pub(crate) const KEY_WAIT_MAX: Duration = Duration::from_secs(600);
/// What an open GET for keys counts towards the memory that the port holds for its clients.
pub(crate) const KEY_WAITER_BYTES: usize = 16 << 10;
/// The most bytes of keys and values in a prefix that a GET renders. More get a 422.
pub(crate) const KEY_DOCUMENT_BYTES_MAX: usize = 16 << 20;
/// The rendered prefixes that a server keeps between requests. The least recently read are dropped.
pub(crate) const KEPT_DOCUMENTS_BYTES_MAX: usize = 16 << 20;
/// Concurrent snapshot downloads per node. Each keeps an old image in memory and a thread busy.
/// Further requests get "too many requests".
pub(crate) const SNAPSHOTS_MAX: usize = 4;

/// The number of reads that `keyspb.Keys` runs at once. Others wait.
pub(crate) const KEY_SCANS_MAX: usize = 4;
/// The number of checks that `keyspb.Previews` runs at once. Others wait, but no write does.
pub(crate) const KEY_PREVIEWS_MAX: usize = 2;
/// A snapshot download is aborted when its client reads nothing for this long.
pub(crate) const SNAPSHOT_IDLE_TIMEOUT: Duration = Duration::from_secs(30);
/// Metrics pages that are rendered concurrently. Further requests wait.
pub(crate) const CONCURRENT_SCRAPES_MAX: usize = 2;
/// The largest request of the `Forward` service, in bytes. It exceeds the largest proposal that
/// Raft accepts. The transport rejects larger ones.
pub(crate) const FORWARD_BYTES_MAX: usize = 16 << 20;
/// The largest response accepted from the leader, in bytes. A transaction may read a lot.
pub(crate) const FORWARD_RESPONSE_BYTES_MAX: usize = 512 << 20;
/// The largest reply to one forwarded proposal, in bytes. It leaves space for the rest of its
/// batch.
pub(crate) const REPLY_BYTES_MAX: usize = FORWARD_RESPONSE_BYTES_MAX - 2 * FORWARD_BATCH_BYTES;
/// A batch of forwarded proposals, or of their replies, is closed once it reaches this size.
pub(crate) const FORWARD_BATCH_BYTES: usize = 1 << 20;
/// The most proposals in one batch. The rest go into the next.
pub(crate) const FORWARD_BATCH_PROPOSALS: usize = 1_024;
/// Config changes that can wait for admission. Further ones get "too many requests".
pub(crate) const ADMISSION_QUEUE_MAX: usize = 256;
/// The same for endpoint registrations.
pub(crate) const REGISTRATION_QUEUE_MAX: usize = 8_192;

/// How often a config change is admitted while the config keeps changing concurrently. After that
/// it gets "too many requests".
pub(crate) const ADMISSION_ATTEMPTS_MAX: usize = 8;
/// The longest admission error, in bytes; the rest is truncated. The message travels in an HTTP/2
/// header, which peers limit to 16 KiB.
pub(crate) const REJECTION_TEXT_MAX: usize = 4096;

/// The most leases in one keep-alive proposal, which then has 1 MiB. The rest wait for the next.
pub(crate) const KEEP_ALIVES_MAX: usize = 128 * 1024;

/// The longest interval between a node's keep-alive proposals. A proposal costs the members about
/// the same for one lease as for a thousand. Far below the shortest TTL.
pub(crate) const KEEP_ALIVE_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// The interval is at most the shortest TTL of the last round divided by this.
pub(crate) const KEEP_ALIVE_TTL_DIVISOR: u32 = 20;

/// The shortest interval, used when a lease is about to expire. It is that of a one-second lease.
pub(crate) const KEEP_ALIVE_INTERVAL_MIN: Duration = Duration::from_millis(50);

/// The configurable limits of the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Limits {
    /// The largest client request, in bytes. A larger one gets etcd's "request is too large".
    pub request_bytes: usize,
    /// The most operations in one list of a client's transaction. More get etcd's "too many
    /// operations".
    pub txn_ops: usize,
    /// The limit for live key-values and history together, in bytes. At the limit, only writes that
    /// do not grow the store are accepted; others get etcd's "database space exceeded".
    pub quota_bytes: u64,
    /// How much history is kept.
    pub history: HistoryLimits,
    /// The timeout of a write or linearizable read on this node, including the wait for a leader.
    /// As in etcd: 5 s plus two election timeouts.
    pub request_deadline: Duration,
    /// How long a write or linearizable read waits for a leader, unless the client's timeout is
    /// shorter. It is longer than an election and shorter than most client timeouts. The request
    /// then fails without having been proposed, and can be retried on another node.
    pub leader_wait: Duration,
    /// The interval of progress notifications for idle watchers that requested them.
    pub watch_progress_interval: Duration,
    /// The minimum lease TTL in seconds; shorter TTLs are raised to it. As in etcd, it is longer
    /// than an election, which leaves time for a keep-alive.
    pub lease_ttl_min: i64,
    /// How long an unused auth token stays valid.
    pub auth_token_ttl: Duration,
    /// How long the leader must have seen a member dead before it removes the member. `None`
    /// disables automatic removal.
    pub remove_dead_after: Option<Duration>,
}

/// The default lifetime of an auth token after its last use, as in etcd.
pub const AUTH_TOKEN_TTL: Duration = Duration::from_secs(300);

/// The default time after which a dead member is removed. A machine that is repaired after a
/// weekend is still a member, and a replacement with the same name does not have to wait for this.
pub const REMOVE_DEAD_AFTER: Duration = Duration::from_secs(72 * 3600);

/// How much history is kept for reads and watches at past revisions. The rest is compacted. If the
/// limits conflict, `max_bytes` wins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HistoryLimits {
    /// Keep revisions for this long.
    pub retention: Duration,
    /// Keep at least this many revisions, regardless of age.
    pub min_revisions: u64,
    /// Keep at most this many bytes, regardless of age; less if the live key-values leave less of
    /// the quota.
    pub max_bytes: u64,
}

impl Default for HistoryLimits {
    fn default() -> Self {
        Self {
            retention: Duration::from_secs(3_600),
            min_revisions: 10_000,
            max_bytes: 256 << 20,
        }
    }
}

impl Default for Limits {
    /// etcd's defaults, except for the history, which etcd keeps indefinitely.
    fn default() -> Self {
        Self {
            request_bytes: 1536 * 1024,
            txn_ops: TXN_OPS_MAX,
            quota_bytes: 2 << 30,
            history: HistoryLimits::default(),
            request_deadline: Duration::from_secs(7),
            leader_wait: Duration::from_secs(4),
            watch_progress_interval: Duration::from_secs(600),
            lease_ttl_min: 2,
            auth_token_ttl: AUTH_TOKEN_TTL,
            remove_dead_after: Some(REMOVE_DEAD_AFTER),
        }
    }
}
