//! The `fault` filter: delays or aborts a share of the requests until it expires.

#[cfg(test)]
mod tests;

use std::rc::Rc;
use std::sync::Arc;
use std::time::SystemTime;

use http::StatusCode;
use proxy_config::filter::FilterId;
use proxy_config::filter::fault::{Abort, Fault, GrpcCode};
use proxy_config::resource::Percent;

use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter};
use crate::api::metrics::{Metric, MetricSink, MetricValue, Results};
use crate::api::reply::{Flag, Reply};
use crate::api::request::Request;
use crate::node::NodeContext;
use crate::permits::Permits;

const ACTIVE: Metric = Metric {
    name: "fault_active",
    help: "1 until the fault expires, then 0",
};
const DELAYED: Metric = Metric {
    name: "fault_delayed_requests",
    help: "Requests that the fault is delaying now",
};

pub(crate) fn start(
    _id: &Arc<FilterId>,
    settings: &Arc<Fault>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let names = [
        "aborted",
        "delayed",
        "delayed_and_aborted",
        "overflow",
        "passed",
        "expired",
    ];
    Ok(Arc::new(FaultFactory {
        settings: settings.clone(),
        expires_at: settings.expires_at(SystemTime::now()),
        delays: Permits::new(settings.delay.map_or(0, |delay| delay.max_active)),
        results: Results::new(names, node.workers),
    }))
}

struct FaultFactory {
    settings: Arc<Fault>,
    /// By the wall clock, which is the only one that nodes have in common.
    expires_at: Option<SystemTime>,
    delays: Permits,
    results: Results<6>,
}

impl FaultFactory {
    fn is_active(&self) -> bool {
        is_active(self.expires_at, SystemTime::now)
    }
}

impl FilterFactory for FaultFactory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(FaultFilter {
            shared: self,
            worker: worker.index,
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
        sink.report(&ACTIVE, &[], MetricValue::Gauge(self.is_active().into()));
        sink.report(
            &DELAYED,
            &[],
            MetricValue::Gauge(self.delays.in_use().into()),
        );
    }
}

struct FaultFilter {
    shared: Arc<FaultFactory>,
    worker: usize,
}

impl Filter for FaultFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let (shared, settings) = (&self.shared, &self.shared.settings);
        let count = |result| shared.results.count(self.worker, result);
        if !shared.is_active() {
            count("expired");
            return Decision::Continue;
        }
        if (settings.conditions.as_ref()).is_some_and(|it| !request.matches(it)) {
            count("passed");
            return Decision::Continue;
        }
        let abort = settings.abort.filter(|abort| is_sampled(abort.percent));
        let delay = settings.delay.filter(|delay| is_sampled(delay.percent));
        let permit = delay.and_then(|_| shared.delays.try_acquire());
        count(match (&permit, abort) {
            (Some(_), Some(_)) => "delayed_and_aborted",
            (Some(_), None) => "delayed",
            (None, Some(_)) => "aborted",
            (None, None) if delay.is_some() => "overflow",
            (None, None) => "passed",
        });
        let decide = move || abort.map_or(Decision::Continue, |it| Decision::Reply(reply(it)));
        let Some((delay, permit)) = delay.zip(permit) else {
            return decide();
        };
        request.log().was_delayed = true;
        Decision::Wait(Box::pin(async move {
            tokio::time::sleep(delay.duration).await;
            drop(permit);
            decide()
        }))
    }
}

pub(crate) fn is_active(expires_at: Option<SystemTime>, now: impl FnOnce() -> SystemTime) -> bool {
    expires_at.is_none_or(|end| now() < end)
}

fn is_sampled(percent: Percent) -> bool {
    rand::random_ratio(percent.millionths(), Percent::WHOLE)
}

fn reply(abort: Abort) -> Box<Reply> {
    let status = StatusCode::from_u16(abort.status).expect("validation checks the status");
    let mut reply = Reply::reject(status, Flag::FaultInjected, "abort", "fault filter abort");
    reply.grpc_status = abort.grpc_status.map(GrpcCode::number);
    reply
}
