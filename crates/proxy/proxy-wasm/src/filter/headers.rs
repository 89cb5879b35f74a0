//! Passes the heads of one request and its response through the plugin.

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

use http::{StatusCode, header};
use http_head::HeaderList;
use proxy_filters::{
    BodyFilter, Decision, Filter, InvalidEdit, Request, RequestEdit, Response, Verdict,
};

use super::body::PluginBody;
use super::context::HttpContext;
use super::instance::Instance;
use super::job::Part;
use super::worker::Worker;
use crate::abi::Direction;
use crate::state::attributes::Attributes;
use crate::state::fields::Fields;
use crate::state::stream::{Message, Stream};

/// The filter for one request.
pub(super) struct RequestFilter {
    worker: Rc<Worker>,
    /// Stays empty if an earlier filter replies.
    context: OnceCell<Rc<HttpContext>>,
    /// The response's `Content-Length` before the plugin saw it.
    upstream_length: Cell<Option<u64>>,
    /// The head that waits while the plugin gets its body. Its hook runs a second time.
    held: Cell<Option<Direction>>,
}

impl Filter for RequestFilter {
    fn on_request<'a>(&'a self, request: &'a mut dyn Request) -> Decision<'a> {
        if let Some(context) = self.context.get() {
            return self.finish_request(context, request);
        }
        if let Some(instance) = self.worker.idle_instance() {
            return self.start(instance, request);
        }
        Decision::Wait(Box::pin(async move {
            match self.worker.wait_for_instance().await {
                Some(instance) => self.start(instance, request),
                None => self.without_instance(request),
            }
        }))
    }

    fn request_body(&self, request: &dyn Request) -> Option<Box<dyn BodyFilter>> {
        self.body(Direction::Request, request.body_length())
    }

    fn on_response<'a>(
        &'a self,
        request: &'a dyn Request,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        let Some(context) = self.context.get() else {
            return Decision::Continue;
        };
        let direction = Direction::Response;
        if self.held.get() != Some(direction) {
            self.upstream_length.set(content_length(response.headers));
            let mut stream = context.stream();
            stream.response.headers = Some(Fields::of_response(response.status, response.headers));
            if let Some(attributes) = &mut stream.attributes {
                attributes.add_response(request, response);
            }
            load_properties(&mut stream, request);
            drop(stream);
            context.deliver(direction, Part::Head, !response.has_body);
        }
        self.when_resumed(context, direction, move || {
            let stream = context.stream();
            self.record(&stream, request);
            edited(&stream, direction).map_or(Ok(()), |fields| edit_response(fields, response))
        })
    }

    fn response_body(
        &self,
        _: &dyn Request,
        response: &mut Response<'_>,
    ) -> Option<Box<dyn BodyFilter>> {
        // A local reply gets its length after the filters.
        let length = response.endpoint.and_then(|_| self.upstream_length.get());
        self.body(Direction::Response, length)
    }

    fn poll_release(&self, cx: &mut Context<'_>) -> Poll<()> {
        let Some((context, direction)) = self.context.get().zip(self.held.get()) else {
            return Poll::Ready(());
        };
        context.poll_until(direction, cx.waker(), |it| !it.is_head_held)
    }
}

impl RequestFilter {
    pub(super) fn new(worker: Rc<Worker>) -> Self {
        Self {
            worker,
            context: OnceCell::new(),
            upstream_length: Cell::new(None),
            held: Cell::new(None),
        }
    }

    fn start<'a>(&'a self, instance: Rc<Instance>, request: &'a mut dyn Request) -> Decision<'a> {
        let mut stream = Box::<Stream>::default();
        stream.request.headers = Some(request_fields(request));
        if self.worker.plugin.module.reads_properties {
            stream.attributes = Some(Attributes::of(request));
        }
        load_properties(&mut stream, request);
        let context = (self.context).get_or_init(|| Rc::new(HttpContext::create(instance, stream)));
        let is_last = request.body_length() == Some(0);
        context.deliver(Direction::Request, Part::Head, is_last);
        self.finish_request(context, request)
    }

    fn finish_request<'a>(
        &'a self,
        context: &'a HttpContext,
        request: &'a mut dyn Request,
    ) -> Decision<'a> {
        let direction = Direction::Request;
        self.when_resumed(context, direction, move || {
            let stream = context.stream();
            self.record(&stream, request);
            edited(&stream, direction).map_or(Ok(()), |fields| edit_request(fields, request))
        })
    }

    fn without_instance<'a>(&self, request: &dyn Request) -> Decision<'a> {
        let plugin = &self.worker.plugin;
        let mut stream = Stream::default();
        stream.fail("not_running", plugin.settings.fail_open);
        self.record(&stream, request);
        let (result, decision) = match stream.reply {
            Some(reply) => ("failed", Decision::Reply(reply)),
            None => ("failed_open", Decision::Continue),
        };
        plugin
            .metrics
            .results
            .count(self.worker.context.index, result);
        decision
    }

    /// Leaves the properties for the next plugin, and notes a failure that was ignored.
    fn record(&self, stream: &Stream, request: &dyn Request) {
        if !stream.properties.is_empty() {
            request
                .log()
                .plugin_properties
                .clone_from(&stream.properties);
        }
        let plugin = &self.worker.plugin;
        if let Some(reason) = stream.failure.filter(|_| stream.has_failed_open)
            && let Some(names) = &plugin.names
        {
            request.log().would_reject.get_or_insert_with(|| Verdict {
                filter: names.filter.clone(),
                rule: reason.into(),
            });
        }
    }

    /// `length` is that of the body, if it is known.
    fn body(&self, direction: Direction, length: Option<u64>) -> Option<Box<dyn BodyFilter>> {
        let context = self.context.get()?;
        let stream = context.stream();
        if stream.failure.is_some() && stream.reply.is_none() {
            return None;
        }
        let buffer_max = self.worker.plugin.settings.buffered_body_bytes;
        let body = PluginBody::new(context.clone(), direction, length, buffer_max);
        Some(Box::new(body))
    }

    /// Runs `finish` as soon as the plugin lets the head continue. If it wants the body first, the hook
    /// continues without that.
    fn when_resumed<'a>(
        &'a self,
        context: &'a HttpContext,
        direction: Direction,
        finish: impl FnOnce() -> Result<(), InvalidEdit> + 'a,
    ) -> Decision<'a> {
        let condition: fn(&Message) -> bool = match self.held.take() == Some(direction) {
            true => |it| !it.is_head_held,
            false => |it| !it.is_paused || it.is_head_held,
        };
        let decide = move |resumed| {
            if let Err(reply) = resumed {
                return Decision::Reply(reply);
            }
            let released = context.poll_until(direction, Waker::noop(), |it| !it.is_head_held);
            if released.is_pending() {
                self.held.set(Some(direction));
                return Decision::Continue;
            }
            context.stream().message(direction).finish_head();
            if finish().is_ok() {
                return Decision::Continue;
            }
            let message = "the plugin set an invalid :method, :authority, :path or :status";
            context.fail("invalid_pseudo_header", message);
            (context.stream().reply.take()).map_or(Decision::Continue, Decision::Reply)
        };
        match context.poll(direction, Waker::noop(), condition) {
            Poll::Ready(resumed) => decide(resumed),
            Poll::Pending => Decision::Wait(Box::pin(async move {
                decide(poll_fn(|cx| context.poll(direction, cx.waker(), condition)).await)
            })),
        }
    }
}

/// The headers in Envoy's order, with those that Envoy sets before its filters run.
fn request_fields(request: &dyn Request) -> Fields {
    let scheme = request.scheme().as_bytes();
    let mut fields = Fields::sized_for(request.headers());
    fields.load(":authority", &[request.host().as_bytes()]);
    // The path that the route matched, so that another spelling cannot evade a plugin's check.
    let target = [request.path(), request.query()];
    fields.load(":path", &target.map(str::as_bytes));
    fields.load(":method", &[request.method().as_str().as_bytes()]);
    fields.load(":scheme", &[scheme]);
    fields.load_all(request.headers(), |name| {
        !matches!(name, "host" | "x-forwarded-proto" | "x-request-id")
    });
    fields.load("x-forwarded-proto", &[scheme]);
    fields.load("x-request-id", &[request.id().as_bytes()]);
    fields
}

fn load_properties(stream: &mut Stream, request: &dyn Request) {
    let shared = &request.log().plugin_properties;
    for (path, value) in shared {
        (stream.properties.entry(path.clone())).or_insert_with(|| value.clone());
    }
}

/// The headers, if they have edits to apply. Those of a plugin that failed are discarded.
fn edited(stream: &Stream, direction: Direction) -> Option<&Fields> {
    let message = match direction {
        Direction::Request => &stream.request,
        Direction::Response => &stream.response,
    };
    (message.headers.as_ref()).filter(|fields| fields.is_edited() && stream.failure.is_none())
}

fn edit_request(fields: &Fields, request: &mut dyn Request) -> Result<(), InvalidEdit> {
    for (name, value) in fields.edited_pseudo_headers() {
        let value = str::from_utf8(value).map_err(|_| InvalidEdit)?;
        request.edit(match name {
            b":method" => RequestEdit::Method(value),
            b":authority" => RequestEdit::Host(value),
            b":path" => RequestEdit::PathAndQuery(value),
            _ => continue,
        })?;
    }
    fields.apply_edits(request.headers_mut());
    Ok(())
}

fn edit_response(fields: &Fields, response: &mut Response<'_>) -> Result<(), InvalidEdit> {
    if let Some(status) = fields.get(b":status") {
        response.status = StatusCode::from_bytes(status).map_err(|_| InvalidEdit)?;
    }
    fields.apply_edits(response.headers);
    Ok(())
}

fn content_length(headers: &HeaderList) -> Option<u64> {
    let value = headers.get(header::CONTENT_LENGTH)?;
    value.to_str().ok()?.parse().ok()
}
