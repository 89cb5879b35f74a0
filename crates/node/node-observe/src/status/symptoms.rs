//! The part of this node's symptoms that is about its process and its store.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use mesh_report::report::{
    ErrorKind, GreedyClient, Report, ReportRequest, SharedResource, StoreSymptoms,
    UnreadableDocument,
};
use node_mesh::reports::ReportPart;
use parking_lot::Mutex;
use proxy_server::ProxyMetrics;
use rpc::CallMetrics;
use rpc::greedy::{self, Resource};
use store_raft::Store;
use store_server::{FailedReads, KeyOwners, UnreadablePrefix};

use crate::status::handle::StatusHandle;
use crate::status::problems::OpenProblems;
use crate::status::process;

/// The totals are kept at this interval, for [`HOUR`].
const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
/// For how long calls that began without a quorum may still fail after its return.
const QUORUM_GRACE: Duration = Duration::from_secs(5);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

/// Adds to the symptoms that the proxy has reported.
pub struct SymptomsPart {
    status: StatusHandle,
    proxy: ProxyMetrics,
    problems: OpenProblems,
    /// Set once the store's server runs.
    pub(crate) calls: Mutex<Option<CallMetrics>>,
    pub(crate) key_owners: Mutex<Option<Arc<KeyOwners>>>,
    pub(crate) failed_reads: Mutex<FailedReads>,
    /// The number of failed calls at the end of the latest loss of the quorum; the maximum during one.
    explained_failures: AtomicU64,
    /// Oldest first.
    samples: Mutex<VecDeque<(Instant, Totals)>>,
}

/// Counters since the start.
#[derive(Clone, Copy, Default)]
struct Totals {
    /// The mean of the workers.
    busy_ms: u64,
    lost_log_lines: u64,
    lost_spans: u64,
    leader_changes: u64,
    repairs: u64,
    calls: u64,
    failed_calls: u64,
}

impl ReportPart for SymptomsPart {
    fn fill(&self, _: &ReportRequest, report: &mut Report) {
        let Some(symptoms) = &mut report.symptoms else {
            return;
        };
        let (sources, now) = (&*self.status.sources, Instant::now());
        let store = sources.store.get();
        if let Some(store) = &store {
            let reads = self.failed_reads.lock().clone();
            let unreadable = reads.unreadable(&store.image()).into_iter();
            symptoms.unreadable_documents = unreadable
                .map(|UnreadablePrefix { prefix, error }| UnreadableDocument {
                    prefix,
                    error: error.to_string(),
                    error_parts: Some(error),
                })
                .collect();
        }
        let totals = self.totals(store.as_ref());
        let samples = self.sample(now, totals);
        let increase = |window: Duration, counter: fn(&Totals) -> u64| {
            let start = samples
                .iter()
                .rfind(|it| now.saturating_duration_since(it.0) >= window);
            let start = start.or_else(|| samples.front()).map_or(totals, |it| it.1);
            counter(&totals).saturating_sub(counter(&start))
        };
        let busy_window = 5 * MINUTE;
        symptoms.busy_percent =
            (increase(busy_window, |it| it.busy_ms) / (busy_window.as_secs() * 10)).min(100);
        symptoms.lost_log_lines = increase(MINUTE, |it| it.lost_log_lines);
        symptoms.lost_spans = increase(MINUTE, |it| it.lost_spans);
        symptoms.descriptors_percent = process::descriptors_percent().unwrap_or(0);
        symptoms.greedy_clients = greedy::recent().into_iter().map(greedy_client).collect();
        (symptoms.greedy_clients).extend(store.iter().flat_map(|it| self.fillers(it)));
        symptoms.error_kind = self.error_kind(store.as_ref());
        let filters = sources.filter_errors.borrow().clone();
        symptoms.failed_filters = filters.iter().map(|it| it.resource.to_string()).collect();
        symptoms.store = store.map(|store| {
            let (options, verified) = (
                &sources.info.options,
                store.integrity().borrow().verified_unix,
            );
            let interval = options.corruption_check_interval.filter(|_| verified > 0);
            let age_secs = (report.time_ms / 1000).saturating_sub(verified);
            let explained = self.explained_failures.load(Ordering::Relaxed);
            let unexplained = totals.failed_calls.saturating_sub(explained);
            StoreSymptoms {
                quota_bytes: options.limits.quota_bytes,
                memory_bytes: process::memory_limit(),
                leader_changes: increase(15 * MINUTE, |it| it.leader_changes),
                repairs: increase(HOUR, |it| it.repairs),
                missed_checks: interval.map_or(0, |it| age_secs / it.max(MINUTE).as_secs()),
                calls: increase(MINUTE, |it| it.calls),
                failed_calls: increase(MINUTE, |it| it.failed_calls).min(unexplained),
            }
        });
        if symptoms.store.is_some() {
            let began = self.problems.began().into_iter();
            symptoms.problem_ages = began
                .map(|(key, ms)| (key, report.time_ms.saturating_sub(ms)))
                .collect();
        }
    }
}

fn greedy_client(client: greedy::GreedyClient) -> GreedyClient {
    GreedyClient {
        resource: match client.resource {
            Resource::Connections => SharedResource::Connections,
            Resource::Memory => SharedResource::Memory,
            Resource::Logins => SharedResource::Logins,
            Resource::Quota => SharedResource::Quota,
        },
        user: client.user,
        addresses: client.addresses,
        refusals: client.refusals,
        stored_bytes: 0,
    }
}

impl SymptomsPart {
    pub fn new(status: StatusHandle, proxy: ProxyMetrics, problems: OpenProblems) -> Self {
        Self {
            status,
            proxy,
            problems,
            calls: Mutex::default(),
            failed_reads: Mutex::default(),
            key_owners: Mutex::default(),
            explained_failures: AtomicU64::new(0),
            samples: Mutex::default(),
        }
    }

    /// Keeps the calls that fail for lack of a quorum from becoming a problem of their own, which
    /// would outlast its cause. Returns when the store closes.
    pub(crate) async fn follow_quorum(&self) {
        let mut raft = self.status.sources.store.opened().await.status_watch();
        while raft.wait_for(|it| !it.quorum).await.is_ok() {
            self.explained_failures.store(u64::MAX, Ordering::Relaxed);
            if raft.wait_for(|it| it.quorum).await.is_err() {
                return;
            }
            tokio::time::sleep(QUORUM_GRACE).await;
            let failed = self.totals(None).failed_calls;
            self.explained_failures.store(failed, Ordering::Relaxed);
        }
    }

    /// The clients with the most data, once the store is half full.
    fn fillers(&self, store: &Store) -> Vec<GreedyClient> {
        let image = store.images().borrow().clone();
        let is_large =
            image.resident_bytes() >= self.status.sources.info.options.limits.quota_bytes / 2;
        let owners = self.key_owners.lock().clone().filter(|_| is_large);
        let largest = owners.into_iter().flat_map(|it| it.largest(&image));
        let clients = largest.map(|owner| GreedyClient {
            resource: SharedResource::Quota,
            user: owner.user,
            addresses: Vec::from_iter(owner.addresses),
            refusals: 0,
            stored_bytes: owner.bytes,
        });
        clients.collect()
    }

    fn totals(&self, store: Option<&Store>) -> Totals {
        let busy = Vec::from_iter(self.proxy.busy_time().map(|it| it.as_millis() as u64));
        let calls = self.calls.lock().as_ref().map(CallMetrics::unary_totals);
        let (calls, failed_calls) = calls.unwrap_or_default();
        Totals {
            busy_ms: busy.iter().sum::<u64>() / busy.len().max(1) as u64,
            lost_log_lines: self.proxy.lost_log_lines() + telemetry::dropped_log_lines(),
            lost_spans: self.proxy.lost_spans(),
            // The first leader that a node sees does not count as a change.
            leader_changes: store.map_or(0, |it| it.counters().leader_changes.saturating_sub(1)),
            repairs: store.map_or(0, |it| it.integrity().borrow().repairs),
            calls,
            failed_calls,
        }
    }

    /// Keeps `totals` if a sample is due, and returns the samples.
    fn sample(
        &self,
        now: Instant,
        totals: Totals,
    ) -> parking_lot::MutexGuard<'_, VecDeque<(Instant, Totals)>> {
        let mut samples = self.samples.lock();
        let age = |it: &(Instant, Totals)| now.saturating_duration_since(it.0);
        if samples.back().is_none_or(|it| age(it) >= SAMPLE_INTERVAL) {
            samples.push_back((now, totals));
        }
        while samples.get(1).is_some_and(|it| age(it) >= HOUR) {
            samples.pop_front();
        }
        samples
    }

    /// The source of [`StatusHandle::store_error`].
    fn error_kind(&self, store: Option<&Store>) -> ErrorKind {
        let (sources, error) = (&*self.status.sources, self.status.store_error());
        let integrity = store
            .map(|it| it.integrity().borrow().clone())
            .unwrap_or_default();
        let is_unusable = || {
            sources
                .certificates
                .ports()
                .any(|it| it.1.status().reload_error.is_some())
        };
        match error {
            None => ErrorKind::Other,
            _ if error == integrity.corruption => ErrorKind::Corrupt,
            _ if error == integrity.no_majority => ErrorKind::Diverged,
            _ if !sources.task_failures.borrow().is_empty() => ErrorKind::Task,
            _ if error != sources.certificates.warning() => ErrorKind::Other,
            _ if is_unusable() => ErrorKind::PortFiles,
            _ => ErrorKind::PortExpiry,
        }
    }
}
