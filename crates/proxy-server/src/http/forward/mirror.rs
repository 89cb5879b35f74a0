//! Copies of requests that go to another cluster beside the first.
//!
//! Owns their number and what is copied: the head as it would go there, and a body that was kept
//! whole. A copy is a task of its own that nobody waits for; its answer is read and dropped. Never
//! delays, changes or fails the request itself, and never writes to the access log.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use proxy_config::RequestPath;
use proxy_config::compiled::{
    HeaderChanges, Mirror, PathChange, Percent, RetryOn, RetryPolicy, Route,
};
use rand::RngExt as _;
use tokio::task::spawn_local;
use tokio::time::Instant;

use super::affinity::HashInput;
use super::attempt::Client;
use super::headers::ResponseOptions;
use super::retry_state::Retries;
use super::upgrade::Upgrade;
use crate::cluster::Upstream;
use crate::context::{Routing, Worker, WorkerListener};
use crate::http::filter::header_edits::Edits;
use crate::http::pipeline::{Scene, job, run};
use crate::http::request::forwarded::Vouched;
use crate::http::request::record::Record;
use crate::http::request::target::Target;
use crate::http::request::upload::{Standing, Upload};
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::Timer;
use crate::protocol::http1::{BodyError, Framing, RequestHead, ResponseHead, Step};
use crate::protocol::io::{BodySink, BodySource, RequestBody, ResponseWriter};

/// A worker has at most so many copies under way; no more are begun then.
const COPIES_MAX: usize = 128;
/// The time of a copy whose route has no limit.
const TIME_MAX: Duration = Duration::from_secs(15);
/// A copy that fails is not sent again.
const ONCE: RetryPolicy = RetryPolicy {
    when: RetryOn::NONE,
    times: 0,
    ..RetryPolicy::BUILT_IN
};

/// A body that was kept whole.
#[derive(Debug, Clone, Default)]
pub(crate) struct Kept {
    pub(crate) bytes: Vec<u8>,
    pub(crate) trailers: Option<HeaderMap>,
}

/// A copy in the making.
struct Copy {
    worker: Rc<Worker>,
    slot: Rc<WorkerListener>,
    routing: Rc<Routing>,
    upstream: Rc<Upstream>,
    route: Arc<Route>,
    head: RequestHead,
    framing: Framing,
    host: String,
    path: String,
    query: String,
    /// The path and the query that the client asked for, where the route changes the path.
    original: Option<(String, String)>,
    peer: String,
    ends: AddressPair,
    is_tls: bool,
    /// What is told of the client's certificate: whether what came along is, and what was seen here.
    vouched: (bool, Option<String>),
    request_id: String,
    body: Kept,
}

/// Sends copies of a request to where its route says. `body` is none where it was not kept.
pub(crate) fn copy(
    scene: &Scene<'_>,
    route: &Arc<Route>,
    (edits, sent): (&Edits<'_>, &Target<'_>),
    body: Option<&Kept>,
) {
    for mirror in &route.mirror {
        let draw = scene.worker.rng().random_range(0..Percent::WHOLE);
        let Some(upstream) = scene.routing.upstream(&mirror.cluster) else {
            continue;
        };
        if !mirror.is_sampled(draw) {
            continue;
        }
        let counters = upstream.counters();
        let room = scene.worker.mirrors.get() < COPIES_MAX;
        let Some(body) = body.filter(|_| room) else {
            counters.mirror_overflows.increment();
            continue;
        };
        counters.mirrors.increment();
        let edits = Edits {
            cluster: Some(&mirror.cluster),
            ..*edits
        };
        let edited = edits.request();
        let came = scene.vouched.came || edited.is_some();
        let copy = Copy {
            worker: scene.worker.clone(),
            slot: scene.slot.clone(),
            routing: scene.worker.routing(),
            upstream,
            route: route.clone(),
            head: edited.unwrap_or_else(|| scene.head.clone()),
            framing: scene.framing,
            host: host(mirror, sent),
            path: sent.path.full().to_owned(),
            query: sent.query.to_owned(),
            original: (route.rewrite.path != PathChange::Keep).then(|| {
                let asked = edits.target;
                (asked.path.full().to_owned(), asked.query.to_owned())
            }),
            peer: scene.peer.to_owned(),
            ends: scene.ends,
            is_tls: scene.is_tls,
            vouched: (came, scene.vouched.own.map(str::to_owned)),
            request_id: edits.request_id.to_owned(),
            body: body.clone(),
        };
        scene.worker.mirrors.set(scene.worker.mirrors.get() + 1);
        let place = Place(scene.worker.clone());
        spawn_local(async move {
            let _place = place;
            copy.send().await;
        });
    }
}

fn host(mirror: &Mirror, sent: &Target<'_>) -> String {
    mirror.host(sent.host).into_owned()
}

fn target<'a>(host: &'a str, path: &'a str, query: &'a str) -> Target<'a> {
    Target {
        host,
        path: RequestPath::from_normalized(path.into()),
        query,
    }
}

/// A place among the copies under way.
struct Place(Rc<Worker>);

impl Drop for Place {
    fn drop(&mut self) {
        self.0.mirrors.set(self.0.mirrors.get() - 1);
    }
}

impl Copy {
    async fn send(self) {
        let now = Instant::now();
        let standing = Standing::new(self.framing, now);
        let vouched = Vouched {
            came: self.vouched.0,
            own: self.vouched.1.as_deref(),
            seen: None,
        };
        let scene = Scene {
            worker: &self.worker,
            slot: &self.slot,
            routing: &self.routing,
            head: &self.head,
            peer: &self.peer,
            ends: self.ends,
            is_tls: self.is_tls,
            vouched,
            framing: self.framing,
            standing: &standing,
        };
        let target = target(&self.host, &self.path, &self.query);
        let defaults = &self.routing.config.defaults;
        // The head has its changes; those of an answer that nobody gets are not made.
        let unchanged = HeaderChanges::default();
        let edits = Edits {
            listener: &unchanged,
            route: &self.route,
            cluster: Some(&self.upstream.cluster),
            head: &self.head,
            target: &target,
            subject: HashInput {
                received: &self.head.headers,
                forwarded: &self.head.headers,
                overwritten: &[],
                query: &self.query,
                peer: &self.peer,
                trusted_hops: self.slot.trusted_hops(defaults),
            },
            scheme: scene.scheme(),
            vouched,
            started: now,
            request_id: &self.request_id,
        };
        let original = self.original.as_ref();
        let original = original.map(|(path, query)| self::target(&self.host, path, query));
        let mut job = job(&scene, defaults, &edits, (None, &target));
        job.additions.original = original.as_ref();
        job.expects_continue = false;
        job.timeout = Some(self.route.limits.timeout.unwrap_or(TIME_MAX));
        // Nobody is there to end a copy that streams.
        job.timeout_ends_at_head = false;
        let mut timer = Timer::new(now);
        let mut answer = ResponseHead::default();
        let mut client = Client {
            to: &mut Nobody,
            timer: &mut timer,
            answer: &mut answer,
        };
        let body = Again::new(self.body, |_: &mut Context<'_>| Poll::<()>::Pending);
        let mut upload = Upload::new(body, &standing);
        let mut retries = Retries::new(&ONCE, &self.upstream, false);
        let mut record = Record::new(now);
        let sending = pin!(run(
            &job,
            &mut client,
            &mut upload,
            &mut retries,
            &mut record
        ));
        sending.await;
    }
}

/// A client that nothing reaches.
#[derive(Debug)]
pub(crate) struct Nobody;

impl ResponseWriter for Nobody {
    type Body<'a> = Self;

    async fn send_continue(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn send_interim(&mut self, _: &ResponseHead) -> io::Result<()> {
        Ok(())
    }

    fn start_response(
        &mut self,
        _: &RequestHead,
        _: &mut ResponseHead,
        _: ResponseOptions<'_>,
    ) -> Self {
        Self
    }

    fn start_tunnel(&mut self, _: &ResponseHead, _: Upgrade<'_>) -> Self {
        Self
    }

    fn poll_disconnect(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

impl BodySink for Nobody {
    async fn send(&mut self, _: &[u8], _: bool) -> io::Result<()> {
        Ok(())
    }

    async fn forward(&mut self, body: &mut impl BodySource, count: usize) -> io::Result<()> {
        body.consume(count);
        Ok(())
    }

    async fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn finish(&mut self, _: Option<HeaderMap>) -> io::Result<()> {
        Ok(())
    }

    /// A copy asks for nothing of that kind.
    fn upgrade(&mut self) {}

    fn poll_closed(&mut self, _: &mut Context<'_>) -> Poll<()> {
        Poll::Pending
    }
}

/// A kept body, sent from its start.
#[derive(Debug)]
pub(crate) struct Again<G> {
    body: Kept,
    at: usize,
    /// Tells when the client is gone.
    gone: G,
}

impl<G> Again<G> {
    pub(crate) fn new(body: Kept, gone: G) -> Self {
        Self { body, at: 0, gone }
    }
}

impl<G> BodySource for Again<G> {
    fn step(&mut self) -> Result<Step, BodyError> {
        Ok(match self.body.bytes.len() - self.at {
            0 => Step::End,
            left => Step::Data(left),
        })
    }

    async fn fill(&mut self) -> Result<(), BodyError> {
        Ok(())
    }

    fn data(&self, count: usize) -> &[u8] {
        &self.body.bytes[self.at..self.at + count]
    }

    fn consume(&mut self, count: usize) {
        self.at += count;
    }

    fn take(&mut self, count: usize) -> Bytes {
        let bytes = Bytes::copy_from_slice(self.data(count));
        self.consume(count);
        bytes
    }

    fn is_finished(&self) -> bool {
        self.at == self.body.bytes.len() && self.body.trailers.is_none()
    }

    fn take_trailers(&mut self) -> Option<HeaderMap> {
        self.body.trailers.take()
    }
}

impl<G: FnMut(&mut Context<'_>) -> Poll<()>> RequestBody for Again<G> {
    fn upgrade(&mut self) {}

    fn is_untouched(&self) -> bool {
        false
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        (self.gone)(cx)
    }
}
