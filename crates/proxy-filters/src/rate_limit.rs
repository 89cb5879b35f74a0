//! The `rate_limit` filter: a token bucket for each key, on one node or across the mesh.

mod bucket;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod key;
mod mesh;
mod pacer;
mod table;
#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::sync::Arc;
use std::time::Instant;

use http::{StatusCode, header};
use proxy_config::filter::FilterId;
use proxy_config::filter::rate_limit::{RateLimit, RateLimitScope};

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter};
use crate::api::log::Verdict;
use crate::api::metrics::{Metric, MetricSink, MetricValue, Results};
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::node::NodeContext;
use bucket::{Exceeded, Rate};
use key::KeyHasher;
use mesh::MeshLimit;
use table::Table;

/// gRPC maps a 429 to UNAVAILABLE, which clients retry at once.
const RESOURCE_EXHAUSTED: u16 = 8;

const KEYS: Metric = Metric {
    name: "rate_limit_keys",
    help: "Buckets of a rate limit that are not full",
};
const EVICTIONS: Metric = Metric {
    name: "rate_limit_evictions",
    help: "Buckets that were dropped before they were full, to make space for new keys",
};
const PEER_REQUESTS: Metric = Metric {
    name: "rate_limit_peer_requests",
    help: "Requests that other nodes admitted and reported for a mesh-wide rate limit",
};
const UNREPORTED: Metric = Metric {
    name: "rate_limit_unreported",
    help: "Times that a key's usage was not reported to other nodes, because too many keys waited",
};

pub(crate) fn start(
    id: &Arc<FilterId>,
    settings: &Arc<RateLimit>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let rate = Rate::new(settings.requests, settings.per, settings.burst);
    let rule = settings.rule();
    // Nodes share a limit only while they agree on its settings.
    let description = format!("{id}: {rule}, burst {}", settings.burst);
    let hasher = KeyHasher::new(node.shares.secret(), &description);
    let now = Instant::now();
    let buckets = match settings.scope {
        RateLimitScope::Node => Buckets::Node(rate, Table::new(now)),
        RateLimitScope::Mesh => {
            Buckets::Mesh(MeshLimit::start(hasher.limit_id(), rate, &node.shares, now))
        }
    };
    Ok(Arc::new(Limiter {
        id: id.clone(),
        settings: settings.clone(),
        rule,
        hasher,
        buckets,
        results: Results::new(["allowed", "limited", "would_limit"], node.workers),
    }))
}

struct Limiter {
    id: Arc<FilterId>,
    settings: Arc<RateLimit>,
    rule: String,
    hasher: KeyHasher,
    buckets: Buckets,
    results: Results<3>,
}

enum Buckets {
    Node(Rate, Table<()>),
    Mesh(Arc<MeshLimit>),
}

impl Limiter {
    fn acquire(&self, request: &dyn Request) -> Result<(), Exceeded> {
        let key = self.hasher.key(&self.settings.by, request);
        let now = request.started().into_std();
        match &self.buckets {
            Buckets::Node(rate, table) => {
                table.update(key, now, |slot, now| slot.bucket.try_take(*rate, now))
            }
            Buckets::Mesh(limit) => limit.acquire(key, now),
        }
    }

    fn reject(&self, exceeded: Exceeded) -> Box<Reply> {
        let (status, rule) = (StatusCode::TOO_MANY_REQUESTS, self.rule.clone());
        let mut reply = Reply::reject(status, Flag::RateLimited, rule, "rate limit exceeded");
        let seconds = exceeded.retry_after_seconds();
        reply.headers.insert(header::RETRY_AFTER, seconds.into());
        reply.grpc_status = Some(RESOURCE_EXHAUSTED);
        reply
    }
}

impl FilterFactory for Limiter {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(WorkerLimiter {
            limiter: self,
            worker: worker.index,
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
        let table = match &self.buckets {
            Buckets::Node(_, table) => table.stats(Instant::now()),
            Buckets::Mesh(limit) => {
                let stats = limit.stats(Instant::now());
                let peer_requests = MetricValue::Counter(stats.peer_requests);
                sink.report(&PEER_REQUESTS, &[], peer_requests);
                sink.report(&UNREPORTED, &[], MetricValue::Counter(stats.skipped));
                stats.table
            }
        };
        sink.report(&KEYS, &[], MetricValue::Gauge(table.keys as f64));
        sink.report(&EVICTIONS, &[], MetricValue::Counter(table.evictions));
    }
}

struct WorkerLimiter {
    limiter: Arc<Limiter>,
    worker: usize,
}

impl Filter for WorkerLimiter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let limiter = &*self.limiter;
        let Err(exceeded) = limiter.acquire(request) else {
            limiter.results.count(self.worker, "allowed");
            return Decision::Continue;
        };
        if limiter.settings.dry_run {
            limiter.results.count(self.worker, "would_limit");
            request.log().would_reject.get_or_insert_with(|| Verdict {
                filter: limiter.id.clone(),
                rule: limiter.rule.clone().into(),
            });
            return Decision::Continue;
        }
        limiter.results.count(self.worker, "limited");
        Decision::Reply(limiter.reject(exceeded))
    }
}
