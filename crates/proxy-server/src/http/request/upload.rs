//! A request's body on its way from the client to the upstream.
//!
//! Owns the copy that a retry sends again, and where an upload stands. Reads no more than the
//! upstream takes.

use std::cell::{Cell, RefCell};
use std::future::poll_fn;
use std::io;

use http::HeaderMap;
use tokio::time::Instant;

use crate::cluster::ClientSession;
use crate::http::forward::mirror::Kept;
use crate::net::timer::Progress;
use crate::protocol::http1::{BodyError, Framing, Step};
use crate::protocol::io::{BodySink, RequestBody};

/// So much of a body is kept for a retry; a longer one is sent once only.
const KEPT_BYTES_MAX: usize = 64 * 1024;

/// Why an upload stopped.
#[derive(Debug)]
pub(crate) enum UploadFault {
    /// The upstream takes no more. It may have answered all the same.
    Upstream,
    /// The client went away.
    ClientGone,
    /// What the client sends is no body.
    Client(BodyError),
}

/// Who an upload waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Waiting {
    Client,
    Upstream,
}

/// What others may see of an upload while it goes on.
#[derive(Debug)]
pub(crate) struct Standing {
    /// When the last byte was taken from the client.
    pub(crate) finished: Cell<Option<Instant>>,
    /// Whether the upstream of this try was handed the whole request, its head included. If not,
    /// its connection cannot be used again, however well it answered.
    pub(crate) delivered: Cell<bool>,
    pub(crate) waiting: Cell<Waiting>,
    pub(crate) progress: Progress,
    /// Bytes of body received.
    pub(crate) received: Cell<u64>,
    /// The most that its route takes.
    pub(crate) most: Cell<u64>,
    /// Whether all that was received can be sent again.
    pub(crate) kept: Cell<bool>,
    /// Whether a client that waits for it was told to go on (100 Continue).
    pub(crate) invited: Cell<bool>,
    /// Whether others want a copy of the body once it is whole.
    pub(crate) wanted: Cell<bool>,
    /// That copy, if the body was short enough to be kept.
    pub(crate) copy: RefCell<Option<Kept>>,
    /// The client connection that the request came on. Unless that is set, the request has a session
    /// of its own, as a mirrored one must.
    pub(crate) session: ClientSession,
}

impl Standing {
    /// Whether its next step is the client's, which has not sent all of it.
    pub(crate) fn awaits_client(&self) -> bool {
        self.finished.get().is_none() && self.waiting.get() == Waiting::Client
    }

    /// Whether a copy that is wanted can be sent now, and nobody did: as soon as the body is whole, for the answer
    /// may take its time. One that never became whole, as of a request that was refused, is told as such at its end.
    pub(crate) fn copy_is_due(&self, ended: bool) -> bool {
        let is_due = self.wanted.get() && (ended || self.finished.get().is_some());
        is_due && self.wanted.replace(false)
    }

    /// Counts what was received.
    fn receive(&self, count: usize) -> Result<(), UploadFault> {
        self.received.set(self.received.get() + count as u64);
        if self.received.get() > self.most.get() {
            return Err(UploadFault::Client(BodyError::TooLarge));
        }
        Ok(())
    }

    /// The standing of a request that arrived now.
    pub(crate) fn new(framing: Framing, now: Instant) -> Self {
        Self {
            finished: Cell::new((framing == Framing::Empty).then_some(now)),
            delivered: Cell::new(false),
            waiting: Cell::new(Waiting::Client),
            progress: Progress::new(now),
            received: Cell::new(0),
            most: Cell::new(u64::MAX),
            kept: Cell::new(true),
            invited: Cell::new(false),
            wanted: Cell::new(false),
            copy: RefCell::default(),
            session: ClientSession::default(),
        }
    }

    /// The same for a request that belongs to `session`.
    pub(crate) fn in_session(self, session: ClientSession) -> Self {
        Self { session, ..self }
    }
}

/// One request's body.
#[derive(Debug)]
pub(crate) struct Upload<'a, B> {
    pub(crate) body: B,
    /// What was read so far, while it can still be sent again.
    kept: Option<Vec<u8>>,
    trailers: Option<HeaderMap>,
    standing: &'a Standing,
}

impl<'a, B: RequestBody> Upload<'a, B> {
    pub(crate) fn new(body: B, standing: &'a Standing) -> Self {
        Self {
            body,
            kept: Some(Vec::new()),
            trailers: None,
            standing,
        }
    }

    /// Whether nothing of the body arrived yet: then a client that asked for it waits for
    /// 100 Continue.
    pub(crate) fn is_untouched(&self) -> bool {
        self.body.is_untouched() && self.standing.received.get() == 0
    }

    /// All of the body, which arrived whole, if it was kept.
    pub(crate) fn kept(&self) -> Option<Kept> {
        let bytes = self.kept.clone()?;
        let trailers = self.trailers.clone();
        Some(Kept { bytes, trailers })
    }

    /// Takes in the body before any of it is sent, as far as it can be kept. Whether that is all of it.
    pub(crate) async fn gather(&mut self) -> Result<bool, UploadFault> {
        loop {
            match self.body.step() {
                Ok(Step::Data(count)) => {
                    let kept = self.kept.as_mut();
                    let Some(kept) = kept.filter(|kept| kept.len() + count <= KEPT_BYTES_MAX)
                    else {
                        return Ok(false);
                    };
                    kept.extend_from_slice(self.body.data(count));
                    self.body.consume(count);
                    self.standing.receive(count)?;
                }
                Ok(Step::Pending) => {
                    self.standing.waiting.set(Waiting::Client);
                    self.body.fill().await.map_err(UploadFault::Client)?;
                    self.standing.progress.mark();
                }
                Ok(Step::End) => break,
                Err(error) => return Err(UploadFault::Client(error)),
            }
        }
        self.arrived();
        Ok(true)
    }

    /// Notes that all of the body has arrived.
    fn arrived(&mut self) {
        if let Some(trailers) = self.body.take_trailers() {
            self.trailers = Some(trailers);
        }
        if self.standing.finished.get().is_none() {
            self.standing.finished.set(Some(Instant::now()));
            if self.standing.wanted.get() {
                self.standing.copy.replace(self.kept());
            }
        }
    }

    /// Gives the body to `upstream`, behind what is pending there, from its first byte on. When all
    /// is given it watches the client, and so ends with a fault or not at all.
    pub(crate) async fn run(&mut self, upstream: &mut impl BodySink) -> UploadFault {
        if let Err(error) = self.give(upstream).await {
            return error;
        }
        self.standing.delivered.set(true);
        poll_fn(|cx| self.body.poll_disconnect(cx)).await;
        UploadFault::ClientGone
    }

    async fn give(&mut self, upstream: &mut impl BodySink) -> Result<(), UploadFault> {
        let sent_failed = |_: io::Error| UploadFault::Upstream;
        self.standing.waiting.set(Waiting::Upstream);
        if let Some(kept) = &self.kept
            && !kept.is_empty()
        {
            let last = self.body.is_finished() && self.trailers.is_none();
            upstream.send(kept, last).await.map_err(sent_failed)?;
        }
        loop {
            match self.body.step() {
                Ok(Step::Data(count)) => {
                    self.standing.waiting.set(Waiting::Upstream);
                    self.standing.receive(count)?;
                    self.give_data(upstream, count).await.map_err(sent_failed)?;
                    self.standing.progress.mark();
                }
                Ok(Step::Pending) => {
                    upstream.flush().await.map_err(sent_failed)?;
                    self.standing.waiting.set(Waiting::Client);
                    self.body.fill().await.map_err(UploadFault::Client)?;
                    self.standing.progress.mark();
                }
                Ok(Step::End) => break,
                Err(error) => return Err(UploadFault::Client(error)),
            }
        }
        self.arrived();
        self.standing.waiting.set(Waiting::Upstream);
        let finished = upstream.finish(self.trailers.clone()).await;
        finished.map_err(sent_failed)
    }

    /// Gives the next `count` bytes. They are kept before anything can interrupt this, so that a
    /// restart finds them once, in one place.
    async fn give_data(&mut self, upstream: &mut impl BodySink, count: usize) -> io::Result<()> {
        if let Some(kept) = &mut self.kept
            && kept.len() + count <= KEPT_BYTES_MAX
        {
            let from = kept.len();
            kept.extend_from_slice(self.body.data(count));
            self.body.consume(count);
            let last = self.body.is_finished();
            if last {
                // The route's time runs from now on, whenever the upstream takes it.
                self.arrived();
            }
            let kept = self.kept.as_deref().unwrap_or_default();
            return upstream.send(&kept[from..], last).await;
        }
        self.kept = None;
        self.standing.kept.set(false);
        upstream.forward(&mut self.body, count).await
    }
}
