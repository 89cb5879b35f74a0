//! Runs the traffic sample through two configs, and reports the difference.
//!
//! It parses, routes and authorizes with the functions that serve real traffic, and leaves all I/O
//! to [`NodeState`].
//! Each module imports only those before it in this list:
//!
//! - `trace`: what one config does with one shape.
//! - [`request`]: matching on a request of which some values are unknown.
//! - [`filters`], [`routing`], [`listener`], [`call`]: the steps that fill in a trace.
//! - [`refusal`], [`upstream`], [`files`], [`redirect`], [`doubts`], [`compare`]: how two traces
//!   differ.
//! - [`limits`]: the demand on each bucket of a rate limit.
//! - [`rows`]: sums the differences up.

mod call;
mod compare;
mod doubts;
mod files;
mod filters;
mod limits;
mod listener;
mod redirect;
mod refusal;
mod request;
mod routing;
mod rows;
mod trace;
mod upstream;

use mesh_report::report::{NodeImpact, Outcome, SharedBucket};
use proxy_config::compiled::CompiledConfig;

use crate::sample::Sample;
use crate::sample::shape::{Shape, Source};
use compare::Comparison;
use limits::Limits;
use redirect::ServedUrls;
use rows::Rows;
pub(crate) use trace::{Certificate, NodeState};
use trace::{End, Failure, Trace};
use upstream::Upstreams;

/// What replacing `old` with `new` would do to the traffic in `sample`.
pub(crate) fn replay(
    sample: &Sample,
    old: &CompiledConfig,
    new: &CompiledConfig,
    node: &dyn NodeState,
) -> NodeImpact {
    let configs = Configs {
        old,
        new,
        node,
        upstreams: Upstreams::new(old, new, node),
        urls: redirect::served_urls(sample),
    };
    let (mut rows, mut limits) = (Rows::default(), Limits::default());
    let mut total = sample.failed + sample.overflowed;
    for group in &sample.groups {
        let weight = group.count as f64 / group.shapes.len() as f64;
        let mut sources = group.shapes.iter().map(|shape| &shape.source);
        if !sources.any(|source| matches!(source, Source::Inbound(_))) {
            total += group.count;
        }
        for shape in &group.shapes {
            if let Some([old, new]) = configs.compare(shape, |both| rows.add(both, weight)) {
                limits.add(&old, &new, weight);
            }
        }
        limits.end_group(group);
    }
    let (mut limited, mut buckets) = (rows.for_same_traffic(), Vec::new());
    for (id, bucket) in limits.finish() {
        let mut pending = rows.for_same_traffic();
        let rows = if bucket.is_exceeded() {
            &mut limited
        } else {
            &mut pending
        };
        let failure = Failure::request(Outcome::ClientError, bucket.failure_text()).deliberate();
        for &(shape, weight) in &bucket.shapes {
            configs.compare(shape, |both| {
                rows.add_differences(both, vec![both.fails(failure.clone())], weight);
            });
        }
        if bucket.is_shared() {
            let (demand, rows) = (bucket.demand, pending.finish(0).rows);
            buckets.push(SharedBucket { id, demand, rows });
        }
    }
    let mut impact = rows.finish(sample.overflowed);
    impact.add_limited(limited.finish(0).rows);
    NodeImpact {
        is_sampling: true,
        span_secs: sample.span_secs,
        total,
        failed: sample.failed,
        buckets,
        ..impact
    }
}

struct Configs<'a> {
    old: &'a CompiledConfig,
    new: &'a CompiledConfig,
    node: &'a dyn NodeState,
    upstreams: Upstreams<'a>,
    urls: ServedUrls<'a>,
}

impl<'a> Configs<'a> {
    /// Returns the old and the new trace, unless the shape succeeded under an earlier config only.
    fn compare(
        &self,
        shape: &'a Shape,
        report: impl FnOnce(&Comparison<'_>),
    ) -> Option<[Trace<'a>; 2]> {
        let old = run(Trace::new(shape, self.old, self.node));
        let served = self.upstreams.served(&old);
        if served.is_empty() {
            return None;
        }
        let new = run(Trace {
            verifier_today: old.filters.verifier,
            ..Trace::new(shape, self.new, self.node)
        });
        report(&Comparison {
            old: &old,
            new: &new,
            served: &served,
            upstreams: &self.upstreams,
            urls: &self.urls,
        });
        Some([old, new])
    }
}

fn run(mut trace: Trace<'_>) -> Trace<'_> {
    let shape = trace.shape;
    let end = match &shape.source {
        Source::Edge => listener::accept(&mut trace),
        Source::Outbound { call, port } => call::send(&mut trace, call, *port),
        Source::Inbound(call) => call::receive(&mut trace, call),
    };
    trace.end = end.unwrap_or_else(End::Fail);
    trace
}

#[cfg(test)]
mod tests;
