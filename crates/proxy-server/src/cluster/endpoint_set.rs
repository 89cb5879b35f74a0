//! A cluster's endpoints and who of them may be chosen, worked out once for all workers of a node.
//!
//! Owns the hand-over from the thread that works it out to the workers. Never works anything out.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Instant;

use proxy_balance::{Eligible, EndpointGroups};
use proxy_config::compiled::{Cluster, Endpoint};

use super::outlier::counters::OutlierCounters;

/// What workers serve a cluster by. Immutable: a change makes a new one.
#[derive(Debug)]
pub(crate) struct EndpointSet {
    /// As the config has it.
    pub(crate) configured: Arc<Cluster>,
    /// With the endpoints that were found.
    pub(crate) cluster: Arc<Cluster>,
    /// Of the endpoints of that cluster.
    pub(crate) groups: EndpointGroups,
    /// Where workers count what outliers are known by, in the order of these endpoints; empty where
    /// nobody looks for outliers.
    pub(crate) outlier_counters: Arc<[Arc<OutlierCounters>]>,
    /// Since when each of these endpoints may be chosen; `None`: it may not.
    pub(crate) eligible_since: Box<[Option<Instant>]>,
}

/// [`EndpointSet::eligible_since`]: who could be chosen `before` can be since then.
pub(crate) fn eligible_since(
    cluster: &Cluster,
    groups: &EndpointGroups,
    before: Option<&EndpointSet>,
    now: Instant,
) -> Box<[Option<Instant>]> {
    // Another host at the same address is another endpoint.
    let name = |endpoint: &Endpoint| (endpoint.address, endpoint.hostname.clone());
    let known = before.into_iter().flat_map(|before| {
        let endpoints = before.cluster.endpoints.iter();
        endpoints
            .map(name)
            .zip(before.eligible_since.iter().copied())
    });
    let known: HashMap<_, _> = known.collect();
    let mut since = vec![None; cluster.endpoints.len()];
    for index in groups.iter().flat_map(Eligible::indices) {
        let known = known.get(&name(&cluster.endpoints[index])).copied();
        since[index] = known.flatten().or(Some(now));
    }
    since.into()
}

/// The newest members of a cluster. The lock is taken when they change, never for a request.
#[derive(Debug, Default)]
pub(crate) struct PublishedEndpointSet {
    /// Grows with each change, so that who looks for news takes no lock where there are none.
    version: AtomicU64,
    newest: Mutex<Option<Arc<EndpointSet>>>,
}

impl PublishedEndpointSet {
    pub(crate) fn publish(&self, endpoint_set: Arc<EndpointSet>) {
        // Whoever panicked here left what was there before.
        *self.newest.lock().unwrap_or_else(PoisonError::into_inner) = Some(endpoint_set);
        self.version.fetch_add(1, Ordering::Release);
    }

    /// How often they changed.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The newest ones; `None`: none were worked out yet.
    pub(crate) fn newest(&self) -> Option<Arc<EndpointSet>> {
        let newest = self.newest.lock().unwrap_or_else(PoisonError::into_inner);
        newest.clone()
    }
}
