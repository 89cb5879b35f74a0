//! A cluster's endpoints and their eligibility, which the cluster manager computes once and
//! publishes to all workers.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use proxy_balance::{Eligible, EndpointGroups};
use proxy_config::compiled::{Cluster, Endpoint};

use super::outlier::counters::OutlierCounters;

/// An immutable snapshot of a cluster's endpoints.
#[derive(Debug)]
pub(crate) struct EndpointSet {
    /// The cluster as configured.
    pub(crate) configured: Arc<Cluster>,
    /// The cluster with its discovered endpoints.
    pub(crate) cluster: Arc<Cluster>,
    /// The eligible endpoints of the cluster and of each subset.
    pub(crate) groups: EndpointGroups,
    /// By endpoint index. Empty without outlier detection.
    pub(crate) outlier_counters: Arc<[Arc<OutlierCounters>]>,
    /// Since when each endpoint has been eligible, or `None` if it is not.
    pub(crate) eligible_since: Box<[Option<Instant>]>,
    /// The cluster's Service has more instances than this node has received.
    pub(crate) is_sample: bool,
}

/// Computes [`EndpointSet::eligible_since`]. Endpoints that were eligible in `before` keep their
/// time.
pub(crate) fn eligible_since(
    cluster: &Cluster,
    groups: &EndpointGroups,
    before: Option<&EndpointSet>,
    now: Instant,
) -> Box<[Option<Instant>]> {
    // A different host name at the same address is a different endpoint.
    let name = |endpoint: &Endpoint| (endpoint.address, endpoint.hostname.clone());
    let previous = before.into_iter().flat_map(|before| {
        let endpoints = before.cluster.endpoints.iter();
        endpoints
            .map(name)
            .zip(before.eligible_since.iter().copied())
    });
    let previous: HashMap<_, _> = previous.collect();
    let mut since = vec![None; cluster.endpoints.len()];
    for index in groups.iter().flat_map(Eligible::indices) {
        let previous = previous.get(&name(&cluster.endpoints[index])).copied();
        since[index] = previous.flatten().or(Some(now));
    }
    since.into()
}

/// A cluster's latest endpoint set. The lock is taken when it changes, never per request.
#[derive(Debug, Default)]
pub(crate) struct PublishedEndpointSet {
    /// Incremented by each change, so that checking for one takes no lock.
    version: AtomicU64,
    newest: Mutex<Option<Arc<EndpointSet>>>,
}

impl PublishedEndpointSet {
    pub(crate) fn publish(&self, endpoint_set: Arc<EndpointSet>) {
        // A panic while the lock was held leaves the previous value intact.
        let mut newest = self.newest.lock();
        *newest = Some(endpoint_set);
        // Under the lock, so that a set that is reported is also the one that workers use.
        self.version.fetch_add(1, Ordering::Release);
    }

    /// The number of sets published so far.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The latest set, or `None` if none has been built yet.
    pub(crate) fn newest(&self) -> Option<Arc<EndpointSet>> {
        let newest = self.newest.lock();
        newest.clone()
    }
}
