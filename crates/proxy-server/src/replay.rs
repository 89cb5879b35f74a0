//! Runs the traffic sample through two configs, and reports the difference.
//!
//! It parses, routes and authorizes with the functions that serve real traffic, and leaves all I/O
//! to [`NodeState`].
//! Each module imports only those before it in this list:
//!
//! - `trace`: what one config does with one shape.
//! - [`request`]: matching on a request of which some values are unknown.
//! - [`filters`], [`routing`], [`listener`], [`call`]: the steps that fill in a trace.
//! - [`upstream`], [`compare`]: the differences between two traces.
//! - [`rows`]: sums the differences up.

mod call;
mod compare;
mod filters;
mod listener;
mod request;
mod routing;
mod rows;
mod trace;
mod upstream;

use mesh_report::report::NodeImpact;
use proxy_config::compiled::CompiledConfig;

use crate::sample::Sample;
use crate::sample::shape::{Shape, Source};
use compare::Comparison;
use rows::Rows;
pub(crate) use trace::{Certificate, NodeState};
use trace::{End, Trace};
use upstream::Upstreams;

/// What replacing `old` with `new` would do to the traffic in `sample`.
pub(crate) fn replay(
    sample: &Sample,
    old: &CompiledConfig,
    new: &CompiledConfig,
    node: &dyn NodeState,
) -> NodeImpact {
    let (upstreams, mut rows) = (Upstreams::new(old, new, node), Rows::default());
    let mut total = sample.failed + sample.overflowed;
    for group in &sample.groups {
        let weight = group.count as f64 / group.shapes.len() as f64;
        let mut sources = group.shapes.iter().map(|shape| &shape.source);
        if !sources.any(|source| matches!(source, Source::Inbound(_))) {
            total += group.count;
        }
        for shape in &group.shapes {
            // It may have succeeded under an earlier config only.
            let before = trace(shape, old, node);
            let served = upstreams.served(&before);
            if served.is_empty() {
                continue;
            }
            let comparison = Comparison {
                old: &before,
                new: &trace(shape, new, node),
                served: &served,
                upstreams: &upstreams,
            };
            rows.add(&comparison, weight);
        }
    }
    NodeImpact {
        is_sampling: true,
        span_secs: sample.span_secs,
        total,
        ..rows.finish(sample.overflowed)
    }
}

fn trace<'a>(shape: &'a Shape, config: &'a CompiledConfig, node: &'a dyn NodeState) -> Trace<'a> {
    let mut trace = Trace::new(shape, config, node);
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
