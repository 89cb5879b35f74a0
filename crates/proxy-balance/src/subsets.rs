//! The endpoints of a cluster in groups: all of them, and each subset by label.
//!
//! Owns which endpoints are in which group, and which group a request gets. Never chooses among the
//! endpoints of a group: each is an [`Eligible`] of its own.

use std::collections::HashMap;
use std::sync::Arc;

use proxy_config::compiled::{Cluster, Labels, SubsetFallback};

use crate::{Availability, Eligible};

/// A cluster has at most so many subsets, and so many if each has a table of its own; of further ones
/// that endpoints register with, requests fall back.
const SUBSETS_MAX: usize = 1024;
const TABLES_MAX: usize = 64;

/// The groups of one cluster, as of one config and one health view. Cheap to clone. The numbers of
/// groups follow from the cluster alone, so they stay while health changes.
#[derive(Debug, Clone)]
pub struct EndpointGroups {
    list: Arc<[Eligible]>,
    /// The numbers of the subsets.
    subsets: Arc<HashMap<Labels, usize>>,
    fallback: Option<usize>,
    availability: Availability,
}

impl EndpointGroups {
    /// The number of the group of all endpoints.
    pub const ALL: usize = 0;

    /// The groups of `cluster` on a node of this zone. Panic is each group's own: a subset that is
    /// nearly all unhealthy uses all of its endpoints, never those of another.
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

    /// The number of the group for requests that want this subset, if any; `None`: there is no
    /// endpoint for them.
    pub fn index_of(&self, subset: Option<&Labels>) -> Option<usize> {
        match subset {
            None => Some(Self::ALL),
            Some(labels) => self.subsets.get(labels).copied().or(self.fallback),
        }
    }

    /// The group of this number.
    pub fn group(&self, number: usize) -> Option<&Eligible> {
        self.list.get(number)
    }

    /// All of them, ascending by number.
    pub fn iter(&self) -> impl Iterator<Item = &Eligible> {
        self.list.iter()
    }

    /// Whether the endpoint at `place` is kept out of the group for `subset` until it passes a probe.
    pub fn is_held(&self, subset: Option<&Labels>, index: usize) -> bool {
        let group = self.index_of(subset).and_then(|number| self.group(number));
        let is_used = |group: &Eligible| group.indices().any(|used| used == index);
        self.availability.is_held(index) && !group.is_some_and(is_used)
    }

    /// Whether this is still true of the same cluster when its endpoints are as fit as this: then
    /// nothing need be made anew.
    pub fn is_current(&self, availability: &Availability) -> bool {
        self.availability == *availability
    }
}
