//! The store's metrics. They have etcd's names where the meaning is the same, so that etcd's
//! dashboards and alerts keep working.
//!
//! Values are read at scrape time. A request pays only for a few relaxed counters.

mod calls;
mod peers;

use std::fmt;
use std::sync::Arc;

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use store_raft::{Role, Store, SyncTimes};

pub(crate) use self::calls::call_metrics;

use crate::limits::Limits;
use crate::request::require_leader::has_leader;
use crate::services::maintenance::API_VERSION;
use crate::watch::hub::WatchHub;

/// Collects the metrics of one store.
pub(crate) struct StoreCollector {
    pub(crate) store: Store,
    pub(crate) hub: Arc<WatchHub>,
    pub(crate) limits: Limits,
}

/// A metric's name, help and value.
type Sample = (&'static str, &'static str, u64);

impl fmt::Debug for StoreCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("StoreCollector")
    }
}

impl Collector for StoreCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let counters = self.store.counters();
        for (name, help, value) in self.server().into_iter().chain(self.image()) {
            let gauge = ConstGauge::new(i64::try_from(value).unwrap_or(i64::MAX));
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)?;
        }
        // The format adds `_total` to the name of a counter.
        let totals: [Sample; 2] = [
            (
                "etcd_server_leader_changes_seen",
                "Leader changes seen by this member",
                counters.leader_changes,
            ),
            (
                "etcd_server_proposals_failed",
                "Proposals that were rejected or have an unknown outcome",
                counters.failed,
            ),
        ];
        for (name, help, value) in totals {
            let counter = ConstCounter::new(value);
            counter.encode(encoder.encode_descriptor(
                name,
                help,
                None,
                counter.metric_type(),
            )?)?;
        }
        for (name, help, label, value) in self.info_metrics() {
            let gauge = encoder.encode_descriptor(name, help, None, MetricType::Gauge);
            gauge?
                .encode_family(&[(label, value)])?
                .encode_gauge(&1_i64)?;
        }
        peers::PeerMetrics::of(&self.store).encode_into(&mut encoder)?;
        let syncs = Syncs(self.store.sync_times());
        let name = "etcd_disk_wal_fsync_duration_seconds";
        let help = "Latency of WAL fsync calls";
        syncs.encode(encoder.encode_descriptor(name, help, None, syncs.metric_type())?)
    }
}

impl StoreCollector {
    /// The metrics whose information is in a label: name, help, label and label value.
    fn info_metrics(&self) -> [(&'static str, &'static str, &'static str, String); 3] {
        let minor = API_VERSION
            .rsplit_once('.')
            .map_or(API_VERSION, |(minor, _)| minor);
        [
            (
                "etcd_server_version",
                "The etcd API version that this member implements, in the 'server_version' \
                 label",
                "server_version",
                API_VERSION.to_owned(),
            ),
            (
                "etcd_cluster_version",
                "The etcd API version of the cluster, in the 'cluster_version' label",
                "cluster_version",
                minor.to_owned(),
            ),
            (
                "etcd_server_id",
                "This member's id in hexadecimal, in the 'server_id' label",
                "server_id",
                format!("{:x}", self.store.id().0),
            ),
        ]
    }

    fn server(&self) -> [Sample; 7] {
        let status = self.store.status();
        let has_leader = has_leader(&status);
        let is = |role| u64::from(status.role == role);
        [
            (
                "etcd_server_has_leader",
                "Whether this member knows a leader with quorum: 1 if it does, 0 if not",
                u64::from(has_leader),
            ),
            (
                "etcd_server_is_leader",
                "Whether this member is the leader: 1 if it is, 0 if not",
                u64::from(has_leader && status.role == Role::Leader),
            ),
            (
                "etcd_server_is_learner",
                "Whether this member is a learner: 1 if it is, 0 if not",
                is(Role::Learner),
            ),
            (
                "etcd_server_proposals_committed_total",
                "Index of the last committed log entry",
                status.committed,
            ),
            (
                "etcd_server_proposals_applied_total",
                "Index of the last applied log entry",
                status.applied,
            ),
            (
                "etcd_server_proposals_pending",
                "Proposals that are queued or in flight on this member",
                self.store.pending_proposals() as u64,
            ),
            (
                "etcd_server_quota_backend_bytes",
                "Storage quota in bytes",
                self.limits.quota_bytes,
            ),
        ]
    }

    fn image(&self) -> [Sample; 6] {
        let image = self.store.image();
        let revision = |revision: i64| u64::try_from(revision).unwrap_or(0);
        [
            (
                "etcd_mvcc_db_total_size_in_bytes",
                "Bytes of live key-values and history in memory",
                image.resident_bytes(),
            ),
            (
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Bytes of live key-values in memory",
                image.live_bytes(),
            ),
            (
                "etcd_debugging_mvcc_keys_total",
                "Total number of keys",
                image.len() as u64,
            ),
            (
                "etcd_debugging_mvcc_current_revision",
                "The current revision",
                revision(image.revision()),
            ),
            (
                "etcd_debugging_mvcc_compact_revision",
                "The oldest readable revision; 0 if nothing was compacted",
                revision(image.compact_revision()),
            ),
            (
                "etcd_debugging_mvcc_watcher_total",
                "Total number of watchers",
                self.hub.open_watchers() as u64,
            ),
        ]
    }
}

struct Syncs(SyncTimes);

impl EncodeMetric for Syncs {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        let times = &self.0;
        let buckets = times.buckets();
        encoder.encode_histogram::<NoLabelSet>(times.seconds(), times.count(), &buckets, None)
    }

    fn metric_type(&self) -> MetricType {
        MetricType::Histogram
    }
}
