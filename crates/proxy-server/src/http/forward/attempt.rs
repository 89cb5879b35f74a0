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
use super::retry_policy::Failure;
use super::retry_state::Retries;
use super::reuse::ReuseUpstream;
use crate::cluster::{ConnectFault, Connection, Place, Seen, Upstream};
use crate::http::reply::reason::Reason;
use crate::http::request::deadlines::Job;
use crate::http::request::record::Record;
use crate::http::request::upload::Upload;
use crate::http::route::told_host;
use crate::net::timer::Timer;
use crate::protocol::http1::{Framing, HeadFault, ResponseHead, restore_case};
use crate::protocol::io::{Asked, FromClient, HeadEnd, Responses, Sent, ToClient};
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
    Failed(Failure, Reason),
    /// An idle connection turned out to be closed; nothing was lost.
    Stale(Failure, Reason),
    /// Another try was already claimed because of the status.
    Again,
    /// No response was begun and none will be but this one.
    Refused(Reason),
    /// The client is gone.
    Gone,
}

/// One try at the endpoint of this number.
pub(crate) async fn attempt<C: ToClient, B: FromClient>(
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
        Some(Err(fault)) => {
            note_unopened(job, (upstream, endpoint), &fault, retries);
            return connect_failed(job, &fault);
        }
    };
    let invites = job.expects_continue && !job.additions.forwards_expect;
    if invites && !job.standing.invited.replace(true) && upload.is_untouched() {
        let go_on = client.to.go_on();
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
        upstream.failed(endpoint, seen, || now - began);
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
    to: &mut impl ToClient,
    from: &mut impl FromClient,
    work: W,
) -> Option<W::Output> {
    let mut work = pin!(work);
    poll_fn(|cx| {
        if let Poll::Ready(done) = work.as_mut().poll(cx) {
            return Poll::Ready(Some(done));
        }
        let is_gone = to.poll_gone(cx).is_ready() || from.poll_gone(cx).is_ready();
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

async fn over_http1<C: ToClient, B: FromClient>(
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
    let mut sent = Sent::new(writer, job.additions.framing);
    let mut responses = Responses { reader, options };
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
    if let End::Whole(ReuseUpstream::Yes { until }) = end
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

async fn over_http2<C: ToClient, B: FromClient>(
    flow: Flow<'_, '_, '_, '_, C, ()>,
    upload: &mut Upload<'_, B>,
    place: Place,
    began: Instant,
) -> (End, Before) {
    let job = flow.job;
    let before = Before {
        unsent: true,
        reused: place.reused,
    };
    if job.additions.switching.is_some() {
        let told = place.takes_protocols();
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
        return (End::BadUpload(Reason::Body(details)), before);
    };
    let switching = job.additions.switching.as_ref();
    let whole = job.additions.framing == Framing::Empty && switching.is_none();
    let mut sent = 0;
    let asked = Asked::new(place.send(), request, whole, &mut sent);
    let Ok((mut asked, mut body)) = asked else {
        return (End::NoHead(HeadEnd::Unsent), before);
    };
    // From here on nobody tells whether it was written before the connection broke.
    let before = Before {
        unsent: false,
        ..before
    };
    if switching.is_some() {
        body.hold();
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
async fn over_bytes<C: ToClient, B: FromClient>(
    flow: Flow<'_, '_, '_, '_, C, ()>,
    upload: &mut Upload<'_, B>,
    mut connection: Connection,
    began: Instant,
) -> (End, Before) {
    let (job, upstream) = (flow.job, flow.upstream);
    upstream.answered(flow.endpoint, 200, began);
    upstream.tunnel_established(&mut connection._permit);
    let Connection { reader, writer, .. } = &mut connection;
    let end = match &job.additions.switching {
        Some(switching) => {
            let mut sent = Sent::new(writer, Framing::UntilClose);
            let options = &upstream.cluster.http_options;
            let mut responses = Responses { reader, options };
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
fn fault_of(tried: Tried) -> Option<Seen> {
    match tried {
        Tried::Failed(Failure::TimedOut, _) | Tried::Refused(Reason::ResponseTimeout) => {
            Some(Seen::Local)
        }
        Tried::Failed(..) => Some(Seen::Broken),
        _ => None,
    }
}

/// Notes what it says about an endpoint that there is no connection to it.
fn note_unopened(
    job: &Job<'_>,
    (upstream, endpoint): (&Upstream, usize),
    fault: &ConnectFault,
    retries: &Retries<'_>,
) {
    if matches!(fault, ConnectFault::Late | ConnectFault::Unanswered(_)) {
        upstream.counters().timeouts.increment();
    }
    match *fault {
        ConnectFault::Name(_) | ConnectFault::Overflow | ConnectFault::Late => return,
        ConnectFault::Unanswered(since) if !job.has_waited_fairly(since) => return,
        ConnectFault::Unanswered(_) => upstream.endpoints[endpoint].reach.note(false),
        ConnectFault::Failed(_) | ConnectFault::Tls(_) | ConnectFault::TimedOut => {}
    }
    if !retries.is_told_slow() {
        upstream.failed(endpoint, Seen::Local, Duration::default);
    }
}

fn connect_failed(job: &Job<'_>, fault: &ConnectFault) -> Tried {
    let reason = match fault {
        ConnectFault::Failed(error) => {
            tracing::debug!(%error, "connecting to an upstream failed");
            Reason::ConnectFailed
        }
        ConnectFault::Tls(class) => Reason::ConnectTls(*class),
        // It is tried elsewhere, too: another endpoint may have the name.
        ConnectFault::Name(fault) => return connect_failed(job, fault),
        ConnectFault::TimedOut => Reason::ConnectTimedOut,
        ConnectFault::Overflow => return Tried::Refused(Reason::Overflow),
        ConnectFault::Late | ConnectFault::Unanswered(_) => {
            return Tried::Refused(job.waited_in_vain());
        }
    };
    Tried::Failed(Failure::Unsent, reason)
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
        End::Switch | End::Declined => Tried::Refused(Reason::UpgradeDeclined),
        End::NoHead(HeadEnd::Reset) => {
            counters.resets_received.increment();
            let failure = if unsent {
                Failure::Unsent
            } else {
                Failure::Reset
            };
            if reused && job.standing.kept.get() {
                Tried::Stale(failure, Reason::Terminated)
            } else {
                Tried::Failed(failure, Reason::Terminated)
            }
        }
        // The connection goes away in good order: another one will do.
        End::NoHead(HeadEnd::Unsent) if reused => {
            Tried::Stale(Failure::Unsent, Reason::UpstreamRefused)
        }
        End::NoHead(HeadEnd::Unsent) => Tried::Failed(Failure::Unsent, Reason::UpstreamRefused),
        End::NoHead(HeadEnd::Refused) => Tried::Failed(Failure::Refused, Reason::UpstreamRefused),
        End::NoHead(HeadEnd::StreamReset) => {
            counters.resets_received.increment();
            Tried::Failed(Failure::Reset, Reason::UpstreamReset)
        }
        // Another attempt would get the same response, and the endpoint is not at fault.
        End::NoHead(HeadEnd::Malformed(HeadFault::TooLarge)) => {
            Tried::Refused(Reason::ResponseHeadTooLarge)
        }
        End::NoHead(HeadEnd::Malformed(fault)) => {
            tracing::debug!(%fault, "an upstream's answer is malformed");
            Tried::Failed(Failure::Reset, Reason::UpstreamProtocol)
        }
        End::Late(Late::Drain) => {
            counters.resets_sent.increment();
            Tried::Refused(Reason::Drained)
        }
        End::Late(Late::Route) => {
            counters.timeouts.increment();
            Tried::Refused(Reason::ResponseTimeout)
        }
        End::Late(Late::Try) => {
            counters.per_try_timeouts.increment();
            Tried::Failed(Failure::TimedOut, Reason::ResponseTimeout)
        }
        End::Late(Late::Client) if job.is_overdue() => Tried::Refused(Reason::RequestTimeout),
        End::Late(Late::Client) => Tried::Refused(Reason::BodyTimeout),
        End::BadUpload(reason) => Tried::Refused(reason),
        End::Gone => {
            counters.resets_sent.increment();
            Tried::Gone
        }
    })
}
