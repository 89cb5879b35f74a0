//! A cluster's endpoints and their eligibility, which the cluster manager computes once and
//! publishes to all workers.

use std::collections::HashMap;
use std::net::SocketAddr;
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
    let previous = before.map(|it| {
        carry_over(
            &it.cluster.endpoints,
            &it.eligible_since,
            &cluster.endpoints,
        )
    });
    let mut since = vec![None; cluster.endpoints.len()];
    for index in groups.iter().flat_map(Eligible::indices) {
        since[index] = previous.as_ref().and_then(|it| it[index]).or(Some(now));
    }
    since.into()
}

/// For each endpoint of `new`, the value that it had in `old`. A change leaves most endpoints in
/// place, so only those between the common start and the common end are looked up.
fn carry_over<T: Copy>(old: &[Endpoint], values: &[Option<T>], new: &[Endpoint]) -> Vec<Option<T>> {
    let is_same = |(a, b): &(&Endpoint, &Endpoint)| identity(a) == identity(b);
    let start = old.iter().zip(new).take_while(is_same).count();
    let from_end = old[start..].iter().rev().zip(new[start..].iter().rev());
    let end = from_end.take_while(is_same).count();
    let moved: HashMap<_, _> = (start..old.len() - end)
        .map(|at| (identity(&old[at]), values[at]))
        .collect();
    let middle = new[start..new.len() - end].iter();
    let middle = Vec::from_iter(middle.map(|it| moved.get(&identity(it)).copied().flatten()));
    [&values[..start], &middle[..], &values[old.len() - end..]].concat()
}

/// A different host name at the same address is a different endpoint.
fn identity(endpoint: &Endpoint) -> (SocketAddr, Option<&str>) {
    (endpoint.address, endpoint.hostname.as_deref())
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

#[cfg(test)]
mod tests {
    use proxy_config::Registration;

    use super::*;

    #[test]
    fn endpoints_keep_their_values_wherever_they_move() {
        let endpoint = |port: char| {
            let value = format!("10.0.0.1:{port}");
            Registration::parse(&"id".into(), value.as_bytes())
                .unwrap()
                .endpoint
        };
        let endpoints = |ports: &str| Vec::from_iter(ports.chars().map(endpoint));
        let lists = [
            "", "1", "12", "13", "23", "123", "321", "1234", "1324", "154",
        ];
        for old in lists {
            for new in lists {
                let values = Vec::from_iter(old.chars().map(Some));
                let expected = Vec::from_iter(new.chars().map(|it| old.contains(it).then_some(it)));
                assert_eq!(
                    carry_over(&endpoints(old), &values, &endpoints(new)),
                    expected
                );
            }
        }
    }
}
