//! The endpoints that may be picked, grouped into priority levels.
//!
//! It applies panic mode and each level's share of the traffic. It is rebuilt when config or health
//! changes, never per request.

use std::sync::Arc;

use proxy_config::compiled::{Balance, Cluster, Endpoint};
use rand::{Rng, RngExt};

use crate::consistent_hash::{Entry, HashTable};
use crate::hash::hash;
use crate::health::Availability;
use crate::hosts::Hosts;
use crate::selection::{Selection, select};

/// The endpoints of one cluster that may be picked, for one config and one health view. Cheap to
/// clone.
#[derive(Debug, Clone)]
pub struct Eligible {
    /// In order of preference; never empty.
    levels: Arc<[Level]>,
}

/// The endpoints of one priority and locality.
#[derive(Debug)]
pub(crate) struct Level {
    pub(crate) hosts: Hosts,
    /// Only for hashing balancers.
    pub(crate) table: Option<HashTable>,
    /// The percentage of requests that go to this level or an earlier one.
    cumulative_percent: u32,
    panic: bool,
}

impl Eligible {
    /// Selects the available endpoints of `cluster`.
    ///
    /// A level with fewer available endpoints than the panic threshold uses all of them: the health
    /// data is then more likely wrong than the endpoints, and the remaining few would be
    /// overloaded. As in Envoy, this applies only while all levels together cannot carry the
    /// traffic.
    ///
    /// Each priority is one level. If the cluster prefers `zone`, it is two: that zone's endpoints,
    /// then the rest.
    ///
    /// Endpoints that are waiting for their first health check are excluded unless there are no
    /// others, because a node that has just started has no results yet and must still serve.
    pub fn new(cluster: &Cluster, availability: &Availability, zone: Option<&str>) -> Self {
        let all: Vec<usize> = (0..cluster.endpoints.len()).collect();
        Self::from_indices(cluster, &all, availability, zone)
    }

    /// Like [`Eligible::new`], restricted to the endpoints at `indices`.
    pub(crate) fn from_indices(
        cluster: &Cluster,
        indices: &[usize],
        availability: &Availability,
        zone: Option<&str>,
    ) -> Self {
        let mut admitted = indices.to_vec();
        admitted.retain(|index| !availability.is_held(*index));
        let indices = if admitted.is_empty() {
            indices
        } else {
            &admitted
        };
        let rank = |endpoint: &Endpoint| {
            let far = cluster.prefer_zone && zone.is_some() && endpoint.zone.as_deref() != zone;
            (endpoint.priority, far)
        };
        let endpoints = indices.iter().map(|index| &cluster.endpoints[*index]);
        let mut ranks: Vec<_> = endpoints.map(rank).collect();
        ranks.sort_unstable();
        ranks.dedup();
        let members = |of: &(u32, bool)| {
            let members = indices.iter().copied();
            let members = members.filter(|index| rank(&cluster.endpoints[*index]) == *of);
            members.collect::<Vec<usize>>()
        };
        let levels: Vec<Vec<usize>> = ranks.iter().map(members).collect();
        let mut cumulative_percent = 0;
        let selected = select(cluster, &levels, availability);
        let levels = levels
            .iter()
            .zip(selected)
            .map(|(members, Selection { chosen, share })| {
                cumulative_percent += share.percent;
                let chosen = |index: usize| chosen.binary_search(&index).is_ok();
                Level::new(cluster, members, chosen, cumulative_percent, share.panic)
            });
        Self {
            levels: levels.collect(),
        }
    }

    /// The number of eligible endpoints.
    pub fn len(&self) -> usize {
        self.levels
            .iter()
            .map(|level| level.hosts.list().len())
            .sum()
    }

    /// Whether no endpoint is eligible.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Whether any level is in panic mode.
    pub fn is_panic(&self) -> bool {
        self.levels.iter().any(|level| level.panic)
    }

    /// Whether the endpoint at `index` is eligible.
    pub fn contains(&self, index: usize) -> bool {
        let mut levels = self.levels.iter();
        levels.any(|level| level.hosts.weight(index).is_some())
    }

    /// The indices of the eligible endpoints in the cluster, ascending within each level.
    pub fn indices(&self) -> impl Iterator<Item = usize> + '_ {
        let hosts = self
            .levels
            .iter()
            .flat_map(|level| level.hosts.list().iter());
        hosts.map(|host| host.index)
    }

    /// Picks the level for a request and returns it with its index. A hash key always maps to the
    /// same level. Prefers a level that has an endpoint outside `avoid`.
    pub(crate) fn level(
        &self,
        key: Option<u64>,
        avoid: &[usize],
        rng: &mut (impl Rng + ?Sized),
    ) -> Option<(usize, &Level)> {
        let chosen = match (&*self.levels, key) {
            ([_], _) => 0,
            // Rehash, or each level would get a contiguous part of the ring.
            (_, Some(key)) => self.level_at(hash(&key.to_le_bytes(), 0) % 100),
            (_, None) => self.level_at(rng.random_range(0..100)),
        };
        let level = self.levels.get(chosen)?;
        if level.hosts.has_other_than(avoid) {
            return Some((chosen, level));
        }
        let mut all = self.levels.iter().enumerate();
        let other = all.find(|(_, level)| level.hosts.has_other_than(avoid));
        Some(other.unwrap_or((chosen, level)))
    }

    fn level_at(&self, percent: u64) -> usize {
        self.levels
            .partition_point(|level| u64::from(level.cumulative_percent) <= percent)
    }
}

impl Level {
    fn new(
        cluster: &Cluster,
        members: &[usize],
        chosen: impl Fn(usize) -> bool,
        cumulative_percent: u32,
        panic: bool,
    ) -> Self {
        let weight = |index: usize| cluster.endpoints[index].weight.max(1);
        let hosts = members.iter().filter(|index| chosen(**index));
        let hosts = Hosts::new(hosts.map(|index| (*index, weight(*index))));
        let entries = || -> Vec<Entry> {
            let numbered = members.iter().filter_map(|index| {
                Some(Entry {
                    index: u32::try_from(*index).ok()?,
                    address: cluster.endpoints[*index].address,
                    weight: weight(*index),
                    eligible: chosen(*index),
                })
            });
            numbered.collect()
        };
        let table = match cluster.balance {
            Balance::RingHash => Some(HashTable::ring(&entries(), cluster.minimum_ring_size)),
            Balance::Maglev | Balance::IpHash => Some(HashTable::maglev(&entries())),
            Balance::RoundRobin | Balance::Random | Balance::LeastRequest | Balance::PeakEwma => {
                None
            }
        };
        Self {
            hosts,
            table,
            cumulative_percent,
            panic,
        }
    }
}
