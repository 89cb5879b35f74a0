//! Subset load balancing: one group with all endpoints, and one for each subset by label.
//!
//! Each group has its own [`Eligible`] set.

use std::collections::HashMap;
use std::sync::Arc;

use proxy_config::compiled::{Cluster, Labels, SubsetFallback};

use crate::eligible::Eligible;
use crate::health::Availability;

/// Maximum number of subsets per cluster; `TABLES_MAX` applies if each needs a hash table. Requests
/// for further subsets, which registered endpoints can introduce, use the fallback.
const SUBSETS_MAX: usize = 1024;
const TABLES_MAX: usize = 64;

/// The endpoint groups of one cluster, for one config and one health view. Cheap to clone. Group
/// indices depend only on the cluster, so they are stable when health changes.
#[derive(Debug, Clone)]
pub struct EndpointGroups {
    list: Arc<[Eligible]>,
    /// The group index of each subset.
    subsets: Arc<HashMap<Labels, usize>>,
    fallback: Option<usize>,
    availability: Availability,
}

impl EndpointGroups {
    /// The index of the group of all endpoints.
    pub const ALL: usize = 0;

    /// Builds the groups of `cluster` for a node in `zone`. Panic mode is per group: a mostly
    /// unhealthy subset uses all of its own endpoints, never those of another.
    pub fn new(cluster: &Cluster, availability: &Availability, zone: Option<&str>) -> Self {
        let mut members: Vec<Vec<usize>> = vec![(0..cluster.endpoints.len()).collect()];
        let mut subsets: HashMap<Labels, usize> = HashMap::new();
        let mut fallback = None;
        let limit = if cluster.balance.is_hashing() {
            TABLES_MAX
        } else {
            SUBSETS_MAX
        };
        if let Some(config) = &cluster.subsets {
            for names in &config.keys {
                for (index, endpoint) in cluster.endpoints.iter().enumerate() {
                    let Some(labels) = endpoint.labels.select(names) else {
                        continue;
                    };
                    match subsets.get(&labels) {
                        Some(group) => members[*group].push(index),
                        None if subsets.len() < limit => {
                            subsets.insert(labels, members.len());
                            members.push(vec![index]);
                        }
                        None => {}
                    }
                }
            }
            fallback = match &config.fallback {
                SubsetFallback::None => None,
                SubsetFallback::Any => Some(Self::ALL),
                SubsetFallback::Default(labels) => {
                    let all = cluster.endpoints.iter().enumerate();
                    let chosen = all.filter(|(_, endpoint)| labels.is_subset_of(&endpoint.labels));
                    members.push(chosen.map(|(index, _)| index).collect());
                    Some(members.len() - 1)
                }
            };
        }
        let group =
            |members: &Vec<usize>| Eligible::from_indices(cluster, members, availability, zone);
        Self {
            list: members.iter().map(group).collect(),
            subsets: Arc::new(subsets),
            fallback,
            availability: availability.clone(),
        }
    }

    /// The index of the group for requests that select `subset`, or `None` if there are no
    /// endpoints for them.
    pub fn index_of(&self, subset: Option<&Labels>) -> Option<usize> {
        match subset {
            None => Some(Self::ALL),
            Some(labels) => self.subsets.get(labels).copied().or(self.fallback),
        }
    }

    /// The group at this index.
    pub fn group(&self, number: usize) -> Option<&Eligible> {
        self.list.get(number)
    }

    /// All groups, in index order.
    pub fn iter(&self) -> impl Iterator<Item = &Eligible> {
        self.list.iter()
    }

    /// Whether the endpoint at `index` is kept out of the group for `subset` until it passes a
    /// health check.
    pub fn is_held(&self, subset: Option<&Labels>, index: usize) -> bool {
        let group = self.index_of(subset).and_then(|number| self.group(number));
        let is_used = |group: &Eligible| group.indices().any(|used| used == index);
        self.availability.is_held(index) && !group.is_some_and(is_used)
    }

    /// Whether the endpoint at `index` is healthy and not ejected.
    pub fn is_available(&self, index: usize) -> bool {
        self.availability.is_available(index)
    }

    /// Whether this node cannot reach the endpoint at `index`.
    pub fn is_unreachable(&self, index: usize) -> bool {
        self.availability.is_unreachable(index)
    }

    /// Whether these groups were built with this availability, and so need no rebuild.
    pub fn is_current(&self, availability: &Availability) -> bool {
        self.availability == *availability
    }
}
