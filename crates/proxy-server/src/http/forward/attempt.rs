//! One try of a request at one endpoint: connect, send, wait for the response head, relay.
//!
//! Owns the connection of the try and what its end means for the request. Whether there is another
//! try is `exchange`'s.

mod http2_request;
mod open;

use std::future::{Future, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use http::Method;
use tokio::time::Instant;

use super::exchange::{End, Flow, Late, Sending};
use super::headers::{ConnectionOption, write_request};
use super::retry_policy::AttemptFailure;
use super::retry_state::Retries;
use super::reuse::UpstreamReuse;
use crate::cluster::{AttemptOutcome, ConnectError, Connection, StreamSlot, Upstream};
use crate::http::reply::reason::ReplyReason;
use crate::http::request::deadlines::Job;
use crate::http::request::record::Record;
use crate::http::request::upload::Upload;
use crate::http::route::told_host;
use crate::net::timer::Timer;
use crate::protocol::http1::{Framing, HeadError, ResponseHead, restore_case};
use crate::protocol::io::{
    Http1BodyWriter, Http1ResponseReader, Http2ResponseReader, RequestBody, ResponseError,
    ResponseWriter,
};
use http2_request::request;
use open::{Opened, open};

/// The client's side of a try.
#[derive(Debug)]
pub(crate) struct Client<'a, C> {
    pub(crate) to: &'a mut C,
    pub(crate) timer: &'a mut Timer,
    /// Room for the upstream's head.
    pub(crate) answer: &'a mut ResponseHead,
}

/// How a try ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tried {
    /// A response was relayed, whole or not.
    Answered(ConnectionOption),
    /// No response was begun; another try may be made. If not, this is the reason.
    Failed(AttemptFailure, ReplyReason),
    /// An idle connection turned out to be closed; nothing was lost.
    Stale(AttemptFailure, ReplyReason),
    /// Another try was already claimed because of the status.
    Again,
    /// No response was begun and none will be but this one.
    Refused(ReplyReason),
    /// The client is gone.
    Gone,
}

/// One try at the endpoint of this number.
pub(crate) async fn attempt<C: ResponseWriter, B: RequestBody>(
    job: &Job<'_>,
    client: &mut Client<'_, C>,
    upload: &mut Upload<'_, B>,
    (upstream, endpoint): (&Rc<Upstream>, usize),
    retries: &mut Retries<'_>,
    record: &mut Record<'_>,
) -> Tried {
    let _in_use = upstream.endpoints[endpoint].enter();
    let opened = {
        let opening = pin!(open(
            job,
            client.timer,
            (upstream, endpoint),
            retries.was_lost
        ));
        unless_gone(client.to, &mut upload.body, opening).await
    };
    let opened = match opened {
        None => return Tried::Gone,
        Some(Ok(opened)) => opened,
        Some(Err(error)) => {
            note_unopened(job, (upstream, endpoint), &error, retries);
            return connect_failed(job, &error);
        }
    };
    let invites = job.expects_continue && !job.additions.forwards_expect;
    if invites && !job.standing.invited.replace(true) && upload.is_untouched() {
        let go_on = client.to.send_continue();
        let told = client.timer.until(|| job.relay_limit(), go_on).await;
        if !matches!(told, Ok(Ok(()))) {
            // It does not even take so few bytes.
            return Tried::Gone;
        }
    }
    // Where a try has a time of its own, that does not count the wait for a connection; nor does the time that an
    // endpoint waits for the rest of a request.
    let is_timed = job.per_try_timeout.is_some() || job.standing.finished.get().is_none();
    let began = match record.tries > 1 || is_timed {
        true => Instant::now(),
        false => record.started,
    };
    job.standing.progress.restart(began);
    job.standing.delivered.set(false);
    retries.note_sent();
    upstream.counters().requests.increment();
    let flow = Flow {
        job,
        client,
        upstream,
        endpoint,
        from: &mut (),
        retries,
        record,
        has_continued: false,
    };
    let (end, before) = match opened {
        Opened::Http1(connection) => over_http1(flow, upload, connection, began).await,
        Opened::Bytes(connection) => Box::pin(over_bytes(flow, upload, connection, began)).await,
        // Apart, so that exchanges of HTTP/1.1 have no room for it.
        Opened::Http2(place) => Box::pin(over_http2(flow, upload, place, began)).await,
    };
    let now = record.ended.unwrap_or(began);
    let tried = judge(job, end, before, upstream);
    if let Some(seen) = tried.and_then(fault_of)
        && !retries.is_told_slow()
        && !job.is_callers_fault(seen, began)
    {
        upstream.record_failure(endpoint, seen, || now - began);
    }
    let Some(tried) = tried else {
        return Tried::Answered(record.connection);
    };
    // The wait for another try begins now, however long the client was silent before.
    job.standing.progress.mark();
    tried
}

/// Waits for `work`, unless the client leaves meanwhile.
pub(crate) async fn unless_gone<W: Future>(
    to: &mut impl ResponseWriter,
    from: &mut impl RequestBody,
    work: W,
) -> Option<W::Output> {
    let mut work = pin!(work);
    poll_fn(|cx| {
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            return Poll::Ready(Some(done));
        }
        let is_gone = to.poll_disconnect(cx).is_ready() || from.poll_disconnect(cx).is_ready();
        if is_gone {
            Poll::Ready(None)
        } else {
            Poll::Pending
        }
    })
    .await
}

/// What there was of a try's connection before its end.
#[derive(Debug, Clone, Copy)]
struct Before {
    /// Nothing was sent on it, surely.
    unsent: bool,
    /// It had served another request.
    reused: bool,
}

async fn over_http1<C: ResponseWriter, B: RequestBody>(
    flow: Flow<'_, '_, '_, '_, C, ()>,
    upload: &mut Upload<'_, B>,
    mut connection: Connection,
    began: Instant,
) -> (End, Before) {
    let (job, upstream, endpoint) = (flow.job, flow.upstream, flow.endpoint);
    let written_before = connection.writer.written;
    let host = told_host(job, &upstream.endpoints[endpoint]);
    let pending = &mut connection.writer.pending;
    write_request(pending, job.head, host, &job.additions);
    let options = &upstream.cluster.http_options;
    if options.preserve_header_case {
        restore_case(pending, &job.head.raw);
    }
    let (reader, writer) = (&mut connection.reader, &mut connection.writer);
    let mut sent = Http1BodyWriter::new(writer, job.additions.framing);
    let mut responses = Http1ResponseReader { reader, options };
    let mut flow = flow.with(&mut responses);
    let (mut end, now) = {
        let upload = pin!(upload.run(&mut sent));
        flow.run(&mut Sending::new(upload), began).await
    };
    if end == End::Switch
        && let Some(switching) = &job.additions.switching
    {
        upstream.tunnel_established(&mut connection._permit);
        // Apart, so that other exchanges have no room for it.
        end = Box::pin(flow.switched(switching, &mut upload.body, &mut sent)).await;
    }
    let before = Before {
        unsent: connection.writer.written == written_before,
        reused: connection.reused,
    };
    let is_clean = job.standing.delivered.get() && connection.reader.buffer.is_empty();
    if let End::Whole(UpstreamReuse::Yes { until }) = end
        && is_clean
    {
        connection.reusable_until = until;
        if connection.owner.is_none() {
            // A challenge in the response has pinned the client.
            connection.owner = job.session.owner_at(&upstream.endpoints[endpoint]);
        }
        upstream.release(&upstream.endpoints[endpoint], connection, now);
    } else {
        drop(connection);
        upstream.wake_one();
    }
    (end, before)
}

async fn over_http2<C: ResponseWriter, B: RequestBody>(
    flow: Flow<'_, '_, '_, '_, C, ()>,
    upload: &mut Upload<'_, B>,
    place: StreamSlot,
    began: Instant,
) -> (End, Before) {
    let job = flow.job;
    let before = Before {
        unsent: true,
        reused: place.reused,
    };
    if job.additions.switching.is_some() {
        let told = place.supports_extended_connect();
        match flow
            .client
            .timer
            .until(|| job.head_limit(began), told)
            .await
        {
            // A body would be taken for the first bytes of the other protocol, and any method for GET.
            Ok(true)
                if job.additions.framing == Framing::Empty && job.head.method == Method::GET => {}
            Ok(_) => return (End::Declined, before),
            Err(_) => return (End::Late(Late::Route), before),
        }
    }
    let host = told_host(job, &flow.upstream.endpoints[flow.endpoint]);
    let Some(request) = request(job, &flow.upstream.cluster, host) else {
        let details = "the request target has a character that no URI has";
        return (End::BadUpload(ReplyReason::Body(details)), before);
    };
    let switching = job.additions.switching.as_ref();
    let whole = job.additions.framing == Framing::Empty && switching.is_none();
    let mut sent = 0;
    let asked = Http2ResponseReader::send_request(place.opener(), request, whole, &mut sent);
    let Ok((mut asked, mut body)) = asked else {
        return (End::NoHead(ResponseError::NotProcessed), before);
    };
    // From here on nobody tells whether it was written before the connection broke.
    let before = Before {
        unsent: false,
        ..before
    };
    if switching.is_some() {
        body.keep_open();
    }
    let mut flow = flow.with(&mut asked);
    let (mut end, _) = {
        let upload = pin!(upload.run(&mut body));
        flow.run(&mut Sending::new(upload), began).await
    };
    if end == End::Switch
        && let Some(switching) = switching
    {
        end = Box::pin(flow.switched(switching, &mut upload.body, &mut body)).await;
    }
    (end, before)
}

/// A client's bytes to an endpoint, as they are.
async fn over_bytes<C: ResponseWriter, B: RequestBody>(
    flow: Flow<'_, '_, '_, '_, C, ()>,
    upload: &mut Upload<'_, B>,
    mut connection: Connection,
    began: Instant,
) -> (End, Before) {
    let (job, upstream) = (flow.job, flow.upstream);
    upstream.record_response(flow.endpoint, 200, began);
    upstream.tunnel_established(&mut connection._permit);
    let Connection { reader, writer, .. } = &mut connection;
    let end = match &job.additions.switching {
        Some(switching) => {
            let mut sent = Http1BodyWriter::new(writer, Framing::UntilClose);
            let options = &upstream.cluster.http_options;
            let mut responses = Http1ResponseReader { reader, options };
            let mut flow = flow.with(&mut responses);
            flow.switched(switching, &mut upload.body, &mut sent).await
        }
        None => End::Declined,
    };
    drop(connection);
    upstream.wake_one();
    let before = Before {
        unsent: true,
        reused: false,
    };
    (end, before)
}

/// What a try without an answer says about its endpoint.
fn fault_of(tried: Tried) -> Option<AttemptOutcome> {
    match tried {
        Tried::Failed(AttemptFailure::TimedOut, _)
        | Tried::Refused(ReplyReason::ResponseTimeout) => Some(AttemptOutcome::LocalFailure),
        Tried::Failed(..) => Some(AttemptOutcome::Broken),
        _ => None,
    }
}

/// Notes what it says about an endpoint that there is no connection to it.
fn note_unopened(
    job: &Job<'_>,
    (upstream, endpoint): (&Upstream, usize),
    error: &ConnectError,
    retries: &Retries<'_>,
) {
    if matches!(
        error,
        ConnectError::DeadlineExceeded | ConnectError::DeadlineWhileConnecting(_)
    ) {
        upstream.counters().timeouts.increment();
    }
    match *error {
        ConnectError::SniMismatch(_) | ConnectError::Overflow | ConnectError::DeadlineExceeded => {
            return;
        }
        ConnectError::DeadlineWhileConnecting(since) if !job.has_waited_fairly(since) => return,
        ConnectError::DeadlineWhileConnecting(_) => {
            upstream.endpoints[endpoint].backoff.record(false)
        }
        ConnectError::Failed(_) | ConnectError::Tls(_) | ConnectError::TimedOut => {}
    }
    if !retries.is_told_slow() {
        upstream.record_failure(endpoint, AttemptOutcome::LocalFailure, Duration::default);
    }
}

fn connect_failed(job: &Job<'_>, fault: &ConnectError) -> Tried {
    let reason = match fault {
        ConnectError::Failed(error) => {
            tracing::debug!(%error, "connecting to an upstream failed");
            ReplyReason::ConnectFailed
        }
        ConnectError::Tls(class) => ReplyReason::ConnectTls(*class),
        // It is tried elsewhere, too: another endpoint may have the name.
        ConnectError::SniMismatch(fault) => return connect_failed(job, fault),
        ConnectError::TimedOut => ReplyReason::ConnectTimedOut,
        ConnectError::Overflow => return Tried::Refused(ReplyReason::Overflow),
        ConnectError::DeadlineExceeded | ConnectError::DeadlineWhileConnecting(_) => {
            return Tried::Refused(job.waited_in_vain());
        }
    };
    Tried::Failed(AttemptFailure::NotSent, reason)
}

/// What an end means for the request; `None`: it is answered.
fn judge(
    job: &Job<'_>,
    end: End,
    Before { unsent, reused }: Before,
    upstream: &Upstream,
) -> Option<Tried> {
    let counters = upstream.counters();
    Some(match end {
        End::Whole(_) => return None,
        End::Cut => return None,
        End::Again => Tried::Again,
        End::Switch | End::Declined => Tried::Refused(ReplyReason::UpgradeDeclined),
        End::NoHead(ResponseError::ConnectionClosed) => {
            counters.resets_received.increment();
            let failure = if unsent {
                AttemptFailure::NotSent
            } else {
                AttemptFailure::Reset
            };
            if reused && job.standing.kept.get() {
                Tried::Stale(failure, ReplyReason::Terminated)
            } else {
                Tried::Failed(failure, ReplyReason::Terminated)
            }
        }
        // The connection goes away in good order: another one will do.
        End::NoHead(ResponseError::NotProcessed) if reused => {
            Tried::Stale(AttemptFailure::NotSent, ReplyReason::UpstreamRefused)
        }
        End::NoHead(ResponseError::NotProcessed) => {
            Tried::Failed(AttemptFailure::NotSent, ReplyReason::UpstreamRefused)
        }
        End::NoHead(ResponseError::Refused) => {
            Tried::Failed(AttemptFailure::Refused, ReplyReason::UpstreamRefused)
        }
        End::NoHead(ResponseError::StreamReset) => {
            counters.resets_received.increment();
            Tried::Failed(AttemptFailure::Reset, ReplyReason::UpstreamReset)
        }
        // Another attempt would get the same response, and the endpoint is not at fault.
        End::NoHead(ResponseError::Malformed(HeadError::TooLarge)) => {
            Tried::Refused(ReplyReason::ResponseHeadTooLarge)
        }
        End::NoHead(ResponseError::Malformed(error)) => {
            tracing::debug!(fault = %error, "an upstream's answer is malformed");
            Tried::Failed(AttemptFailure::Reset, ReplyReason::UpstreamProtocol)
        }
        End::Late(Late::Drain) => {
            counters.resets_sent.increment();
            Tried::Refused(ReplyReason::Drained)
        }
        End::Late(Late::Route) => {
            counters.timeouts.increment();
            Tried::Refused(ReplyReason::ResponseTimeout)
        }
        End::Late(Late::Try) => {
            counters.per_try_timeouts.increment();
            Tried::Failed(AttemptFailure::TimedOut, ReplyReason::ResponseTimeout)
        }
        End::Late(Late::Client) if job.is_overdue() => Tried::Refused(ReplyReason::RequestTimeout),
        End::Late(Late::Client) => Tried::Refused(ReplyReason::BodyTimeout),
        End::BadUpload(reason) => Tried::Refused(reason),
        End::Gone => {
            counters.resets_sent.increment();
            Tried::Gone
        }
    })
}
