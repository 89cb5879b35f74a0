//! Filters that exist only in tests. A request names them in its `x-test-filters` header.

use std::future::pending;
use std::mem::take;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::{HeaderValue, StatusCode};
use http_head::HeaderList;
use proxy_filters::{BodyChunk, BodyFilter, Response};
use tokio::time::{Sleep, sleep};

use crate::http::filter::stage::{BodyStage, Decision, Stage};
use crate::http::reply::LocalReply;
use crate::http::request::context::RequestContext;

/// How long a waiting filter waits.
pub(super) const WAIT: Duration = Duration::from_millis(30);

static DROPPED_WAITS: AtomicUsize = AtomicUsize::new(0);

/// How many waits of `hang-and-count` have been cancelled.
pub(super) fn dropped_waits() -> usize {
    DROPPED_WAITS.load(Ordering::Relaxed)
}

pub(in crate::http::filter) fn requested_filters(
    context: &RequestContext<'_>,
) -> Vec<Box<dyn Stage>> {
    let names = context.received.headers.get("x-test-filters");
    let names = names.map_or("", |names| names.to_str().unwrap());
    let filter = |name: &str| Box::new(TestFilter(name.to_owned())) as Box<dyn Stage>;
    names.split_whitespace().map(filter).collect()
}

/// A filter whose name selects its behaviour.
struct TestFilter(String);

impl Stage for TestFilter {
    fn on_request<'a>(&'a self, context: &'a mut RequestContext<'_>) -> Decision<'a> {
        if let Some(tag) = self.0.strip_prefix("tag-") {
            let headers = context.head.headers_mut();
            headers.append("x-tag", tag.parse::<HeaderValue>().unwrap());
        }
        match &*self.0 {
            "deny" => Decision::Reply(denial()),
            "wait" => Decision::Wait(Box::pin(wait_and_mark(context.head.headers_mut()))),
            "wait-then-deny" => Decision::Wait(Box::pin(async {
                sleep(WAIT).await;
                Decision::Reply(denial())
            })),
            "hang" => Decision::Wait(Box::pin(pending())),
            "hang-and-count" => Decision::Wait(Box::pin(async {
                let _counted = CountOnDrop;
                pending().await
            })),
            _ => Decision::Continue,
        }
    }

    fn request_body(&self, _: &RequestContext<'_>) -> Option<BodyStage> {
        Some(match &*self.0 {
            "double-request" => Box::new(Double),
            "uppercase" => Box::new(Uppercase),
            "reverse" => Box::<Reverse>::default(),
            "reject-request" => Box::new(Reject),
            _ => return None,
        })
    }

    fn on_response<'a>(
        &'a self,
        _: &'a RequestContext<'_>,
        response: &'a mut Response<'_>,
    ) -> Decision<'a> {
        if let Some(tag) = self.0.strip_prefix("tag-") {
            response
                .headers
                .append("x-tag", tag.parse::<HeaderValue>().unwrap());
        }
        match &*self.0 {
            "replace" => Decision::Reply(denial()),
            "wait" => Decision::Wait(Box::pin(wait_and_mark(response.headers))),
            "hang-on-response" => Decision::Wait(Box::pin(pending())),
            _ => Decision::Continue,
        }
    }

    fn response_body(&self, _: &RequestContext<'_>, _: &mut Response<'_>) -> Option<BodyStage> {
        Some(match &*self.0 {
            "double-response" => Box::new(Double),
            "reverse" => Box::<Reverse>::default(),
            "reject-response" => Box::new(Reject),
            _ => return None,
        })
    }
}

/// A reply that is built at run time.
fn denial() -> Box<LocalReply> {
    let rule = 7;
    let mut reply = LocalReply::new(StatusCode::TOO_MANY_REQUESTS);
    reply.headers.insert("retry-after", HeaderValue::from(rule));
    reply.body = "slow down".into();
    reply.details = format!("denied by rule {rule}").into();
    reply
}

async fn wait_and_mark(headers: &mut HeaderList) -> Decision<'_> {
    sleep(WAIT).await;
    headers.insert("x-waited", HeaderValue::from_static("yes"));
    Decision::Continue
}

struct CountOnDrop;

impl Drop for CountOnDrop {
    fn drop(&mut self) {
        DROPPED_WAITS.fetch_add(1, Ordering::Relaxed);
    }
}

type Filtered = Poll<Result<(), Box<LocalReply>>>;

/// Repeats each byte.
struct Double;

impl BodyFilter<LocalReply> for Double {
    fn poll_chunk(&mut self, _: &mut Context<'_>, chunk: &mut BodyChunk) -> Filtered {
        chunk.data = chunk.data.iter().flat_map(|byte| [*byte; 2]).collect();
        Poll::Ready(Ok(()))
    }
}

struct Uppercase;

impl BodyFilter<LocalReply> for Uppercase {
    fn poll_chunk(&mut self, _: &mut Context<'_>, chunk: &mut BodyChunk) -> Filtered {
        chunk.data = chunk.data.to_ascii_uppercase().into();
        Poll::Ready(Ok(()))
    }

    fn preserves_length(&self) -> bool {
        true
    }
}

/// Buffers the whole body, waits, and then emits it backwards with a trailer.
#[derive(Default)]
struct Reverse {
    buffer: Vec<u8>,
    delay: Option<Pin<Box<Sleep>>>,
}

impl BodyFilter<LocalReply> for Reverse {
    fn poll_chunk(&mut self, cx: &mut Context<'_>, chunk: &mut BodyChunk) -> Filtered {
        self.buffer.extend(take(&mut chunk.data));
        if chunk.is_last {
            let delay = self.delay.get_or_insert_with(|| Box::pin(sleep(WAIT)));
            ready!(delay.as_mut().poll(cx));
            let trailers = chunk.trailers.get_or_insert_default();
            trailers.insert("x-length", HeaderValue::from(self.buffer.len()));
            chunk.data = self.buffer.drain(..).rev().collect();
        }
        Poll::Ready(Ok(()))
    }
}

struct Reject;

impl BodyFilter<LocalReply> for Reject {
    fn poll_chunk(&mut self, _: &mut Context<'_>, _: &mut BodyChunk) -> Filtered {
        Poll::Ready(Err(denial()))
    }
}
