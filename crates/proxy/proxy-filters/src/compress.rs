//! The `compress` filter: encodes response bodies as they stream through.
//!
//! [`headers`] decides which responses qualify and edits their headers, [`negotiate`] chooses the
//! encoding, and [`body`] feeds an [`encoder`]. [`etag`] keeps conditional requests working.

mod body;
mod encoder;
mod etag;
mod headers;
pub(crate) mod negotiate;
#[cfg(test)]
mod tests;

use std::cell::RefCell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use body::{ByteCounts, CompressedBody};
use http::header::ACCEPT_ENCODING;
use http::{HeaderValue, Method, StatusCode};
use http_head::{Token, Value};
use proxy_config::filter::FilterId;
use proxy_config::filter::compress::{Compress, Encoding};

use crate::api::body::BodyFilter;
use crate::api::factory::{FilterFactory, StartError, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::metrics::{Metric, MetricSink, MetricValue, Results};
use crate::api::request::Request;
use crate::headers::{add_vary, list_items};
use crate::node::NodeContext;
use crate::permits::Permits;

const INPUT_BYTES: Metric = Metric {
    name: "compress_input_bytes",
    help: "Bytes of compressed response bodies, before compression",
};
const OUTPUT_BYTES: Metric = Metric {
    name: "compress_output_bytes",
    help: "Bytes of compressed response bodies, after compression",
};
const ACTIVE: Metric = Metric {
    name: "compress_active_responses",
    help: "Responses that are being compressed now",
};

pub(crate) fn start(
    _id: &Arc<FilterId>,
    settings: &Arc<Compress>,
    node: &NodeContext,
) -> Result<Arc<dyn FilterFactory>, StartError> {
    let names = ["compressed", "not_accepted", "not_eligible", "overflow"];
    Ok(Arc::new(CompressFactory {
        settings: settings.clone(),
        encoders: Permits::new(settings.max_active),
        bytes: Default::default(),
        results: Results::new(names, node.workers),
    }))
}

struct CompressFactory {
    settings: Arc<Compress>,
    encoders: Permits,
    /// Indexed by encoding.
    bytes: [Arc<ByteCounts>; Encoding::ALL.len()],
    results: Results<4>,
}

impl FilterFactory for CompressFactory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(CompressFilter {
            shared: self,
            worker: worker.index,
            if_none_match: RefCell::default(),
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
        let counter = |count: &AtomicU64| MetricValue::Counter(count.load(Ordering::Relaxed));
        for &encoding in &self.settings.encodings {
            let labels = [("encoding", encoding.as_str())];
            let bytes = &self.bytes[encoding as usize];
            sink.report(&INPUT_BYTES, &labels, counter(&bytes.input));
            sink.report(&OUTPUT_BYTES, &labels, counter(&bytes.output));
        }
        sink.report(
            &ACTIVE,
            &[],
            MetricValue::Gauge(self.encoders.in_use().into()),
        );
    }
}

struct CompressFilter {
    shared: Arc<CompressFactory>,
    worker: usize,
    /// The header of this request as the client sent it.
    if_none_match: RefCell<Vec<HeaderValue>>,
}

impl Filter for CompressFilter {
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        Some(Rc::new(Self {
            shared: self.shared.clone(),
            worker: self.worker,
            if_none_match: RefCell::default(),
        }))
    }

    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let sent = request.headers().get_all(Token::IfNoneMatch);
        self.if_none_match
            .replace(sent.map(Value::to_http).collect());
        etag::restore_preconditions(request);
        Decision::Continue
    }

    /// Gives a response without content the `Vary` and `ETag` that a 200 to a GET would have.
    fn on_response<'a>(
        &'a self,
        request: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        if has_content(request, response) {
            return Decision::Continue;
        }
        if response.status == StatusCode::NOT_MODIFIED || request.method() == Method::HEAD {
            let is_compressed = self.negotiate(request, response).is_ok();
            etag::choose(
                response.headers,
                is_compressed,
                &self.if_none_match.borrow(),
            );
        }
        self.count("not_eligible");
        Decision::Continue
    }

    fn response_body(
        &self,
        request: &dyn Request,
        response: &mut Response<'_>,
    ) -> Option<Box<dyn BodyFilter>> {
        if !has_content(request, response) {
            return None;
        }
        let body = self.compress(request, response);
        self.count(body.as_ref().err().copied().unwrap_or("compressed"));
        Some(Box::new(body.ok()?))
    }
}

impl CompressFilter {
    /// An error is the result to count.
    fn compress(
        &self,
        request: &dyn Request,
        response: &mut Response<'_>,
    ) -> Result<CompressedBody, &'static str> {
        let shared = &self.shared;
        let encoding = self.negotiate(request, response)?;
        let permit = shared.encoders.try_acquire().ok_or("overflow")?;
        headers::mark_encoded(response.headers, encoding);
        let level = shared.settings.level(encoding);
        let counts = shared.bytes[encoding as usize].clone();
        Ok(CompressedBody::new(encoding, level, counts, permit))
    }

    /// Chooses the encoding, and adds `Vary` if another request could get another one. An error is
    /// the result to count.
    fn negotiate(
        &self,
        request: &dyn Request,
        response: &mut Response<'_>,
    ) -> Result<Encoding, &'static str> {
        let settings = &self.shared.settings;
        if request.is_grpc() || !headers::is_compressible(settings, response) {
            return Err("not_eligible");
        }
        let vary = const { HeaderValue::from_static("Accept-Encoding") };
        add_vary(response.headers, vary);
        let needs_own_tag =
            response.headers.contains_key(Token::Etag) && etag::signs_preconditions(request);
        if needs_own_tag || headers::is_partial(response) {
            return Err("not_eligible");
        }
        let accepted = list_items(request.headers(), &ACCEPT_ENCODING);
        negotiate::choose_encoding(accepted, &settings.encodings)
            .filter(|_| !headers::forbids_transform(request.headers()))
            .ok_or("not_accepted")
    }

    fn count(&self, result: &'static str) {
        self.shared.results.count(self.worker, result);
    }
}

/// Whether a body is sent. The local reply to a HEAD request has one, which is dropped later.
fn has_content(request: &dyn Request, response: &Response<'_>) -> bool {
    response.has_body && request.method() != Method::HEAD
}
