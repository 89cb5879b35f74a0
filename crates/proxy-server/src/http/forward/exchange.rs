//! The flow between a client's connection and an upstream's, both ways at once.
//!
//! Owns the bytes of one try from the request that is sent to the end of the response. What an end
//! means for the request is `attempt`'s.

use std::future::{Future, poll_fn};
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use futures_util::FutureExt as _;
use http::{StatusCode, Version};
use proxy_config::compiled::Route;
use tokio::time::Instant;

use super::attempt::Client;
use super::connection_auth::has_challenge;
use super::headers::{ConnectionOption, ResponseOptions};
use super::relay::{RelayError, relay};
use super::retry_state::Retries;
use super::reuse::{UpstreamReuse, reuse_after};
use crate::cluster::Upstream;
use crate::http::filter::header_edits::Answered;
use crate::http::reply::reason::ReplyReason;
use crate::http::request::deadlines::{DRAINED, Job};
use crate::http::request::record::{Record, class_of};
use crate::http::request::upload::UploadFault;
use crate::net::timer::Elapsed;
use crate::protocol::grpc;
use crate::protocol::http1::{BodyError, Framing, HeadError};
use crate::protocol::io::{BodySink, ResponseError, ResponseReader, ResponseWriter};
use crate::stats::flags::ResponseFlag;

/// How the flow between the connections ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum End {
    /// The response came through.
    Whole(UpstreamReuse),
    /// The response was begun and broke off.
    Cut,
    /// There was no response head.
    NoHead(ResponseError),
    /// A limit passed before there was one.
    Late(Late),
    /// The response is not relayed, for another try was claimed.
    Again,
    /// The upstream goes over to what the client asked for.
    Switch,
    /// It does not, and its answer would say the contrary.
    Declined,
    /// The client's body is no body.
    BadUpload(ReplyReason),
    /// The client is gone, and no response was begun.
    Gone,
}

/// Whose time was over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Late {
    /// The listener's, which closed.
    Drain,
    Route,
    Try,
    Client,
}

/// The upload, which goes on beside whatever else is awaited.
pub(crate) struct Sending<'a, U> {
    upload: Pin<&'a mut U>,
    /// The upstream takes no more; it may still answer.
    stopped: bool,
}

impl<'a, U> Sending<'a, U> {
    pub(crate) fn new(upload: Pin<&'a mut U>) -> Self {
        Self {
            upload,
            stopped: false,
        }
    }
}

impl<U: Future<Output = UploadFault>> Sending<'_, U> {
    /// Waits for `work` while the upload goes on. Ends early if the client is at fault, or gone as
    /// `gone` tells.
    async fn beside<W: Future>(
        &mut self,
        work: W,
        mut gone: impl FnMut(&mut Context<'_>) -> Poll<()>,
    ) -> Result<W::Output, UploadFault> {
        let mut work = pin!(work);
        poll_fn(|cx| {
            if !self.stopped
                && let Poll::Ready(error) = self.upload.as_mut().poll(cx)
            {
                match error {
                    UploadFault::Upstream => self.stopped = true,
                    error => return Poll::Ready(Err(error)),
                }
            }
            if let Poll::Ready(output) = work.as_mut().poll(cx) {
                return Poll::Ready(Ok(output));
            }
            gone(cx).map(|()| Err(UploadFault::ClientGone))
        })
        .await
    }
}

/// One try's flow in both directions, once there is a connection.
pub(crate) struct Flow<'f, 'c, 'r, 'l, C, A> {
    pub(crate) job: &'f Job<'f>,
    pub(crate) client: &'f mut Client<'c, C>,
    pub(crate) upstream: &'f Rc<Upstream>,
    pub(crate) endpoint: usize,
    /// What comes from the endpoint.
    pub(crate) from: &'f mut A,
    pub(crate) retries: &'f mut Retries<'r>,
    pub(crate) record: &'f mut Record<'l>,
    /// The endpoint has sent 100 Continue in this attempt.
    pub(crate) has_continued: bool,
}

impl<'f, 'c, 'r, 'l, C> Flow<'f, 'c, 'r, 'l, C, ()> {
    /// The flow from where the response comes from.
    pub(crate) fn with<A>(self, from: &'f mut A) -> Flow<'f, 'c, 'r, 'l, C, A> {
        Flow {
            job: self.job,
            client: self.client,
            upstream: self.upstream,
            endpoint: self.endpoint,
            from,
            retries: self.retries,
            record: self.record,
            has_continued: self.has_continued,
        }
    }
}

impl<C: ResponseWriter, A: ResponseReader> Flow<'_, '_, '_, '_, C, A> {
    /// Runs one try that began then; how and when it ended.
    pub(crate) async fn run<U>(
        &mut self,
        sending: &mut Sending<'_, U>,
        began: Instant,
    ) -> (End, Instant)
    where
        U: Future<Output = UploadFault>,
    {
        let end = self.flow(sending, began).await;
        let now = Instant::now();
        self.record.ended = Some(now);
        (end, now)
    }

    async fn flow<U>(&mut self, sending: &mut Sending<'_, U>, began: Instant) -> End
    where
        U: Future<Output = UploadFault>,
    {
        let incoming = match self.response_head(sending, began).await {
            Ok(framing) => framing,
            Err(End::Switch) => {
                self.answered(began);
                return End::Switch;
            }
            Err(end) => return end,
        };
        self.answered(began);
        if has_challenge(&self.client.answer.headers) {
            let endpoint = &self.upstream.endpoints[self.endpoint];
            self.job.session.pin(endpoint);
        }
        if self.retries.claim_answer(self.client.answer, self.job) {
            return End::Again;
        }
        // The answer may go on for hours.
        self.retries.release();
        self.relay(sending, incoming).await
    }

    /// Notes that the endpoint answered to a try that began then.
    fn answered(&self, began: Instant) {
        // A client that is slow to send is not the endpoint's fault.
        let arrived = self.job.standing.finished.get();
        let asked = arrived.map_or(began, |arrived| arrived.max(began));
        let status = self.client.answer.status.as_u16();
        let meant = match grpc::is_call(self.job.head) {
            true => grpc::effective_status(status, &self.client.answer.headers),
            false => status,
        };
        // A good answer counts for the endpoint, however late.
        if !(meant >= 500 && self.retries.is_told_slow()) {
            self.upstream.record_response(self.endpoint, meant, asked);
        }
        if let Some(class) = class_of(status) {
            self.upstream.counters().responses[class].increment();
        }
    }

    /// Reads the final response head; interim ones go to the client at once.
    async fn response_head<U>(
        &mut self,
        sending: &mut Sending<'_, U>,
        began: Instant,
    ) -> Result<Framing, End>
    where
        U: Future<Output = UploadFault>,
    {
        let job = self.job;
        loop {
            let Client { to, timer, answer } = &mut *self.client;
            let limit = || job.head_limit(began);
            let read = {
                let reading = pin!(self.from.read_head(&job.head.method, answer));
                let work = pin!(sending.beside(reading, |cx| to.poll_disconnect(cx)));
                timer.until(limit, work).await
            };
            let framing = match read {
                Ok(Ok(Ok(framing))) => framing,
                Ok(Ok(Err(ResponseError::StreamReset))) if job.has_ended() => {
                    return Err(End::Late(self.whose_time(began)));
                }
                Ok(Ok(Err(end))) => return Err(End::NoHead(end)),
                Ok(Err(UploadFault::Client(error))) => return Err(bad_upload(error)),
                Ok(Err(_)) => return Err(End::Gone),
                Err(_) => return Err(End::Late(self.whose_time(began))),
            };
            let answer = &*self.client.answer;
            if let Some(switching) = &job.additions.switching
                && let Some(end) = switching.end(answer, job)
            {
                return Err(end);
            }
            if !answer.status.is_informational() {
                return Ok(framing);
            }
            job.standing.progress.mark();
            if answer.status == StatusCode::SWITCHING_PROTOCOLS {
                let unasked = HeadError::Malformed("an upgrade nobody asked for");
                return Err(End::NoHead(ResponseError::Malformed(unasked)));
            }
            self.has_continued |= answer.status == StatusCode::CONTINUE;
            // Unless `BootstrapExpect` is forwarded, a client that waits for 100 Continue has had ours.
            let is_due = answer.status != StatusCode::CONTINUE
                || (job.additions.forwards_expect
                    && job.expects_continue
                    && !job.standing.invited.replace(true));
            if is_due && job.head.version != Version::HTTP_10 {
                let Client { to, timer, answer } = &mut *self.client;
                let sent = to.send_interim(answer);
                match timer.until(|| job.relay_limit(), sent).await {
                    Ok(Ok(())) => {}
                    _ => return Err(End::Gone),
                }
            }
        }
    }

    fn whose_time(&mut self, began: Instant) -> Late {
        let now = Instant::now();
        let passed = |limit: Option<Instant>| limit.is_some_and(|limit| limit <= now);
        let job = self.job;
        let awaits_client = job.standing.awaits_client();
        if passed(job.cut_at()) {
            Late::Drain
        } else if job.is_overdue() || (awaits_client && !grpc::is_call(job.head)) {
            Late::Client
        } else if passed(job.answer_limit()) {
            // Whoever calls by gRPC is told so, too, if its own time is over.
            Late::Route
        } else if passed(job.try_limit(began)) {
            Late::Try
        } else if awaits_client {
            Late::Client
        } else {
            let details = "the upstream was silent for the idle timeout";
            self.record.blame(ResponseFlag::StreamIdleTimeout, details);
            Late::Route
        }
    }

    async fn relay<U>(&mut self, sending: &mut Sending<'_, U>, incoming: Framing) -> End
    where
        U: Future<Output = UploadFault>,
    {
        let job = self.job;
        // Without a 100, the upstream may take a body that was sent anyway for the next request.
        let reuse = match job.additions.forwards_expect
            && !self.has_continued
            && job.head.headers.contains_key(http::header::EXPECT)
        {
            true => UpstreamReuse::No,
            false => reuse_after(self.client.answer, incoming),
        };
        let (framing, connection) = self.outgoing(incoming);
        let relayed = {
            let Client { to, timer, answer } = &mut *self.client;
            let mut client = {
                let closing = ResponseOptions {
                    framing,
                    connection,
                    clock: &mut job.worker.clock(),
                };
                to.start_response(job.head, answer, closing)
            };
            let mut body = self.from.body(incoming);
            let relayed = {
                let relaying = pin!(relay(&mut body, &mut client, &job.standing.progress));
                let work = pin!(sending.beside(relaying, |_| Poll::Pending));
                match timer.until(|| job.body_limit(), work).await {
                    Ok(Ok(Err(RelayError::UpstreamReset))) if job.has_ended() => Err(Elapsed),
                    relayed => relayed,
                }
            };
            // Behind less than was announced, trailers would be an error of HTTP/2.
            if relayed.is_err() && grpc::is_call(job.head) && !matches!(framing, Framing::Length(_))
            {
                self.record.grpc_status = end_call(job, &mut client);
            }
            relayed
        };
        if let Ok(Ok(Ok(Some(status)))) = relayed {
            self.record.grpc_status = Some(status);
        }
        match relayed {
            Ok(Ok(Ok(_))) if job.standing.finished.get().is_none() => {
                // The client still sends what nobody reads.
                self.record.connection = ConnectionOption::Close;
                End::Whole(UpstreamReuse::No)
            }
            Ok(Ok(Ok(_))) => End::Whole(reuse),
            Ok(Ok(Err(error @ (RelayError::Upstream | RelayError::UpstreamReset)))) => {
                self.upstream.counters().resets_received.increment();
                let flag = match error {
                    RelayError::UpstreamReset => ResponseFlag::UpstreamReset,
                    _ => ResponseFlag::UpstreamTermination,
                };
                self.cut(flag, "the upstream broke off its answer")
            }
            Ok(Ok(Err(RelayError::Client))) => self.give_up(None),
            Ok(Err(UploadFault::Client(error))) => self.give_up(ReplyReason::of_body(error)),
            Ok(Err(_)) => self.give_up(None),
            Err(_) => match late_answer(job) {
                (ResponseFlag::DrainTimeout, details) => {
                    self.upstream.counters().resets_sent.increment();
                    self.cut(ResponseFlag::DrainTimeout, details)
                }
                _ if job.is_overdue() => self.give_up(Some(ReplyReason::RequestTimeout)),
                (flag, details) => {
                    self.upstream.counters().timeouts.increment();
                    self.cut(flag, details)
                }
            },
        }
    }

    /// Ends a request whose answer was begun, for what is wrong with its body; `None`: the client went away.
    fn give_up(&mut self, reason: Option<ReplyReason>) -> End {
        self.upstream.counters().resets_sent.increment();
        let Some(reason) = reason else {
            return self.cut(ResponseFlag::DownstreamTermination, "the client went away");
        };
        if let Some(refusal) = reason.refusal() {
            let slot = self.job.slot;
            let serving = slot.active();
            serving.counters(slot.worker).rejected[refusal.index()].increment();
        }
        self.cut(reason.flag(), reason.details())
    }

    /// How the response goes to the client, whose body comes framed like that.
    fn outgoing(&mut self, incoming: Framing) -> (Framing, ConnectionOption) {
        let job = self.job;
        let framing = match incoming {
            Framing::UntilClose | Framing::Chunked if job.head.version == Version::HTTP_10 => {
                Framing::UntilClose
            }
            Framing::UntilClose => Framing::Chunked,
            framing => framing,
        };
        let connection = job.connection(framing);
        self.record.status = self.client.answer.status.as_u16();
        self.record.connection = connection;
        if grpc::is_call(job.head) {
            self.record.grpc_status = grpc::status(&self.client.answer.headers);
        }
        self.dress();
        (framing, connection)
    }

    /// Makes the changes of the answer's headers that the config asks for.
    pub(crate) fn dress(&mut self) {
        let job = self.job;
        let answered = Answered {
            status: self.record.status,
            endpoint: &self.upstream.endpoints[self.endpoint].label,
        };
        let headers = &mut self.client.answer.headers;
        job.edits.response(headers, answered);
        if let Some(cookie) = &job.affinity.cookie {
            headers.append(http::header::SET_COOKIE, cookie.clone());
        }
    }

    pub(crate) fn cut(&mut self, flag: ResponseFlag, details: &'static str) -> End {
        self.record.blame(flag, details);
        self.record.broken_off = true;
        self.record.connection = ConnectionOption::Close;
        End::Cut
    }
}

/// Whose time is over, for an answer that was begun.
fn late_answer(job: &Job<'_>) -> (ResponseFlag, &'static str) {
    let passed = |limit: Option<Instant>| limit.is_some_and(|at| at <= Instant::now());
    if passed(job.cut_at()) {
        (ResponseFlag::DrainTimeout, DRAINED)
    } else if job.is_overdue() {
        (
            ReplyReason::RequestTimeout.flag(),
            ReplyReason::RequestTimeout.details(),
        )
    } else if is_outlived(job.edits.route, job.edits.started) {
        (ResponseFlag::StreamDuration, OUTLIVED)
    } else if passed(job.callers_end) {
        (
            ResponseFlag::UpstreamTimeout,
            "the caller's time was over mid-answer",
        )
    } else if passed(job.route_body_limit()) {
        (
            ResponseFlag::UpstreamTimeout,
            "the route's time was over mid-answer",
        )
    } else {
        (ResponseFlag::StreamIdleTimeout, "the answer stood still")
    }
}

/// Ends a call whose time is over by a status, which it gives; `None`: its caller has no room for what goes before.
fn end_call(job: &Job<'_>, client: &mut impl BodySink) -> Option<u16> {
    let (flag, details) = late_answer(job);
    let is_deadline =
        flag == ResponseFlag::UpstreamTimeout && grpc::timeout(&job.head.headers).is_some();
    let (trailers, code) = grpc::late_trailers(is_deadline, details);
    client.finish(Some(trailers)).now_or_never()?.ok()?;
    Some(code)
}

/// What is said of a request that [`is_outlived`].
pub(crate) const OUTLIVED: &str = "the route's max_stream_duration was over";

/// Whether a request that began then takes longer than its route lets any go on.
pub(crate) fn is_outlived(route: &Route, started: Instant) -> bool {
    let most = route.limits.max_stream_duration;
    most.is_some_and(|most| started + most <= Instant::now())
}

fn bad_upload(error: BodyError) -> End {
    ReplyReason::of_body(error).map_or(End::Gone, End::BadUpload)
}
