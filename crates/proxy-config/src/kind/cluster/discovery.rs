//! Endpoints that are found while the proxy runs: where they are looked for, and how they join those
//! that are written out.
//!
//! Owns the rule which of two that are the same is used, and how many there may be. Never looks for
//! any: whoever does hands them over.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;

use crate::compiled::{Cluster, Endpoint, Labels, ResourceName};
use crate::value::DnsName;

/// A cluster uses at most so many endpoints; the last ones are left out.
pub const ENDPOINTS_MAX: usize = 10_000;
/// Envoy's.
pub(crate) const PRIORITY_MAX: u32 = 127;

/// Where endpoints are found.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DiscoveryTarget {
    /// What registered itself as this service.
    Service(ResourceName),
    /// What DNS says to this name.
    Name(DnsName),
}

impl fmt::Display for DiscoveryTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(f, "service {name}"),
            Self::Name(name) => name.fmt(f),
        }
    }
}

/// Where a cluster looks for endpoints, and what it says of all that are found there.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointLookup {
    /// Where.
    pub origin: DiscoveryTarget,
    /// The share of each, times what is told of it.
    pub weight: u32,
    /// Added to what is told of each.
    pub priority: u32,
    /// The zone that they are in; `None`: as it is told of each.
    pub zone: Option<Arc<str>>,
    /// Their labels; empty: as it is told of each.
    pub labels: Labels,
}

impl EndpointLookup {
    /// Takes them as they are told.
    pub fn unmodified(origin: DiscoveryTarget) -> Self {
        Self {
            origin,
            weight: 1,
            priority: 0,
            zone: None,
            labels: Labels::default(),
        }
    }

    fn endpoint(&self, found: &Endpoint) -> Endpoint {
        let mut endpoint = found.clone();
        endpoint.weight = endpoint.weight.saturating_mul(self.weight);
        endpoint.priority = (endpoint.priority + self.priority).min(PRIORITY_MAX);
        if self.zone.is_some() {
            endpoint.zone.clone_from(&self.zone);
        }
        if !self.labels.is_empty() {
            endpoint.labels = self.labels.clone();
        }
        endpoint
    }
}

/// Who told of an endpoint.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum EndpointSource {
    /// The config.
    #[default]
    Config,
    /// A registration of this id.
    Registered(Arc<str>),
    /// DNS, asked for this name.
    Resolved(DnsName),
    /// DNS, as one of several addresses of an SRV target, which share the weight of its record.
    SrvTarget {
        /// The name of the service.
        name: DnsName,
        /// The number of addresses that share the weight.
        addresses: u32,
    },
}

impl fmt::Display for EndpointSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Config => f.write_str("written"),
            Self::Registered(id) => write!(f, "registered as {id}"),
            Self::Resolved(name) | Self::SrvTarget { name, .. } => write!(f, "found as {name}"),
        }
    }
}

impl Cluster {
    /// This cluster with the endpoints that `found` tells of its origins. One that is written out
    /// stands against a found one with its address, and of two origins the first one's.
    pub fn with_discovered<'a>(
        self: &Arc<Self>,
        found: impl Fn(&DiscoveryTarget) -> Option<&'a [Endpoint]>,
    ) -> Arc<Self> {
        let lookups = self.lookups.iter();
        let all: Vec<(&EndpointLookup, &[Endpoint])> = lookups
            .filter_map(|lookup| Some((lookup, found(&lookup.origin)?)))
            .collect();
        if all.iter().all(|(_, endpoints)| endpoints.is_empty()) {
            return self.clone();
        }
        let mut seen: HashSet<_> = self.endpoints.iter().map(|one| one.address).collect();
        let found = all.into_iter().flat_map(|(lookup, endpoints)| {
            let endpoints = endpoints.iter();
            endpoints.map(move |endpoint| (lookup, endpoint))
        });
        let found = found.filter(|(_, endpoint)| seen.insert(endpoint.address));
        let found = found.map(|(lookup, endpoint)| lookup.endpoint(endpoint));
        let endpoints = self.endpoints.iter().cloned().chain(found);
        let mut endpoints: Vec<Endpoint> = endpoints.take(ENDPOINTS_MAX).collect();
        divide_shared_weights(&mut endpoints);
        Arc::new(Self {
            endpoints: endpoints.into_iter().collect(),
            ..Self::clone(self)
        })
    }
}

/// Divides the weight of each SRV target among its addresses (RFC 2782 weighs targets). Weights are
/// integers, so those of all endpoints are first multiplied by the smallest factor that makes every
/// division exact, or by the largest that does not overflow.
fn divide_shared_weights(endpoints: &mut [Endpoint]) {
    let sharers = |endpoint: &Endpoint| match endpoint.source {
        EndpointSource::SrvTarget { addresses, .. } => u64::from(addresses.max(1)),
        _ => 1,
    };
    let heaviest = endpoints.iter().map(|endpoint| endpoint.weight).max();
    let scale_max = u64::from(u32::MAX / heaviest.unwrap_or(1).max(1));
    let scale = endpoints.iter().fold(1, |scale, endpoint| {
        let needed = sharers(endpoint) / gcd(sharers(endpoint), endpoint.weight.into());
        (scale / gcd(scale, needed) * needed).min(scale_max)
    });
    for endpoint in endpoints {
        let weight = (u64::from(endpoint.weight) * scale).div_ceil(sharers(endpoint));
        endpoint.weight = u32::try_from(weight).unwrap_or(u32::MAX);
    }
}

fn gcd(a: u64, b: u64) -> u64 {
    if b == 0 { a } else { gcd(b, a % b) }
}
