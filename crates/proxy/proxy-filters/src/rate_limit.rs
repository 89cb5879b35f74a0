//! The `rate_limit` filter: a token bucket for each key, on one node or across the mesh, and a
//! count of its requests in flight.

mod bucket;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod headers;
pub(crate) mod key;
mod mesh;
mod pacer;
mod rate;
mod table;
#[cfg(test)]
mod tests;

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;

use bucket::{Exceeded, Nanos};
use http::{HeaderValue, StatusCode, header};
use key::{KeyHasher, parts_id};
use mesh::MeshStats;
use proxy_config::filter::rate_limit::{KeyPart, RateLimit, RateLimitScope};
use proxy_config::filter::{FilterId, FilterKind};
use rate::RateLimiter;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::log::{BucketKey, Verdict};
use crate::api::metrics::{Metric, MetricSink, MetricValue, Results};
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::authorize::policy::{UNKNOWN_CLAIM, matches};
use crate::facts::{Facts, Live, and};
use crate::key_counts::{CountPermit, KeyCounts};
use crate::node::NodeContext;
use crate::shares::ShareExchange;

/// gRPC maps a 429 to UNAVAILABLE, which clients retry at once.
const RESOURCE_EXHAUSTED: u16 = 8;

const KEYS: Metric = Metric {
    name: "rate_limit_keys",
    help: "Buckets of a rate limit that are not full",
};
const IN_FLIGHT: Metric = Metric {
    name: "rate_limit_in_flight",
    help: "Requests that count against a limit on concurrent requests",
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
    let state = Arc::new(State {
        id: id.clone(),
        shares: node.shares.clone(),
        in_flight: KeyCounts::default(),
        results: Results::new(["allowed", "limited", "would_limit"], node.workers),
    });
    Ok(Limiter::new(state, settings, &[]))
}

/// What survives any change of the settings.
struct State {
    id: Arc<FilterId>,
    shares: Arc<ShareExchange>,
    in_flight: KeyCounts,
    results: Results<3>,
}

struct Limiter {
    state: Arc<State>,
    settings: Arc<RateLimit>,
    /// Those of each plan, and then the filter's own.
    limits: Box<[Limits]>,
    limits_concurrency: bool,
    /// The id of `by` and its hasher, if the traffic sample cannot keep the values that it names.
    sampled_key: Option<(u64, KeyHasher)>,
}

struct Limits {
    rate: Option<Arc<RateLimiter>>,
    concurrency: Option<Concurrency>,
}

struct Concurrency {
    max: u32,
    rule: String,
    hasher: KeyHasher,
}

impl Limiter {
    /// Takes over the buckets of the rates in `previous` that have not changed.
    fn new(state: Arc<State>, settings: &Arc<RateLimit>, previous: &[Limits]) -> Arc<Self> {
        let start_rate = |rule: String, rate| {
            let mut running = previous.iter().flat_map(|it| &it.rate);
            match running.find(|it| it.rule == rule && it.settings == rate) {
                Some(unchanged) => unchanged.clone(),
                None => RateLimiter::start(&state.id, rule, rate, settings.scope, &state.shares),
            }
        };
        let plans = settings
            .plans
            .iter()
            .map(|plan| (plan.quota, format!(" (plan {})", plan.name)));
        let quotas = plans.chain([(settings.quota, String::new())]);
        let limits = quotas.map(|(quota, plan)| Limits {
            rate: quota
                .rate
                .map(|rate| start_rate(settings.rate_rule(rate) + &plan, rate)),
            concurrency: quota.concurrent.map(|max| Concurrency {
                max,
                rule: settings.concurrency_rule(max) + &plan,
                hasher: KeyHasher::new(state.shares.secret(), &plan),
            }),
        });
        let limits: Box<[Limits]> = limits.collect();
        let is_hidden = |it: &KeyPart| matches!(it, KeyPart::Header(_) | KeyPart::Claim(_));
        let sampled_key = settings.by.iter().any(is_hidden).then(|| {
            (
                parts_id(&settings.by),
                KeyHasher::new(state.shares.secret(), "sample"),
            )
        });
        Arc::new(Self {
            sampled_key,
            state,
            settings: settings.clone(),
            limits_concurrency: limits.iter().any(|it| it.concurrency.is_some()),
            limits,
        })
    }
}

/// The position of a request's plan, or the number of plans if it has none. `Some(None)` if its
/// client is exempt, and `None` if that depends on an unknown fact.
pub(crate) fn select(settings: &RateLimit, facts: &impl Facts) -> Option<Option<usize>> {
    if settings.exempt.contains(facts.client()?) {
        return Some(None);
    }
    for (index, plan) in settings.plans.iter().enumerate() {
        let is_listed = and(Some(true), plan.users.as_ref(), |users| {
            facts.with_user(|user| user.is_some_and(|it| users.contains(it)))
        });
        if and(is_listed, plan.rule.as_ref(), |it| matches(it, facts))? {
            return Some(Some(index));
        }
    }
    Some(Some(settings.plans.len()))
}

impl FilterFactory for Limiter {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        WorkerLimiter::new(self, worker.index)
    }

    fn reconfigure(&self, settings: &FilterKind) -> Option<Arc<dyn FilterFactory>> {
        let FilterKind::RateLimit(new) = settings else {
            return None;
        };
        // Enforcement after a dry run starts with full buckets.
        let is_same_mode = (new.scope, new.dry_run) == (self.settings.scope, self.settings.dry_run);
        let previous = if is_same_mode { &*self.limits } else { &[] };
        Some(Self::new(self.state.clone(), new, previous))
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        use MetricValue::{Counter, Gauge};
        self.state.results.report(sink);
        let rates = self.limits.iter().flat_map(|it| &it.rate);
        let stats = Vec::from_iter(rates.map(|it| it.stats()));
        let sum = |figure: fn(&MeshStats) -> u64| stats.iter().map(figure).sum::<u64>();
        if self.settings.scope == RateLimitScope::Mesh {
            sink.report(&PEER_REQUESTS, &[], Counter(sum(|it| it.peer_requests)));
            sink.report(&UNREPORTED, &[], Counter(sum(|it| it.skipped)));
        }
        sink.report(&KEYS, &[], Gauge(sum(|it| it.table.keys as u64) as f64));
        sink.report(&EVICTIONS, &[], Counter(sum(|it| it.table.evictions)));
        if self.limits_concurrency {
            sink.report(&IN_FLIGHT, &[], Gauge(self.state.in_flight.total().into()));
        }
    }
}

/// With `concurrent` or `headers`, each request has its own. Otherwise the cells stay empty.
struct WorkerLimiter {
    limiter: Arc<Limiter>,
    worker: usize,
    /// The request owns its filters, so this is released however the request ends.
    permit: Cell<Option<CountPermit>>,
    /// The index of the request's limits, and the state of its bucket.
    bucket: Cell<Option<(usize, Result<Nanos, Exceeded>)>>,
}

struct Rejection<'a> {
    rule: &'a str,
    retry_after_seconds: u64,
}

impl WorkerLimiter {
    fn new(limiter: Arc<Limiter>, worker: usize) -> Rc<Self> {
        Rc::new(Self {
            limiter,
            worker,
            permit: Cell::default(),
            bucket: Cell::default(),
        })
    }

    /// A rejected request takes neither a permit nor a token.
    fn admit(&self, request: &dyn Request) -> Result<(), Rejection<'_>> {
        let (limiter, by) = (&*self.limiter, &self.limiter.settings.by);
        if let Some((parts, hasher)) = &limiter.sampled_key {
            let (parts, key) = (*parts, hasher.key(by, request));
            request.log().bucket = Some(BucketKey { parts, key });
        }
        let Some(selected) = select(&limiter.settings, &Live::new(request)) else {
            // Any other plan could be more generous than the client's own.
            return Err(Rejection {
                rule: UNKNOWN_CLAIM,
                retry_after_seconds: 60,
            });
        };
        let Some(index) = selected else {
            return Ok(());
        };
        let (Limits { rate, concurrency }, mut permit) = (&limiter.limits[index], None);
        if let Some(Concurrency { max, rule, hasher }) = concurrency {
            permit = limiter
                .state
                .in_flight
                .acquire(hasher.key(by, request), *max);
            if permit.is_none() {
                return Err(Rejection {
                    rule,
                    retry_after_seconds: 1,
                });
            }
        }
        if let Some(rate) = rate {
            let bucket = rate.acquire(by, request);
            if limiter.settings.headers {
                self.bucket.set(Some((index, bucket)));
            }
            bucket.map_err(|exceeded| Rejection {
                rule: &rate.rule,
                retry_after_seconds: exceeded.retry_after_seconds(),
            })?;
        }
        self.permit.set(permit);
        Ok(())
    }
}

impl Filter for WorkerLimiter {
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        match self.limiter.limits_concurrency || self.limiter.settings.headers {
            true => Some(Self::new(self.limiter.clone(), self.worker)),
            false => None,
        }
    }

    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let State { id, results, .. } = &*self.limiter.state;
        let Err(rejection) = self.admit(request) else {
            results.count(self.worker, "allowed");
            return Decision::Continue;
        };
        let rule = rejection.rule.to_owned();
        if self.limiter.settings.dry_run {
            results.count(self.worker, "would_limit");
            request.log().would_reject.get_or_insert_with(|| Verdict {
                filter: id.clone(),
                rule: rule.into(),
            });
            return Decision::Continue;
        }
        results.count(self.worker, "limited");
        let (status, seconds) = (StatusCode::TOO_MANY_REQUESTS, rejection.retry_after_seconds);
        let mut reply = Reply::reject(status, Flag::RateLimited, rule, "rate limit exceeded");
        reply
            .headers
            .insert(header::RETRY_AFTER, HeaderValue::from(seconds));
        reply.grpc_status = Some(RESOURCE_EXHAUSTED);
        Decision::Reply(reply)
    }

    fn on_response<'a>(
        &'a self,
        _: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        if let Some((index, bucket)) = self.bucket.get()
            && let Some(rate) = &self.limiter.limits[index].rate
        {
            rate.headers.write(bucket, response.headers);
        }
        Decision::Continue
    }
}
