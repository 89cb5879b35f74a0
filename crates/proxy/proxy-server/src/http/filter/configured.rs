//! The stage for one entry of `filters`. It translates the filter's replies, and records which
//! filter sent them.

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};

use http::{HeaderValue, StatusCode};
use proxy_config::filter::FilterConfig;
use proxy_filters::{BodyChunk, BodyFilter, Filter, FilterLog, Flag, Reply, Response, Verdict};

use super::stage::{BodyStage, Decision, Stage};
use crate::filters::WorkerFilter;
use crate::http::reply::LocalReply;
use crate::http::request::context::RequestContext;
use crate::protocol::grpc;
use crate::stats::flags::ResponseFlag;

/// One configured filter, for one request.
pub(super) struct Configured {
    replies: Replies,
    /// Takes the place of the worker's filter, if that keeps state for each request.
    own: Option<Rc<dyn Filter>>,
}

impl Configured {
    pub(super) fn for_request(
        config: &Arc<FilterConfig>,
        context: &mut RequestContext<'_>,
    ) -> Self {
        let sender = context.worker().filters.get(config);
        Self {
            own: sender.filter.for_request(),
            replies: Replies {
                sender,
                is_grpc: context.is_grpc,
                log: context.filter_data_mut().log.clone(),
            },
        }
    }

    pub(super) fn body_prefix_bytes(&self) -> usize {
        self.filter().body_prefix_bytes()
    }

    fn filter(&self) -> &dyn Filter {
        self.own.as_deref().unwrap_or(&*self.replies.sender.filter)
    }

    fn body_stage(&self, filter: Box<dyn BodyFilter>) -> BodyStage {
        let replies = self.replies.clone();
        Box::new(ConfiguredBody { filter, replies })
    }
}

impl Stage for Configured {
    fn on_request<'a>(&'a self, context: &'a mut RequestContext<'_>) -> Decision<'a> {
        self.replies.decision(self.filter().on_request(context))
    }

    fn poll_release(&self, cx: &mut Context<'_>) -> Poll<()> {
        self.filter().poll_release(cx)
    }

    fn request_body(&self, context: &RequestContext<'_>) -> Option<BodyStage> {
        Some(self.body_stage(self.filter().request_body(context)?))
    }

    fn on_response<'a>(
        &'a self,
        context: &'a RequestContext<'_>,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        self.replies
            .decision(self.filter().on_response(context, response))
    }

    fn response_body(
        &self,
        context: &RequestContext<'_>,
        response: &mut Response<'_>,
    ) -> Option<BodyStage> {
        Some(self.body_stage(self.filter().response_body(context, response)?))
    }
}

struct ConfiguredBody {
    filter: Box<dyn BodyFilter>,
    replies: Replies,
}

impl BodyFilter<LocalReply> for ConfiguredBody {
    fn poll_chunk(
        &mut self,
        cx: &mut Context<'_>,
        chunk: &mut BodyChunk,
    ) -> Poll<Result<(), Box<LocalReply>>> {
        let filtered = self.filter.poll_chunk(cx, chunk);
        filtered.map_err(|reply| self.replies.local_reply(*reply))
    }

    fn preserves_length(&self) -> bool {
        self.filter.preserves_length()
    }
}

/// Turns the replies of one filter into local replies.
#[derive(Clone)]
struct Replies {
    sender: Rc<WorkerFilter>,
    is_grpc: bool,
    log: Rc<RefCell<FilterLog>>,
}

impl Replies {
    fn decision<'a>(&'a self, decision: proxy_filters::Decision<'a>) -> Decision<'a> {
        match decision {
            proxy_filters::Decision::Continue => Decision::Continue,
            proxy_filters::Decision::Reply(reply) => Decision::Reply(self.local_reply(*reply)),
            proxy_filters::Decision::Wait(future) => {
                Decision::Wait(Box::pin(async move { self.decision(future.await) }))
            }
        }
    }

    fn local_reply(&self, reply: Reply) -> Box<LocalReply> {
        let id = &self.sender.id;
        let mut local = LocalReply::new(match reply.status.is_informational() {
            true => StatusCode::INTERNAL_SERVER_ERROR,
            false => reply.status,
        });
        local.headers = reply.headers;
        local.body = reply.body;
        local.details = match &*reply.rule {
            "" => id.name.to_string().into(),
            rule => format!("{}: {rule}", id.name).into(),
        };
        if let Some(flag) = reply.flag {
            local.flag = Some(ResponseFlag::from(flag));
            local.headers.append("proxy-status", proxy_status(flag));
        }
        if let Some(code) = reply.grpc_status.filter(|_| self.is_grpc) {
            let message = std::mem::take(&mut local.body);
            local.headers.remove("grpc-status");
            grpc::make_trailers_only(&mut local.headers, code, message.trim_ascii_end());
            local.status = StatusCode::OK;
        }
        local.set_framing();
        self.log.borrow_mut().reply = Some(Verdict {
            filter: id.clone(),
            rule: reply.rule,
        });
        local
    }
}

/// Distinguishes a filter's rejection from an upstream's (RFC 9209).
fn proxy_status(flag: Flag) -> HeaderValue {
    HeaderValue::from_static(match flag {
        Flag::RateLimited | Flag::Denied | Flag::DeniedExternally => {
            "skein; error=http_request_denied"
        }
        Flag::FaultInjected => "skein; error=proxy_internal_response; details=\"fault injection\"",
        Flag::Failed => "skein; error=proxy_internal_error",
    })
}
