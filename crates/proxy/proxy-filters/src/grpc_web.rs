//! The `grpc_web` filter: translates gRPC-Web calls to gRPC, and their responses back.
//!
//! gRPC-Web has gRPC's length-prefixed messages, but carries the trailers in a last frame of the
//! body, where a browser can read them. Its text format is that body in base64.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod media_type;
mod request_body;
mod response_body;
#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::rc::Rc;
use std::sync::Arc;

use http::header::{ACCEPT, ACCESS_CONTROL_EXPOSE_HEADERS};
use http::{HeaderValue, Method};
use http_head::{HeaderList, Token};

use self::media_type::{Format, MediaType};
use self::request_body::TextDecoder;
use self::response_body::ResponseEncoder;
use crate::api::body::BodyFilter;
use crate::api::factory::{FilterFactory, WorkerContext};
use crate::api::filter::{Decision, Filter, Response};
use crate::api::metrics::{MetricSink, Results};
use crate::api::request::Request;
use crate::headers::list_items;
use crate::node::NodeContext;

/// The headers that carry the status of a trailers-only response.
const STATUS_HEADERS: [&str; 3] = ["grpc-status", "grpc-message", "grpc-status-details-bin"];

/// Whether a `grpc_web` filter turns this request into a gRPC call.
pub fn is_grpc_web_call(method: &Method, headers: &HeaderList) -> bool {
    Formats::of_call(method, headers).is_some()
}

pub(crate) fn start(node: &NodeContext) -> Arc<dyn FilterFactory> {
    Arc::new(GrpcWebFactory {
        results: Results::new(["binary", "text"], node.workers),
    })
}

/// How the client encodes its request, and wants the response encoded.
#[derive(Clone, Copy)]
struct Formats {
    request: Format,
    response: Format,
}

impl Formats {
    fn of_call(method: &Method, headers: &HeaderList) -> Option<Self> {
        let request = MediaType::of(headers)?.format;
        if request == Format::Native || method != Method::POST {
            return None;
        }
        let mut accepted = list_items(headers, &ACCEPT).filter_map(MediaType::parse);
        let response = match accepted.any(|it| it.format == Format::Text) {
            true => Format::Text,
            false => Format::Binary,
        };
        Some(Self { request, response })
    }
}

struct GrpcWebFactory {
    results: Results<2>,
}

impl FilterFactory for GrpcWebFactory {
    fn for_worker(self: Arc<Self>, worker: &WorkerContext) -> Rc<dyn Filter> {
        Rc::new(GrpcWebFilter {
            shared: Rc::new(self),
            worker: worker.index,
            formats: OnceCell::new(),
        })
    }

    fn metrics(&self, sink: &mut dyn MetricSink) {
        self.results.report(sink);
    }
}

/// Each request gets a clone of its worker's filter.
#[derive(Clone)]
struct GrpcWebFilter {
    #[expect(
        clippy::redundant_allocation,
        reason = "a clone touches no shared counter"
    )]
    shared: Rc<Arc<GrpcWebFactory>>,
    worker: usize,
    formats: OnceCell<Option<Formats>>,
}

impl GrpcWebFilter {
    /// `None` unless the request arrived as gRPC-Web. The first hook decides, which is
    /// `on_response` if the request is rejected before its filters run.
    fn formats(&self, request: &dyn Request) -> Option<Formats> {
        let detect = || Formats::of_call(request.method(), request.headers());
        *self.formats.get_or_init(detect)
    }

    /// Translates the head of a gRPC response to a gRPC-Web call, and returns the body's format.
    /// Any other response stays as it is, and the client derives a status from HTTP's.
    fn translate_head(&self, request: &dyn Request, headers: &mut HeaderList) -> Option<Format> {
        let format = self.formats(request)?.response;
        expose_status(headers);
        let native = MediaType::of(headers).filter(|it| it.format == Format::Native)?;
        headers.insert(Token::ContentType, native.to_header(format));
        headers.remove(Token::Trailer);
        Some(format)
    }
}

impl Filter for GrpcWebFilter {
    fn for_request(&self) -> Option<Rc<dyn Filter>> {
        Some(Rc::new(self.clone()))
    }

    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        let formats = self.formats(request);
        let Some(received) = formats.and_then(|_| MediaType::of(request.headers())) else {
            return Decision::Continue;
        };
        let result = match received.format {
            Format::Text => "text",
            Format::Binary | Format::Native => "binary",
        };
        self.shared.results.count(self.worker, result);
        let content_type = received.to_header(Format::Native);
        let headers = request.headers_mut();
        headers.insert(Token::ContentType, content_type);
        headers.insert(Token::Te, const { HeaderValue::from_static("trailers") });
        // Browser clients cannot decompress messages.
        if !headers.contains_key("grpc-accept-encoding") {
            headers.append("grpc-accept-encoding", "identity");
        }
        Decision::Continue
    }

    fn request_body(&self, request: &dyn Request) -> Option<Box<dyn BodyFilter>> {
        match self.formats(request)?.request {
            Format::Text => Some(Box::new(TextDecoder::default())),
            Format::Binary | Format::Native => None,
        }
    }

    fn on_response<'a>(
        &'a self,
        request: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        if !response.has_body {
            self.translate_head(request, response.headers);
        }
        Decision::Continue
    }

    fn response_body(
        &self,
        request: &dyn Request,
        response: &mut Response<'_>,
    ) -> Option<Box<dyn BodyFilter>> {
        let format = self.translate_head(request, response.headers)?;
        Some(Box::new(ResponseEncoder::new(format)))
    }
}

/// Lets a script on an allowed origin read the status of a trailers-only response.
fn expose_status(headers: &mut HeaderList) {
    if !headers.contains_key(Token::AccessControlAllowOrigin) {
        return;
    }
    for name in STATUS_HEADERS {
        let is_exposed = list_items(headers, &ACCESS_CONTROL_EXPOSE_HEADERS)
            .any(|it| it.eq_ignore_ascii_case(name.as_bytes()));
        if headers.contains_key(name) && !is_exposed {
            headers.append(
                ACCESS_CONTROL_EXPOSE_HEADERS,
                HeaderValue::from_static(name),
            );
        }
    }
}
