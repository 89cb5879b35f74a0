//! The eligible endpoints of one priority level, prepared for fast weighted random picks.
//!
//! Rebuilt when config or health changes, never per request.

use std::sync::Arc;

use rand::{Rng, RngExt};

/// A list of eligible endpoints. Cheap to clone.
#[derive(Debug, Clone)]
pub(crate) struct Hosts {
    /// Sorted by index.
    list: Arc<[Host]>,
    total: u64,
    /// All weights are the same.
    uniform: bool,
}

/// One eligible endpoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Host {
    /// Its index in the cluster's endpoints.
    pub(crate) index: usize,
    /// Its weight; at least 1.
    pub(crate) weight: u32,
    /// The sum of the weights up to and including this host.
    cumulative_weight: u64,
}

impl Hosts {
    /// Builds the list from pairs of index and weight.
    pub(crate) fn new(weighted: impl Iterator<Item = (usize, u32)>) -> Self {
        let mut total = 0;
        let list: Arc<[Host]> = weighted
            .map(|(index, weight)| {
                let weight = weight.max(1);
                total += u64::from(weight);
                Host {
                    index,
                    weight,
                    cumulative_weight: total,
                }
            })
            .collect();
        let uniform = list.windows(2).all(|pair| pair[0].weight == pair[1].weight);
        Self {
            list,
            total,
            uniform,
        }
    }

    pub(crate) fn list(&self) -> &Arc<[Host]> {
        &self.list
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    pub(crate) fn is_uniform(&self) -> bool {
        self.uniform
    }

    /// The sum of the weights.
    pub(crate) fn total_weight(&self) -> u64 {
        self.total
    }

    /// The weight of the endpoint at `index`, if it is in the list.
    pub(crate) fn weight(&self, index: usize) -> Option<u32> {
        let at = self.list.binary_search_by_key(&index, |host| host.index);
        at.ok().map(|at| self.list[at].weight)
    }

    pub(crate) fn mean_weight(&self) -> f64 {
        self.total as f64 / self.list.len().max(1) as f64
    }

    /// Whether any host is outside `avoid`.
    pub(crate) fn has_other_than(&self, avoid: &[usize]) -> bool {
        self.list.iter().any(|host| !avoid.contains(&host.index))
    }

    /// The hosts outside `avoid`, or all of them if none is. Takes linear time, which only retries
    /// pay.
    pub(crate) fn without(&self, avoid: &[usize]) -> Self {
        let kept = self.list.iter().filter(|host| !avoid.contains(&host.index));
        let rest = Self::new(kept.map(|host| (host.index, host.weight)));
        if rest.is_empty() { self.clone() } else { rest }
    }

    /// Picks a host at random, in proportion to the weights.
    pub(crate) fn pick_random(&self, rng: &mut (impl Rng + ?Sized)) -> Option<Host> {
        if self.is_empty() {
            return None;
        }
        let position = if self.uniform {
            rng.random_range(0..self.list.len())
        } else {
            let draw = rng.random_range(0..self.total);
            self.list
                .partition_point(|host| host.cumulative_weight <= draw)
        };
        Some(self.list[position])
    }

    /// Picks two hosts at random. With equal weights they are distinct, unless there is only one.
    /// With unequal weights the picks are independent and may coincide.
    pub(crate) fn pick_two(&self, rng: &mut (impl Rng + ?Sized)) -> Option<(Host, Host)> {
        let count = self.list.len();
        if !self.uniform || count < 2 {
            return Some((self.pick_random(rng)?, self.pick_random(rng)?));
        }
        let first = rng.random_range(0..count);
        // Pick among the others, skipping over `first`.
        let second = rng.random_range(0..count - 1);
        let second = if second < first { second } else { second + 1 };
        Some((self.list[first], self.list[second]))
    }
}
