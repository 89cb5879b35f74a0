//! Read-only queries about the live state of clusters and endpoints, for `explain` and status
//! reports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_health::HealthView;
use mesh_report::cause::Cause;
use proxy_balance::{Balancer, Eligible, PickContext, slow_start_share};
use proxy_config::compiled::{Cluster, Endpoint, Labels};
use proxy_inspect::explain::HashInput;
use tls::Expiry;
use tokio::time::Instant;

use super::ProxyServer;
use crate::cluster::{ClusterShared, DIAL_TIMEOUT, Reachability};
use crate::files::status::FileRoots;
use crate::http::explain_hash_key;
use crate::stats::access_log::output::FailingLog;

impl ProxyServer {
    /// The current health of all endpoints.
    pub fn health(&self) -> Arc<HealthView> {
        self.metrics.sources().health.clone()
    }

    /// The cluster with this key (`namespace/name`), including its discovered endpoints.
    pub fn cluster(&self, key: &str) -> Option<Arc<Cluster>> {
        let shared = self.shared(key)?;
        Some(shared.endpoint_set.newest()?.cluster.clone())
    }

    /// Whether the cluster with this key (`namespace/name`), or its subset, has so few healthy
    /// endpoints that all of them are used.
    pub fn is_in_panic_mode(&self, key: &str, subset: Option<&Labels>) -> bool {
        let shared = self.shared(key);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        endpoint_set.is_some_and(|endpoint_set| {
            let group_index = endpoint_set.groups.index_of(subset);
            let group = group_index.and_then(|group_index| endpoint_set.groups.group(group_index));
            group.is_some_and(Eligible::is_panic)
        })
    }

    /// The endpoint that a request, or a connection if `request` is `None`, hashes to in the
    /// cluster with this key (`namespace/name`). Uses the workers' table, as for a first attempt
    /// with nothing in flight. The error explains why no endpoint can be named.
    pub fn hashed_endpoint(
        &self,
        cluster: &str,
        subset: Option<&Labels>,
        request: Option<&HashInput<'_>>,
    ) -> Result<String, &'static str> {
        let shared = self.shared(cluster);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        let endpoint_set = endpoint_set.ok_or("the cluster is not active yet")?;
        let context = PickContext {
            key: Some(explain_hash_key(&endpoint_set.cluster, request)?),
            avoid: &[],
        };
        let group_index = endpoint_set.groups.index_of(subset);
        let group = group_index.and_then(|group_index| endpoint_set.groups.group(group_index));
        let mut balancer = Balancer::new(&endpoint_set.cluster, 0);
        let idle = |_: usize| 0_u32;
        let index = group.and_then(|group| balancer.pick(group, &idle, &mut rand::rng(), context));
        let endpoint = index.and_then(|index| endpoint_set.cluster.endpoints.get(index));
        endpoint
            .map(Endpoint::label)
            .ok_or("no endpoint is available")
    }

    /// The percentage of its weight that an endpoint in slow start currently gets. Returns `None`
    /// if it has its full weight or is not eligible.
    pub fn slow_start_percent(&self, cluster: &str, address: SocketAddr) -> Option<u8> {
        let shared = self.shared(cluster)?;
        let endpoint_set = shared.endpoint_set.newest()?;
        let slow_start = endpoint_set.cluster.slow_start?;
        let mut endpoints = endpoint_set.cluster.endpoints.iter();
        let index = endpoints.position(|endpoint| endpoint.address == address)?;
        let since = endpoint_set.eligible_since.get(index).copied().flatten()?;
        let elapsed = Instant::from_std(since).elapsed();
        Some(slow_start_share(&slow_start, elapsed)).filter(|share| *share < 100)
    }

    /// The reason for an endpoint's outlier ejection and the time remaining, if it is ejected.
    pub fn ejection(&self, cluster: &str, address: SocketAddr) -> Option<(&'static str, Duration)> {
        let shared = self.shared(cluster)?;
        let ejections = shared.ejections.read();
        let mut active = ejections.active.iter();
        let (_, ejection) = active.find(|(ejected, _)| *ejected == address)?;
        let remaining = Instant::from_std(ejection.until) - Instant::now();
        Some((ejection.kind.as_str(), remaining))
    }

    /// Why this node's probe of a Cluster's endpoint has failed, if it has.
    pub fn probe_cause(&self, cluster: &Arc<str>, address: SocketAddr) -> Option<Cause> {
        let shared = self.shared(cluster)?;
        shared.dialer.probe_causes().get(cluster, address)
    }

    /// Why the latest failed attempt at the endpoint with this label failed.
    pub fn attempt_cause(&self, cluster: &str, label: &str) -> Option<Cause> {
        let troubles = self.shared(cluster)?.attempts.troubles(Instant::now());
        troubles.get(label).map(|it| it.cause)
    }

    /// The time remaining in an endpoint's connect back-off, if any worker is avoiding it after a
    /// failed connection attempt. For an unreachable endpoint, it is the time that a dial takes.
    pub fn connect_backoff(&self, cluster: &str, address: SocketAddr) -> Option<Duration> {
        let shared = self.shared(cluster)?;
        let endpoint_set = shared.endpoint_set.newest()?;
        let mut endpoints = endpoint_set.cluster.endpoints.iter();
        let index = endpoints.position(|endpoint| endpoint.address == address);
        let is_unreachable = index.is_some_and(|index| endpoint_set.groups.is_unreachable(index));
        let remaining = shared.connect_backoffs.remaining(address, Instant::now());
        remaining.max(is_unreachable.then_some(DIAL_TIMEOUT))
    }

    /// The address to dial for an endpoint of `cluster` (`namespace/name`), unless it has none or the
    /// cluster may not connect to it.
    pub fn dial_address(&self, cluster: &str, endpoint: &Endpoint) -> Option<SocketAddr> {
        self.local_dialer
            .for_cluster(cluster)
            .dial_address(endpoint)
    }

    /// Whether `cluster` (`namespace/name`) has requests in flight on this node.
    pub fn has_active_requests(&self, cluster: &str) -> bool {
        let shared = self.shared(cluster);
        shared.is_some_and(|shared| {
            shared
                .workers
                .iter()
                .any(|it| it.requests_active.read() > 0)
        })
    }

    /// Which addresses this node can reach.
    pub fn reachability(&self) -> &Reachability {
        self.local_dialer.reachability()
    }

    /// Passes `observer` the DNS name of each endpoint that fails a connect or leaves service. It
    /// replaces the previous one, and must not block.
    pub fn observe_failed_names(
        &self,
        observer: impl Fn(&proxy_config::DnsName) + Send + Sync + 'static,
    ) {
        self.local_dialer.observe_failed_names(Box::new(observer));
    }

    /// Whether an endpoint of `cluster` (`namespace/name`) gets none of the traffic for `subset`
    /// because it has not passed a health check yet.
    pub fn is_held(&self, cluster: &str, subset: Option<&Labels>, address: SocketAddr) -> bool {
        let shared = self.shared(cluster);
        let endpoint_set = shared.and_then(|shared| shared.endpoint_set.newest());
        endpoint_set.is_some_and(|endpoint_set| {
            let mut endpoints = endpoint_set.cluster.endpoints.iter();
            let index = endpoints.position(|endpoint| endpoint.address == address);
            index.is_some_and(|index| endpoint_set.groups.is_held(subset, index))
        })
    }

    /// The supplied certificates that this node presents, each with its user, such as
    /// `listener https`.
    pub fn certificate_expiries(&self) -> Vec<(String, Expiry)> {
        let mut expiries = Vec::new();
        for (kind, statuses) in [
            ("listener", self.certificates.listener_statuses()),
            ("cluster", self.certificates.cluster_statuses()),
        ] {
            for status in statuses {
                let user = format!("{kind} {}", status.name);
                expiries.extend(status.expiries.into_iter().map(|it| (user.clone(), it)));
            }
        }
        expiries
    }

    /// The state of the `files` roots, which the caller refreshes.
    pub fn file_roots(&self) -> Arc<FileRoots> {
        self.file_roots.clone()
    }

    /// The access log files whose latest open or write failed.
    pub fn failing_access_logs(&self) -> Vec<FailingLog> {
        let files = self.metrics.stats.logs.file_statuses().into_iter();
        let failing = files.filter_map(|file| {
            let (path, error) = (file.path.to_string(), file.error?);
            Some(FailingLog { path, error })
        });
        failing.collect()
    }

    fn shared(&self, cluster: &str) -> Option<Arc<ClusterShared>> {
        self.metrics.sources().clusters.get(cluster).cloned()
    }
}
