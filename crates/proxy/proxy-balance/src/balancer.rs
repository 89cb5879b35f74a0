//! The load balancing algorithms. Each worker has its own balancer and seed for a cluster.

use std::time::Duration;

use proxy_config::compiled::{Balance, Cluster, SlowStart};
use rand::{Rng, RngExt};

use crate::consistent_hash::HashTable;
use crate::edf::{EdfScheduler, ONE_STEP};
use crate::eligible::{Eligible, Level};
use crate::hosts::{Host, Hosts};
use crate::slow_start::{FULL_WEIGHT, factor};

/// Picks endpoints of one cluster.
#[derive(Debug)]
pub struct Balancer {
    balance: Balance,
    slow_start: Option<SlowStart>,
    /// Caps an endpoint's in-flight requests at this percentage of its fair share.
    hash_balance_factor: Option<u32>,
    seed: u64,
    /// One scheduler per priority level.
    schedules: Vec<EdfScheduler>,
}

/// The current load of a cluster's endpoints, by index. It is also implemented for a closure that
/// returns the active request count, for algorithms that ignore time.
pub trait Load {
    /// The number of requests in flight.
    fn active(&self, index: usize) -> u32;

    /// The estimated time to the response headers, in seconds ([`Ewma`](crate::Ewma)).
    fn response_time(&self, _index: usize) -> f64 {
        1.0
    }

    /// How long the endpoint has been eligible.
    fn age(&self, _index: usize) -> Duration {
        Duration::MAX
    }

    /// The lowest age of any endpoint.
    fn youngest(&self) -> Duration {
        Duration::MAX
    }
}

impl<F: Fn(usize) -> u32> Load for F {
    fn active(&self, index: usize) -> u32 {
        self(index)
    }
}

/// The per-request inputs to [`Balancer::pick`].
#[derive(Debug, Clone, Copy, Default)]
pub struct PickContext<'a> {
    /// The request's hash key, for hashing balancers.
    pub key: Option<u64>,
    /// The endpoints of earlier attempts. They are picked only if no other is eligible.
    pub avoid: &'a [usize],
}

impl Balancer {
    /// Creates a balancer for `cluster`. Different seeds keep a node's workers from picking the
    /// same endpoints at the same time; equal seeds give equal picks.
    pub fn new(cluster: &Cluster, seed: u64) -> Self {
        Self {
            balance: cluster.balance,
            slow_start: cluster.slow_start,
            hash_balance_factor: cluster.hash_balance_factor,
            seed,
            schedules: Vec::new(),
        }
    }

    /// Returns the index of the endpoint for the next request, or `None` if none is eligible.
    /// `eligible` must belong to this balancer's cluster.
    ///
    /// - *Round robin* interleaves endpoints evenly, in proportion to their weights.
    /// - *Random* picks in proportion to the weights.
    /// - *Least request* picks two distinct endpoints at random and takes the less loaded one ("The
    ///   power of two choices", Mitzenmacher, 2001). If weights differ or an endpoint is in slow
    ///   start, it uses weighted round robin in which an endpoint waits (active + 1)/weight for its
    ///   next pick, so that an idle cluster is still balanced by weight. Both follow Envoy.
    /// - *Peak EWMA* picks two in proportion to the weights and takes the one with the lower
    ///   product of response time and load ("Beyond Round Robin", Buoyant, 2016).
    /// - *Ring hash*, *Maglev* and *IP hash* look the key up in a table of eligible endpoints;
    ///   without a key they use a random one, as Envoy does. With bounded loads, an endpoint at its
    ///   limit is skipped for the next in the table ("Consistent Hashing with Bounded Loads",
    ///   Mirrokni, Thorup and Zadimoghaddam, 2018).
    ///
    /// A pick takes constant time, or logarithmic time with unequal weights, round robin or a ring.
    /// It is linear only with `avoid` or bounded loads.
    pub fn pick(
        &mut self,
        eligible: &Eligible,
        load: &impl Load,
        rng: &mut (impl Rng + ?Sized),
        context: PickContext<'_>,
    ) -> Option<usize> {
        let key = context.key.filter(|_| self.balance.is_hashing());
        let (level_index, level) = eligible.level(key, context.avoid, rng)?;
        if let [only] = **level.hosts.list() {
            return Some(only.index);
        }
        let uses_scheduler = match self.balance {
            Balance::RoundRobin => true,
            Balance::LeastRequest => !level.hosts.is_uniform() || self.is_ramping(load),
            _ => false,
        };
        if uses_scheduler {
            return self.pick_scheduled(level_index, level, load, context.avoid);
        }
        if let Some(table) = &level.table {
            let key = key.unwrap_or_else(|| rng.random());
            let bound = self
                .hash_balance_factor
                .map(|percent| LoadBound::new(percent, &level.hosts, load));
            let is_full = |index| {
                bound
                    .as_ref()
                    .is_some_and(|bound| bound.is_reached(index, load))
            };
            return look_up(table, &level.hosts, key, context.avoid, is_full);
        }
        let rest;
        let hosts = if context.avoid.is_empty() {
            &level.hosts
        } else {
            rest = level.hosts.without(context.avoid);
            &rest
        };
        match self.balance {
            Balance::LeastRequest => best_of_two(hosts, rng, |host| load.active(host.index)),
            Balance::PeakEwma => {
                let mean = hosts.mean_weight();
                best_of_two(hosts, rng, |host| cost(load, host, mean))
            }
            _ => hosts.pick_random(rng).map(|host| host.index),
        }
    }

    fn is_ramping(&self, load: &impl Load) -> bool {
        let window = self.slow_start.map(|slow_start| slow_start.window);
        window.is_some_and(|window| load.youngest() < window)
    }

    fn pick_scheduled(
        &mut self,
        level_index: usize,
        level: &Level,
        load: &impl Load,
        avoid: &[usize],
    ) -> Option<usize> {
        let ramping = self.slow_start.filter(|_| self.is_ramping(load));
        let by_load = self.balance == Balance::LeastRequest;
        let wait = |index: usize| {
            let busy = if by_load { load.active(index) } else { 0 };
            let steps = (u64::from(busy) + 1) * ONE_STEP;
            match &ramping {
                Some(slow_start) => {
                    let factor = u64::from(factor(slow_start, load.age(index)));
                    steps * u64::from(FULL_WEIGHT) / factor
                }
                None => steps,
            }
        };
        while self.schedules.len() <= level_index {
            self.schedules.push(EdfScheduler::new(self.seed));
        }
        self.schedules[level_index].next(level.hosts.list(), wait, avoid)
    }
}

/// The peak EWMA cost: response time scaled by the endpoint's load relative to its weight.
fn cost(load: &impl Load, host: Host, mean_weight: f64) -> f64 {
    let queue = f64::from(load.active(host.index)) * mean_weight / f64::from(host.weight);
    load.response_time(host.index) * (1.0 + queue)
}

/// Picks two hosts at random and returns the cheaper one.
fn best_of_two<C: PartialOrd>(
    hosts: &Hosts,
    rng: &mut (impl Rng + ?Sized),
    cost: impl Fn(Host) -> C,
) -> Option<usize> {
    let (first, second) = hosts.pick_two(rng)?;
    Some(if cost(second) < cost(first) {
        second.index
    } else {
        first.index
    })
}

/// The per-endpoint limit of consistent hashing with bounded loads.
struct LoadBound<'a> {
    /// The limit for all endpoints together: slightly more than the requests in flight.
    capacity: u64,
    hosts: &'a Hosts,
}

impl<'a> LoadBound<'a> {
    fn new(percent: u32, hosts: &'a Hosts, load: &impl Load) -> Self {
        let busy = |host: &Host| u64::from(load.active(host.index));
        let total: u64 = hosts.list().iter().map(busy).sum();
        Self {
            capacity: ((total + 1) * u64::from(percent)).div_ceil(100),
            hosts,
        }
    }

    fn is_reached(&self, index: usize, load: &impl Load) -> bool {
        let share = |weight: u32| {
            let total = u128::from(self.hosts.total_weight().max(1));
            (u128::from(self.capacity) * u128::from(weight)).div_ceil(total)
        };
        let weight = self.hosts.weight(index);
        weight.is_some_and(|weight| u128::from(load.active(index)) >= share(weight).max(1))
    }
}

fn look_up(
    table: &HashTable,
    hosts: &Hosts,
    key: u64,
    avoid: &[usize],
    is_full: impl Fn(usize) -> bool,
) -> Option<usize> {
    let ignores_avoid = avoid.is_empty() || !hosts.has_other_than(avoid);
    let accepts = |owner: u32| ignores_avoid || !avoid.contains(&(owner as usize));
    let owner = table
        .find(key, |owner| accepts(owner) && !is_full(owner as usize))
        // Overloading an endpoint is better than failing the request.
        .or_else(|| table.find(key, accepts));
    owner.map(|owner| owner as usize)
}
