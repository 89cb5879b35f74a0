//! The outlier detection of one cluster.
//!
//! Owns what was counted before the last sweep, and the telling of what changed. The rules are
//! `proxy-balance`'s, the counting is the workers'.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use proxy_balance::{Ejection, Outliers, RequestCounts};
use proxy_config::compiled::{Cluster, OutlierDetection};
use rand::Rng;

use crate::cluster::outlier::counters::{ManagerWaker, OutlierCounters};
use crate::cluster::outlier::ejections::Ejections;
use crate::cluster::shared::ClusterShared;

/// A cluster's endpoints under watch.
#[derive(Debug)]
pub(crate) struct OutlierDetector {
    policy: OutlierDetection,
    outliers: Outliers,
    /// In the order of the cluster's endpoints.
    endpoints: Vec<TrackedEndpoint>,
    counters: Arc<[Arc<OutlierCounters>]>,
    next_sweep: Instant,
}

#[derive(Debug)]
struct TrackedEndpoint {
    address: SocketAddr,
    counters: Arc<OutlierCounters>,
    /// All that was counted at the last sweep.
    at_last_sweep: RequestCounts,
}

impl OutlierDetector {
    /// The watch over `cluster`, if it wants one. Of endpoints that stay, `previous` stands.
    pub(crate) fn new(
        cluster: &Cluster,
        previous: Option<Self>,
        (workers, waker): (usize, &Arc<ManagerWaker>),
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
        previous_endpoints.sort_unstable_by_key(|known| known.address);
        let endpoints = addresses.map(|address| {
            let new = || {
                (
                    Arc::new(OutlierCounters::new(workers, waker.clone())),
                    RequestCounts::default(),
                )
            };
            let found = previous_endpoints.binary_search_by_key(&address, |known| known.address);
            let found = found.map(|at| {
                (
                    previous_endpoints[at].counters.clone(),
                    previous_endpoints[at].at_last_sweep,
                )
            });
            let (counters, before) = found.unwrap_or_else(|_| new());
            TrackedEndpoint {
                address,
                counters,
                at_last_sweep: before,
            }
        });
        let endpoints: Vec<TrackedEndpoint> = endpoints.collect();
        Some(Self {
            policy,
            outliers,
            counters: endpoints
                .iter()
                .map(|watched| watched.counters.clone())
                .collect(),
            endpoints,
            next_sweep,
        })
    }

    /// Where the workers count, in the order of the cluster's endpoints.
    pub(crate) fn counters(&self) -> Arc<[Arc<OutlierCounters>]> {
        self.counters.clone()
    }

    pub(crate) fn is_ejected(&self, address: SocketAddr) -> bool {
        self.outliers.ejection(address).is_some()
    }

    /// When there is something to do at the latest.
    pub(crate) fn next_sweep(&self) -> Instant {
        self.next_sweep
    }

    /// Ejects those that failed too often in a row, and sweeps when it is time. Whether it changed
    /// who is ejected.
    pub(crate) fn detect(&mut self, now: Instant, rng: &mut impl Rng) -> bool {
        let mut changed = false;
        for endpoint in &self.endpoints {
            for kind in endpoint.counters.take_tripped() {
                let found = (endpoint.address, kind);
                changed |= self.outliers.eject(&self.policy, found, now, rng);
            }
        }
        if now >= self.next_sweep {
            self.next_sweep = now + self.policy.interval;
            changed |= self.sweep(now, rng);
        }
        changed
    }

    fn sweep(&mut self, now: Instant, rng: &mut impl Rng) -> bool {
        let mut tallies = Vec::with_capacity(self.endpoints.len());
        for endpoint in &mut self.endpoints {
            let total = endpoint.counters.total();
            let before = std::mem::replace(&mut endpoint.at_last_sweep, total);
            let tally = RequestCounts {
                requests: total.requests.wrapping_sub(before.requests),
                successes: total.successes.wrapping_sub(before.successes),
            };
            tallies.push((endpoint.address, tally));
        }
        let ejected: Vec<SocketAddr> = self.outliers.ejections().map(|(out, _)| out).collect();
        let changed = self.outliers.sweep(&self.policy, &tallies, now, rng);
        for address in ejected {
            if !self.is_ejected(address) {
                self.reset_streaks(address);
            }
        }
        changed
    }

    /// Ends the ejection of an endpoint that is healthy again, as its probes say.
    pub(crate) fn release(&mut self, address: SocketAddr) -> bool {
        let released = self.outliers.release(address);
        if released {
            self.reset_streaks(address);
        }
        released
    }

    fn reset_streaks(&self, address: SocketAddr) {
        let mut watched = self.endpoints.iter();
        if let Some(watched) = watched.find(|watched| watched.address == address) {
            watched.counters.reset_streaks();
        }
    }

    /// Tells log, metrics and explanations who is ejected.
    pub(crate) fn publish(&self, cluster: &Cluster, shared: &ClusterShared) {
        let active: Vec<(SocketAddr, Ejection)> = self.outliers.ejections().collect();
        let current = Ejections {
            active,
            enforced: self.outliers.enforced(),
            overflows: self.outliers.overflows(),
        };
        let before = shared.ejections.replace(current.clone());
        let contains = |list: &[(SocketAddr, Ejection)], wanted: SocketAddr| {
            list.iter().any(|(address, _)| *address == wanted)
        };
        for (address, ejection) in &current.active {
            if !contains(&before.active, *address) {
                let (cluster, why) = (&cluster.key, ejection.kind.as_str());
                tracing::warn!(%cluster, %address, why, "an endpoint is ejected");
            }
        }
        for (address, _) in &before.active {
            if !contains(&current.active, *address) {
                tracing::info!(cluster = %cluster.key, %address, "an endpoint is back from its ejection");
            }
        }
    }
}
