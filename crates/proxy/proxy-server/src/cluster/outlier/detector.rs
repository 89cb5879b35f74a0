//! One cluster's outlier detector, which runs on the cluster manager's thread.
//!
//! It reads the workers' counters, applies the rules in `proxy-balance`, and publishes the
//! ejections.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use mesh_health::{Health, HealthView};
use proxy_balance::{Availability, Ejection, Outliers, RequestCounts};
use proxy_config::compiled::{Cluster, OutlierDetection};
use rand::Rng;

use crate::cluster::outlier::counters::{ManagerWaker, OutlierCounters};
use crate::cluster::outlier::ejections::{Ejections, SharedEjections};

/// The outlier detection state of one cluster.
#[derive(Debug)]
pub(crate) struct OutlierDetector {
    policy: OutlierDetection,
    outliers: Outliers,
    /// In the same order as the cluster's endpoints.
    endpoints: Vec<TrackedEndpoint>,
    counters: Arc<[Arc<OutlierCounters>]>,
    next_sweep: Instant,
}

#[derive(Debug, Clone)]
struct TrackedEndpoint {
    address: SocketAddr,
    counters: Arc<OutlierCounters>,
    /// The totals at the last sweep.
    at_last_sweep: RequestCounts,
}

impl OutlierDetector {
    /// Returns `None` if `cluster` has no outlier detection. Endpoints that remain keep their state
    /// from `previous`.
    pub(crate) fn new(
        cluster: &Cluster,
        previous: Option<Self>,
        workers: usize,
        waker: &Arc<ManagerWaker>,
        now: Instant,
    ) -> Option<Self> {
        let policy = cluster.outlier.clone()?;
        let latest = now + policy.interval;
        let (mut outliers, next_sweep, mut previous_endpoints) = match previous {
            Some(previous) => {
                let next = previous.next_sweep.min(latest);
                (previous.outliers, next, previous.endpoints)
            }
            None => (Outliers::default(), latest, Vec::new()),
        };
        let addresses = cluster.endpoints.iter().map(|endpoint| endpoint.address);
        outliers.set_endpoints(addresses.clone());
        previous_endpoints.sort_unstable_by_key(|endpoint| endpoint.address);
        let endpoints = addresses.map(|address| {
            match previous_endpoints.binary_search_by_key(&address, |endpoint| endpoint.address) {
                Ok(index) => previous_endpoints[index].clone(),
                Err(_) => TrackedEndpoint {
                    address,
                    counters: Arc::new(OutlierCounters::new(workers, waker.clone())),
                    at_last_sweep: RequestCounts::default(),
                },
            }
        });
        let endpoints: Vec<TrackedEndpoint> = endpoints.collect();
        Some(Self {
            policy,
            outliers,
            counters: endpoints
                .iter()
                .map(|endpoint| endpoint.counters.clone())
                .collect(),
            endpoints,
            next_sweep,
        })
    }

    /// The counters for the workers, in the same order as the cluster's endpoints.
    pub(crate) fn counters(&self) -> Arc<[Arc<OutlierCounters>]> {
        self.counters.clone()
    }

    pub(crate) fn is_ejected(&self, address: SocketAddr) -> bool {
        self.outliers.ejection(address).is_some()
    }

    /// When the next sweep is due.
    pub(crate) fn next_sweep(&self) -> Instant {
        self.next_sweep
    }

    /// Ejects the endpoints that reached a consecutive-failure threshold, and sweeps if a sweep is
    /// due. Returns whether the set of ejected endpoints changed.
    pub(crate) fn detect(
        &mut self,
        is_healthy: impl Fn(SocketAddr) -> bool,
        now: Instant,
        rng: &mut impl Rng,
    ) -> bool {
        let tripped = Vec::from_iter(self.endpoints.iter().flat_map(|endpoint| {
            let kinds = endpoint.counters.take_tripped();
            kinds.map(|kind| (endpoint.address, kind))
        }));
        let is_sweep_due = now >= self.next_sweep;
        if is_sweep_due || !tripped.is_empty() {
            self.outliers.set_health(is_healthy);
        }
        let mut changed = false;
        for (address, kind) in tripped {
            changed |= self
                .outliers
                .try_eject(&self.policy, address, kind, now, rng);
        }
        if is_sweep_due {
            self.next_sweep = now + self.policy.interval;
            changed |= self.sweep(now, rng);
        }
        changed
    }

    fn sweep(&mut self, now: Instant, rng: &mut impl Rng) -> bool {
        let mut counts = Vec::with_capacity(self.endpoints.len());
        for endpoint in &mut self.endpoints {
            let total = endpoint.counters.total();
            let before = std::mem::replace(&mut endpoint.at_last_sweep, total);
            let since_last_sweep = RequestCounts {
                requests: total.requests.wrapping_sub(before.requests),
                successes: total.successes.wrapping_sub(before.successes),
            };
            counts.push((endpoint.address, since_last_sweep));
        }
        let ejected: Vec<SocketAddr> = self
            .outliers
            .ejections()
            .map(|(address, _)| address)
            .collect();
        let changed = self.outliers.sweep(&self.policy, &counts, now, rng);
        for address in ejected {
            if !self.is_ejected(address) {
                self.reset_streaks(address);
            }
        }
        changed
    }

    /// Ends the ejection of an endpoint that health checks report as recovered.
    pub(crate) fn release(&mut self, address: SocketAddr) -> bool {
        let released = self.outliers.release(address);
        if released {
            self.reset_streaks(address);
        }
        released
    }

    fn reset_streaks(&self, address: SocketAddr) {
        let mut endpoints = self.endpoints.iter();
        if let Some(endpoint) = endpoints.find(|endpoint| endpoint.address == address) {
            endpoint.counters.reset_streaks();
        }
    }

    /// Publishes the ejections for metrics and `explain`, and logs the changes.
    pub(crate) fn publish(&self, cluster: &Cluster, shared: &SharedEjections) {
        let active: Vec<(SocketAddr, Ejection)> = self.outliers.ejections().collect();
        let current = Ejections {
            active,
            enforced: self.outliers.enforced(),
            overflows: self.outliers.overflows(),
        };
        let before = shared.replace(current.clone());
        let contains = |list: &[(SocketAddr, Ejection)], target: SocketAddr| {
            list.iter().any(|(address, _)| *address == target)
        };
        // Instances and Unix sockets have a synthetic address, which would tell the reader nothing.
        let label = |address: SocketAddr| {
            let endpoint = cluster.endpoints.iter().find(|it| it.address == address);
            endpoint.map_or_else(|| address.to_string(), |endpoint| endpoint.label())
        };
        for (address, ejection) in &current.active {
            if !contains(&before.active, *address) {
                let (cluster, reason) = (&cluster.key, ejection.kind.as_str());
                let address = label(*address);
                tracing::warn!(%cluster, %address, reason, "outlier detection ejected an endpoint");
            }
        }
        for (address, _) in &before.active {
            if !contains(&current.active, *address) {
                tracing::info!(
                    cluster = %cluster.key,
                    address = %label(*address),
                    "an ejected endpoint returned to rotation"
                );
            }
        }
    }
}

/// Whether health checks let the endpoint at `address` take the traffic of an ejected one.
pub(crate) fn is_healthy(cluster: &Cluster, view: &HealthView, address: SocketAddr) -> bool {
    let health = view.health(&cluster.key, address);
    match &cluster.probe {
        Some(probe) if probe.hold_new_endpoints => health == Health::Healthy,
        // Nothing updates the verdicts of a health check that has been removed.
        None if cluster.service.is_none() => true,
        _ => Availability::admits(cluster, health),
    }
}
