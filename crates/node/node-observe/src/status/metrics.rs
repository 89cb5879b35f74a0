//! The node-level metrics: config, discovery, store and Raft. All are read at scrape time.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use node_config::staging::record;
use node_mesh::backup::BackupStats;
use node_proxy::discovery::dns;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rollout::State;
use store_raft::{Role, Store};
use telemetry::Registry;

use crate::status::handle::StatusHandle;
use crate::status::process::ProcessCollector;

/// Registers the node's metrics and the process metrics.
pub fn register(registry: &mut Registry, status: StatusHandle, backups: Arc<BackupStats>) {
    let started = status.sources.info.started;
    registry.register_collector(Box::new(NodeCollector { status, backups }));
    registry.register_collector(Box::new(ProcessCollector { started }));
}

struct NodeCollector {
    status: StatusHandle,
    backups: Arc<BackupStats>,
}

impl fmt::Debug for NodeCollector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NodeCollector")
    }
}

impl Collector for NodeCollector {
    fn encode(&self, encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut out = Gauges(encoder);
        self.encode_node(&mut out)?;
        self.encode_discovery(&mut out)?;
        if self.status.sources.info.options.snapshots.is_some() {
            encode_backups(&mut out, &self.backups)?;
        }
        if let Some(store) = self.status.sources.store.get() {
            encode_store(&mut out, &store)?;
            encode_rollouts(&mut out, &store)?;
            encode_integrity(&mut out, &store)?;
            self.encode_raft(&mut out, &store)?;
        }
        self.encode_tolerance(&mut out)?;
        let dropped = ConstCounter::new(telemetry::dropped_log_lines());
        let help = "Log lines dropped because stderr was blocked or failed";
        let (name, kind) = ("skein_log_lines_dropped", dropped.metric_type());
        dropped.encode(out.0.encode_descriptor(name, help, None, kind)?)
    }
}

impl NodeCollector {
    fn encode_node(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let sources = &self.status.sources;
        let active = sources.active.borrow().clone();
        let help = "1, with the name of this node";
        let mut name =
            (out.0).encode_descriptor("skein_node_name", help, None, MetricType::Gauge)?;
        let labels = [("node", sources.info.options.name.as_str())];
        name.encode_family(&labels)?.encode_gauge(&1_i64)?;
        let help = "The config version that is active on this node";
        out.put("skein_config_revision", help, active.revision().0)?;
        let help =
            "1 while this node runs the previous config because a roll-out has not reached it";
        let is_waiting = self.status.is_waiting(active.revision());
        out.put("skein_rollout_waiting", help, is_waiting)?;
        let help = "Errors in resources that this node could not apply, including clusters with \
                    unusable TLS files";
        let refused = self.status.refused(&active).len();
        out.put("skein_config_refused", help, refused)?;
        let help = "Internal tasks that exited unexpectedly. Restart the node if it is not 0";
        let failures = sources.task_failures.borrow().len();
        out.put("skein_task_failures", help, failures)?;
        let help = "1 if this node's store has stopped or failed to open";
        let has_stopped = sources.store.state().stop_reason().is_some();
        out.put("skein_store_error", help, has_stopped)?;
        let help = "Utilization of the proxy workers in the last second";
        let percent = sources.load.borrow().percent;
        out.put("skein_load_percent", help, percent)
    }

    fn encode_discovery(&self, out: &mut Gauges<'_>) -> fmt::Result {
        let (valid, invalid) = self.status.sources.registrations.count();
        let help = "Valid endpoint registrations";
        out.put("skein_endpoints_registered", help, valid)?;
        let help = "Invalid endpoint registrations, which are ignored";
        out.put("skein_endpoints_refused", help, invalid)?;
        let stats = dns::stats(&self.status.sources.dns);
        let help = "DNS names that this node resolves for its clusters";
        out.put("skein_dns_names", help, stats.names)?;
        let help = "Names that fail to resolve; their last known endpoints stay in use";
        out.put("skein_dns_names_failing", help, stats.failing)?;
        let help = "Duration of the longest current DNS failure; 0 if there is none";
        let seconds = stats.longest_failure.as_secs();
        out.put("skein_dns_names_failing_seconds", help, seconds)
    }

    fn encode_raft(&self, out: &mut Gauges<'_>, store: &Store) -> fmt::Result {
        let raft = store.status();
        let is_leader = raft.role == Role::Leader;
        out.put("skein_raft_is_leader", "1 on the leader", is_leader)?;
        let help = "1 while this node can reach a leader that has a quorum";
        out.put("skein_raft_has_quorum", help, raft.quorum)?;
        out.put("skein_raft_term", "The current term", raft.term)?;
        let help = "Index of the last log entry";
        out.put("skein_raft_last_log_index", help, raft.last_log)?;
        let help = "Index of the last applied entry";
        out.put("skein_raft_applied_index", help, raft.applied)?;
        let members = raft.voters.len() + raft.learners.len();
        out.put("skein_raft_members", "Voters and learners", members)
    }

    fn encode_tolerance(&self, out: &mut Gauges<'_>) -> fmt::Result {
        if let Some(tolerance) = self.status.mesh_health().failure_tolerance {
            let help = "How many more voters may fail before the store loses its quorum";
            out.put("skein_raft_failure_tolerance", help, tolerance)?;
        }
        Ok(())
    }
}

fn encode_backups(out: &mut Gauges<'_>, stats: &BackupStats) -> fmt::Result {
    let help = "When the last scheduled snapshot was saved; 0 if none since the start";
    let saved = stats.saved_unix.load(Ordering::Relaxed);
    out.put("skein_snapshot_saved_unix_seconds", help, saved)?;
    let help = "Scheduled snapshots that failed since the start";
    let failures = stats.failures.load(Ordering::Relaxed);
    out.put("skein_snapshot_failures", help, failures)
}

fn encode_store(out: &mut Gauges<'_>, store: &Store) -> fmt::Result {
    let image = store.image();
    let help = "The newest config version in this node's store";
    let committed = image.config_revision().0;
    out.put("skein_config_revision_committed", help, committed)?;
    let help = "The store revision on this node";
    out.put("skein_store_revision", help, image.revision())?;
    out.put("skein_store_keys", "Keys in the store", image.len())?;
    let help = "Memory used by keys, values and history";
    out.put("skein_store_resident_bytes", help, image.resident_bytes())
}

fn encode_rollouts(out: &mut Gauges<'_>, store: &Store) -> fmt::Result {
    let image = store.image();
    let active = record::current(&image).map(|it| it.rollout);
    let help = "The version that is being rolled out or awaits confirmation; 0 if there is none";
    let version = active.as_ref().map_or(0, |it| it.change.version);
    out.put("skein_rollout_version", help, version)?;
    let is_paused = active.is_some_and(|it| it.state == State::Paused || it.revert_error.is_some());
    out.put(
        "skein_rollout_paused",
        "1 while a roll-out is paused",
        is_paused,
    )?;
    let help = "When a version was last reverted automatically; 0 if no kept roll-out was";
    let reverted = record::all(&image).find(|it| it.state == State::Reverted);
    let seconds = reverted.map_or(0, |it| it.updated_at_ms / 1000);
    out.put("skein_rollout_reverted_unix_seconds", help, seconds)
}

fn encode_integrity(out: &mut Gauges<'_>, store: &Store) -> fmt::Result {
    let state = store.integrity().borrow().clone();
    let help = "1 while this member's state differs from the majority's, and it serves no requests";
    out.put("skein_store_corrupt", help, state.corruption.is_some())?;
    let help = "1 while the members' states differ and no majority agrees";
    let no_majority = state.no_majority.is_some();
    out.put("skein_store_corruption_no_majority", help, no_majority)?;
    let help = "Times this member's state was replaced with the leader's since the store opened";
    out.put("skein_store_repairs", help, state.repairs)?;
    let help = "When the corruption check last confirmed this member's state; 0 if it never has";
    let verified = state.verified_unix;
    out.put("skein_store_verified_unix_seconds", help, verified)
}

/// Encodes gauges without labels.
struct Gauges<'a>(DescriptorEncoder<'a>);

impl Gauges<'_> {
    fn put(&mut self, name: &str, help: &str, value: impl TryInto<i64>) -> fmt::Result {
        let gauge = ConstGauge::new(value.try_into().unwrap_or(i64::MAX));
        let kind = gauge.metric_type();
        gauge.encode(self.0.encode_descriptor(name, help, None, kind)?)
    }
}
