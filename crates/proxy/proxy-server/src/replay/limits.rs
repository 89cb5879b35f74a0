//! Sums the sampled requests by the bucket that they would take from under the new config.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use mesh_report::report::{Arrivals, Demand};
use proxy_config::filter::rate_limit::{RateLimitScope, RequestRate};
use proxy_filters::predict::Charge;

use super::trace::Trace;
use crate::sample::Group;
use crate::sample::shape::Shape;

/// How many buckets a node reports. Those with the most demand come first.
const BUCKETS_MAX: usize = 32;

#[derive(Default)]
pub(super) struct Limits<'a> {
    buckets: BTreeMap<u64, Bucket<'a>>,
    /// The waiting times of the current group's shapes, by their bucket.
    waits: BTreeMap<u64, Vec<Duration>>,
}

pub(super) struct Bucket<'a> {
    charge: Charge<'a>,
    pub(super) demand: Demand,
    /// The shapes that get a tighter limit than they have today, with their weights.
    pub(super) shapes: Vec<(&'a Shape, f64)>,
    has_tighter_rate: bool,
    has_tighter_concurrency: bool,
    /// The responses that are being sent now.
    open: f64,
    /// The time that all requests together waited for their responses, and the longest wait.
    waited_secs: f64,
    longest_wait: Duration,
}

impl<'a> Limits<'a> {
    pub(super) fn add(&mut self, old: &Trace<'a>, new: &Trace<'a>, weight: f64) {
        let Some(request) = new.shape.request() else {
            return;
        };
        for charge in &new.filters.charges {
            let Some(id) = charge.bucket else { continue };
            self.waits.entry(id).or_default().push(request.waited);
            let bucket = self
                .buckets
                .entry(id)
                .or_insert_with(|| Bucket::new(*charge));
            // A limit with fewer parts in its key counts at least the same requests. An unchanged
            // filter is new to a request that it puts in another bucket.
            let mut today = old.filters.charges.iter().filter(|it| {
                it.settings
                    .by
                    .iter()
                    .all(|part| charge.settings.by.contains(part))
                    && (it.filter.id != charge.filter.id
                        || it.filter.kind != charge.filter.kind
                        || it.bucket.is_none_or(|old| old == id))
            });
            let rate = charge.quota.rate.is_some_and(|new| {
                let as_wide = today
                    .clone()
                    .filter(|it| is_shared(it) || !is_shared(charge));
                let mut rates = as_wide.filter_map(|it| it.quota.rate);
                !rates.any(|old| old.burst <= new.burst && token_nanos(old) >= token_nanos(new))
            });
            let concurrency = charge.quota.concurrent.is_some_and(|new| {
                !today.any(|it| it.quota.concurrent.is_some_and(|old| old <= new))
            });
            bucket.has_tighter_rate |= rate;
            bucket.has_tighter_concurrency |= concurrency;
            if rate || concurrency {
                bucket.shapes.push((new.shape, weight));
            }
        }
    }

    /// Divides the requests of `group` among the buckets of the shapes that were just added.
    pub(super) fn end_group(&mut self, group: &Group) {
        for (id, waits) in std::mem::take(&mut self.waits) {
            let Some(bucket) = self.buckets.get_mut(&id) else {
                continue;
            };
            let (own, all) = (waits.len() as f64, group.shapes.len() as f64);
            let is_exact = group.count <= group.shapes.len() as u64
                || (group.is_one_client && waits.len() == group.shapes.len());
            let share = match is_exact || bucket.charge.settings.by.is_empty() {
                true => own / all,
                // Among many clients, one or two examples of a key show nothing about its rate.
                false => own / all * (own - 2.0).max(0.0) / (all - 2.0).max(1.0),
            };
            bucket.demand.include(group.arrivals.map(|it| Arrivals {
                count: (it.count as f64 * share).round() as u64,
                ..it
            }));
            // One slow example must not stand for an eighth of the requests.
            let wait = waits.into_iter().min().unwrap_or_default();
            bucket.open += group.open as f64 * share;
            bucket.waited_secs += group.count as f64 * share * wait.as_secs_f64();
            bucket.longest_wait = bucket.longest_wait.max(wait);
        }
    }

    /// The buckets that are exceeded, or may be with the requests of other nodes.
    pub(super) fn finish(self) -> Vec<(u64, Bucket<'a>)> {
        let mut buckets = Vec::from_iter(self.buckets);
        buckets.retain(|(_, it)| it.is_exceeded() || it.is_shared());
        buckets.sort_unstable_by_key(|(_, it)| {
            let used = it.demand.arrivals[0]
                .count
                .saturating_mul(it.demand.token_nanos);
            Reverse((it.is_exceeded(), used))
        });
        buckets.truncate(BUCKETS_MAX);
        buckets
    }
}

impl<'a> Bucket<'a> {
    fn new(charge: Charge<'a>) -> Self {
        let rate = charge.quota.rate;
        Self {
            charge,
            demand: Demand {
                burst: rate.map_or(0, |it| it.burst),
                token_nanos: rate.map_or(0, token_nanos),
                ..Demand::default()
            },
            shapes: Vec::new(),
            has_tighter_rate: false,
            has_tighter_concurrency: false,
            open: 0.0,
            waited_secs: 0.0,
            longest_wait: Duration::ZERO,
        }
    }

    /// Whether other nodes' requests count against a rate that gets tighter.
    pub(super) fn is_shared(&self) -> bool {
        self.has_tighter_rate && is_shared(&self.charge)
    }

    /// Whether this node's requests alone exceed a limit that gets tighter.
    pub(super) fn is_exceeded(&self) -> bool {
        self.exceeded_concurrency().is_some()
            || (self.has_tighter_rate && self.demand.is_exceeded())
    }

    /// The average number of waiting requests follows from Little's law.
    fn exceeded_concurrency(&self) -> Option<u32> {
        let all = self.demand.arrivals[0];
        let lasted = f64::from(all.first_secs.saturating_sub(all.last_secs) + 1);
        let waiting = self.waited_secs / (lasted + self.longest_wait.as_secs_f64());
        let max = self.charge.quota.concurrent?;
        (self.has_tighter_concurrency && waiting.max(self.open) > f64::from(max)).then_some(max)
    }

    /// It names no key and no observed figure, so it is the same on all nodes and in each run.
    pub(super) fn failure_text(&self) -> String {
        let Charge {
            filter,
            settings,
            quota,
            ..
        } = self.charge;
        let rule = match self.exceeded_concurrency() {
            Some(max) => settings.concurrency_rule(max),
            None => quota
                .rate
                .map(|it| settings.rate_rule(it))
                .unwrap_or_default(),
        };
        format!("429: exceeds {rule} in filter {}", filter.id)
    }
}

fn is_shared(charge: &Charge<'_>) -> bool {
    charge.settings.scope == RateLimitScope::Mesh
}

fn token_nanos(rate: RequestRate) -> u64 {
    (rate.per / rate.requests).as_nanos() as u64
}
