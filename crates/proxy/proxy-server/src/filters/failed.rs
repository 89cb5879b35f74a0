//! Takes the place of a filter that could not be started. It fails closed, unless it is a
//! plugin with `fail_open`.

use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;

use http::StatusCode;
use proxy_filters::{
    ConnectionDecision, Decision, Filter, FilterFactory, Flag, MetricSink, Reply, Request,
    WorkerContext,
};

const RULE: &str = "failed to start";

#[derive(Clone, Copy, Default)]
pub(super) struct Failed {
    pub(super) fails_open: bool,
}

impl FilterFactory for Failed {
    fn for_worker(self: Arc<Self>, _: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(*self)
    }

    fn metrics(&self, _: &mut dyn MetricSink) {}
}

impl Filter for Failed {
    fn on_request<'a>(&'a self, _: &'a mut dyn Request) -> Decision<'a> {
        if self.fails_open {
            return Decision::Continue;
        }
        let (status, message) = (
            StatusCode::INTERNAL_SERVER_ERROR,
            "a filter failed to start",
        );
        Decision::Reply(Reply::reject(status, Flag::Failed, RULE, message))
    }

    fn on_connection(&self, _: IpAddr) -> ConnectionDecision {
        ConnectionDecision::Reject(RULE.into())
    }
}
