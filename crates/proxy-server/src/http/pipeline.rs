//! One request from its head to its end: route, try, try again.
//!
//! Owns the order of things. The bytes of a try are `attempt`'s, the count of tries is `retries`'.

use std::cell::Cell;
use std::future::{Future as _, poll_fn};
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;

use http::{Version, header};
use proxy_balance::PickContext;
use proxy_config::compiled::{Defaults, HttpListener, PathChange, Route, Split, SplitTarget};
use rand::RngExt as _;
use tokio::time::{Instant, sleep};

use super::filter::header_edits::Edits;
use super::forward::affinity::HashInput;
use super::forward::attempt::{Client, Tried, unless_gone};
use super::forward::connection_auth::has_credentials;
use super::forward::exchange::{OUTLIVED, is_outlived};
use super::forward::headers::{Additions, ConnectionOption};
use super::forward::hedge::try_at;
use super::forward::mirror::{Kept, copy};
use super::forward::retry_policy::{AttemptFailure, is_idempotent};
use super::forward::retry_state::Retries;
use super::forward::upgrade::{Switching, Wish};
use super::reply::direct::Own;
use super::reply::reason::ReplyReason;
use super::request::deadlines::Job;
use super::request::forwarded::{Vouched, incoming_request_id, new_request_id};
use super::request::record::Record;
use super::request::target::Target;
use super::request::trusted_headers::TrustedHeaders;
use super::request::upload::{Standing, Upload};
use super::route::{Way, rewritten, route};
use crate::context::{Routing, Worker, WorkerListener};
use crate::net::proxy_protocol::AddressPair;
use crate::net::timer::{Timer, earlier};
use crate::protocol::grpc;
use crate::protocol::http1::{Framing, RequestHead, wants_close, wants_keep_alive};
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::stats::counters::GaugeGuard;
use crate::stats::flags::ResponseFlag;

/// So many idle connections in a row may turn out to be closed before that counts as a failure.
const STALE_MAX: u32 = 3;

/// What a request's handling needs of the connection that it came on.
#[derive(Debug)]
pub(crate) struct Scene<'a> {
    pub(crate) worker: &'a Rc<Worker>,
    pub(crate) slot: &'a Rc<WorkerListener>,
    pub(crate) routing: &'a Routing,
    pub(crate) head: &'a RequestHead,
    pub(crate) peer: &'a str,
    pub(crate) ends: AddressPair,
    /// Whether the client came by TLS.
    pub(crate) is_tls: bool,
    /// What is told of its certificate.
    pub(crate) vouched: Vouched<'a>,
    pub(crate) framing: Framing,
    pub(crate) standing: &'a Standing,
}

impl Scene<'_> {
    /// How the client came.
    pub(crate) fn scheme(&self) -> &'static str {
        if self.is_tls { "https" } else { "http" }
    }
}

/// How a request ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// A response was sent, whole or not.
    Answered,
    /// None was begun: Skein answers.
    Answer(ReplyReason),
    /// The route answers by itself, with what the record holds.
    Own,
    /// The client is gone.
    Gone,
}

/// Finds the route of a request and gets it answered.
pub(crate) async fn exchange<'l, C: ResponseWriter, B: RequestBody>(
    scene: &Scene<'_>,
    http: &'l HttpListener,
    client: &mut Client<'_, C>,
    upload: &mut Upload<'_, B>,
    record: &mut Record<'l>,
) -> Outcome {
    let Scene { head, worker, .. } = *scene;
    record.request_id = match incoming_request_id(&head.headers) {
        Some(id) => id.to_owned(),
        None => new_request_id(worker.rng().random()),
    };
    let defaults = &scene.routing.config.defaults;
    let target = match Target::parse(head, http.clients.url_rules(defaults), scene.is_tls) {
        Ok(target) => target,
        Err(error) => return Outcome::Answer(ReplyReason::Head(error)),
    };
    let trusted_hops = http.clients.trusted_hops(defaults);
    let believed = TrustedHeaders {
        headers: &head.headers,
        host: target.host,
        scheme: scene.scheme(),
        is_trusted: trusted_hops > 0,
        vouched: scene.vouched,
    };
    let Some(route) = route(http, head, &target, believed) else {
        return Outcome::Answer(ReplyReason::NoRoute);
    };
    record.route = Some(route);
    let request_id = std::mem::take(&mut record.request_id);
    let edits = Edits {
        listener: &http.headers,
        route,
        cluster: None,
        head,
        target: &target,
        subject: HashInput {
            received: &head.headers,
            forwarded: &head.headers,
            overwritten: &[],
            query: target.query,
            peer: scene.peer,
            trusted_hops,
        },
        scheme: scene.scheme(),
        vouched: scene.vouched,
        started: record.started,
        request_id: &request_id,
    };
    let outcome = follow(scene, route, edits, (client, upload), record).await;
    let is_late = matches!(
        outcome,
        Outcome::Answer(ReplyReason::ResponseTimeout | ReplyReason::BodyTimeout)
    );
    if is_late && is_outlived(route, record.started) {
        record.blame(ResponseFlag::StreamDuration, OUTLIVED);
    }
    let own = match outcome {
        Outcome::Answered | Outcome::Gone => None,
        Outcome::Answer(reason) => Some(reason.status().as_u16()),
        Outcome::Own => record.own.as_ref().map(Own::status),
    };
    if let Some(status) = own {
        let cluster = record.upstream.as_ref().map(|upstream| &*upstream.cluster);
        record.changes = Edits { cluster, ..edits }.own(status);
    }
    record.request_id = request_id;
    outcome
}

/// Does with a request what its route says.
async fn follow<'l, C: ResponseWriter, B: RequestBody>(
    scene: &Scene<'_>,
    route: &'l Arc<Route>,
    edits: Edits<'_>,
    (client, upload): (&mut Client<'_, C>, &mut Upload<'_, B>),
    record: &mut Record<'l>,
) -> Outcome {
    let (head, target) = (scene.head, edits.target);
    let defaults = &scene.routing.config.defaults;
    let switch = match Wish::of(head, route) {
        Wish::None => None,
        Wish::Granted(switch) => Some(switch),
        Wish::Refused(reason) => return Outcome::Answer(reason),
    };
    let split = match Way::of(route, edits.believed(), target) {
        Way::Forward(split) => split,
        Way::Own(own) => {
            record.own = Some(own);
            return Outcome::Own;
        }
        Way::Fault(reason) => return Outcome::Answer(reason),
    };
    // What follows an upgrade is no body, and is not counted.
    if let Some(most) = route.limits.body {
        if matches!(scene.framing, Framing::Length(length) if length > most) {
            return Outcome::Answer(ReplyReason::BodyTooLarge);
        }
        scene.standing.most.set(most);
    }
    let way = choose(scene, split);
    let Some(upstream) = &scene.routing.upstream(&way.cluster) else {
        return Outcome::Answer(ReplyReason::NoCluster);
    };
    record.upstream = Some(upstream.clone());
    let mut edits = Edits {
        cluster: Some(&upstream.cluster),
        ..edits
    };
    let edited = edits.request();
    let headers = &edited.as_ref().unwrap_or(head).headers;
    edits.subject.forwarded = headers;
    let Ok(sent) = rewritten(target, &route.rewrite, headers) else {
        return Outcome::Answer(ReplyReason::Rewrite);
    };
    let unrouted = Cell::new(None);
    let mut job = job(scene, defaults, &edits, (edited.as_ref(), &sent));
    (job.gone, job.unrouted) = (Some(&*upstream.drain_deadline), Some(&unrouted));
    job.subset = way.subset.as_ref();
    if let Some(switch) = switch {
        let rng = &mut *scene.worker.rng();
        job.additions.switching = Some(Switching::new(switch, head.version, rng));
    }
    let has_body = scene.framing != Framing::Empty;
    // What is gone over to cannot be copied.
    let mirrors = !route.mirror.is_empty() && switch.is_none();
    let mut retries = Retries::new(&route.retry, upstream, is_idempotent(&head.method));
    if mirrors && !has_body {
        copy(scene, route, (&edits, &sent), Some(&Kept::default()));
    }
    let standing = scene.standing;
    standing.wanted.set(mirrors && has_body);
    let mut running = pin!(run(&job, client, upload, &mut retries, record));
    let mut entry = scene.worker.in_flight.enter();
    poll_fn(|cx| {
        if entry.was_woken() {
            job.review();
        }
        let outcome = running.as_mut().poll(cx);
        if outcome.is_pending() {
            entry.register(cx.waker());
        }
        if standing.copy_is_due(outcome.is_ready()) {
            copy(scene, route, (&edits, &sent), standing.copy.take().as_ref());
        }
        outcome
    })
    .await
}

/// Where this request goes: to the target that its client is pinned to, else by the route's weights.
fn choose<'a>(scene: &Scene<'_>, to: &'a Split) -> &'a SplitTarget {
    if let [only] = &*to.targets {
        return only;
    }
    let session = &scene.standing.session;
    let pinned_endpoint = |target: &SplitTarget| {
        let upstream = scene.routing.upstream(&target.cluster)?;
        session.endpoint_in(&upstream, upstream.group(target.subset.as_ref())?)
    };
    if session.has_pins()
        && let Some(pinned) = to.targets.iter().find(|it| pinned_endpoint(it).is_some())
    {
        return pinned;
    }
    to.choose(scene.worker.rng().random_range(0..to.total.max(1)))
}

/// The endpoint for the next attempt. A client stays where it authenticates its connection, unless
/// the request failed there or a hash decides.
fn pick(job: &Job<'_>, retries: &Retries<'_>, group: usize) -> Option<usize> {
    let upstream = retries.upstream;
    let ask = PickContext {
        key: job.affinity.key,
        avoid: &retries.failed,
    };
    let pinned = job.session.endpoint_in(upstream, group);
    pinned
        .filter(|pinned| ask.key.is_none() && !ask.avoid.contains(pinned))
        .or_else(|| upstream.pick(&mut job.worker.rng(), group, ask))
}

/// What all tries of a request have in common: the head and the target that are sent, if not those
/// that came.
pub(crate) fn job<'a>(
    scene: &'a Scene<'a>,
    defaults: &Defaults,
    edits: &Edits<'a>,
    (edited, sent): (Option<&'a RequestHead>, &'a Target<'a>),
) -> Job<'a> {
    let (head, route) = (scene.head, edits.route);
    let expects = || head.headers.get(header::EXPECT);
    let rng = &mut *scene.worker.rng();
    let deadline = deadline(head, route, edits.started);
    let times = scene.slot.timeouts(defaults);
    Job {
        worker: scene.worker,
        slot: scene.slot,
        gone: None,
        unrouted: None,
        between: scene.ends,
        head: edited.unwrap_or(head),
        affinity: edits.affinity(rng),
        subset: None,
        edits: *edits,
        additions: additions(scene, edits, sent, edited.is_some()),
        standing: scene.standing,
        session: &scene.standing.session,
        authenticates_connection: has_credentials(&edited.unwrap_or(head).headers),
        asked: asked_connection(head),
        expects_continue: scene.framing != Framing::Empty
            && head.version != Version::HTTP_10
            && expects()
                .is_some_and(|value| value.as_bytes().eq_ignore_ascii_case(b"100-continue")),
        timeout: route
            .limits
            .timeout
            .filter(|_| deadline.is_none_or(|it| it.keeps_timeout)),
        timeout_ends_at_head: route.limits.timeout_ends_at_head,
        per_try_timeout: route.retry.per_try_timeout,
        hedges: route.retry.hedge,
        stream_idle_timeout: Some(route.limits.idle_timeout.unwrap_or(times.stream_idle))
            .filter(|idle| !idle.is_zero()),
        arrives_by: Some(times.request)
            .filter(|time| !time.is_zero())
            .and_then(|time| edits.started.checked_add(time)),
        ends: earlier(
            route
                .limits
                .max_stream_duration
                .map(|most| edits.started + most),
            deadline.map(|deadline| deadline.at),
        ),
        callers_end: deadline
            .filter(|deadline| deadline.is_callers)
            .map(|deadline| deadline.at),
    }
}

/// What the proxy adds to the request that it sends to `target`.
fn additions<'a>(
    scene: &Scene<'a>,
    edits: &Edits<'a>,
    target: &'a Target<'a>,
    is_edited: bool,
) -> Additions<'a> {
    Additions {
        target,
        original: (edits.route.rewrite.path != PathChange::Keep).then_some(edits.target),
        framing: scene.framing,
        peer: scene.peer,
        scheme: scene.scheme(),
        trusted: edits.subject.trusted_hops > 0,
        vouched: Vouched {
            came: scene.vouched.came || is_edited,
            ..scene.vouched
        },
        request_id: edits.request_id,
        // An HTTP/1.0 request's expectation must be ignored (RFC 9110, 10.1.1).
        forwards_expect: edits
            .cluster
            .is_some_and(|it| it.http_options.forward_expect)
            && scene.head.version != Version::HTTP_10,
        switching: None,
    }
}

/// Until when a caller of gRPC waits.
#[derive(Debug, Clone, Copy)]
struct Deadline {
    at: Instant,
    /// It chose that itself; the route would let it wait longer.
    is_callers: bool,
    /// The route sets no limit, so the built-in one for the response head still applies.
    keeps_timeout: bool,
}

/// When the caller of gRPC does not wait any longer, if it says so: no later than the route lets it.
fn deadline(head: &RequestHead, route: &Route, started: Instant) -> Option<Deadline> {
    if !grpc::is_call(head) {
        return None;
    }
    let asked = grpc::timeout(&head.headers)?;
    let limits = &route.limits;
    let keeps_timeout = limits.timeout_ends_at_head && limits.grpc_timeout_max.is_none();
    let most = limits
        .grpc_timeout_max
        .or(limits.timeout)
        .filter(|_| !keeps_timeout);
    let allowed = most.filter(|most| !most.is_zero());
    Some(Deadline {
        at: started.checked_add(allowed.map_or(asked, |most| asked.min(most)))?,
        is_callers: allowed.is_none_or(|most| asked < most),
        keeps_timeout,
    })
}

/// What the client asks for its connection.
pub(crate) fn asked_connection(head: &RequestHead) -> ConnectionOption {
    if head.version != Version::HTTP_10 {
        if wants_close(&head.headers) {
            ConnectionOption::Close
        } else {
            ConnectionOption::KeepAlive
        }
    } else if wants_keep_alive(&head.headers) {
        ConnectionOption::KeepAliveHttp10
    } else {
        ConnectionOption::Close
    }
}

/// Tries until there is an answer.
pub(crate) async fn run<C: ResponseWriter, B: RequestBody>(
    job: &Job<'_>,
    client: &mut Client<'_, C>,
    upload: &mut Upload<'_, B>,
    retries: &mut Retries<'_>,
    record: &mut Record<'_>,
) -> Outcome {
    let upstream = retries.upstream;
    let counters = upstream.counters();
    let _active = GaugeGuard::new(&counters.requests_active);
    let is_tunnel = job.additions.switching.is_some();
    let Ok(_tunnel) = is_tunnel.then(|| upstream.tunnel_permit()).transpose() else {
        return Outcome::Answer(ReplyReason::TunnelOverflow);
    };
    let Ok(permit) = upstream.request_permit() else {
        return Outcome::Answer(ReplyReason::Overflow);
    };
    retries.request_permit = permit;
    let Some(group) = upstream.group(job.subset) else {
        counters.none_healthy.increment();
        return Outcome::Answer(ReplyReason::NoHealthyUpstream);
    };
    let mut stale = 0;
    loop {
        let Some(endpoint) = pick(job, retries, group) else {
            counters.none_healthy.increment();
            return Outcome::Answer(ReplyReason::NoHealthyUpstream);
        };
        record.endpoint = Some(upstream.endpoints[endpoint].clone());
        record.tries += 1;
        let target = (upstream, endpoint, group);
        let tried = try_at(job, client, upload, target, retries, record).await;
        let (failure, reason) = match tried {
            Tried::Answered(_) => {
                retries.end();
                record.retry_denied = retries.denied;
                return Outcome::Answered;
            }
            Tried::Refused(reason) => return Outcome::Answer(reason),
            Tried::Gone => return Outcome::Gone,
            Tried::Again => {
                retries.fail_at(endpoint);
                let pause = pause(job, client.timer, retries);
                match unless_gone(client.to, &mut upload.body, pause).await {
                    None => return Outcome::Gone,
                    Some(false) => return Outcome::Answer(job.waited_in_vain()),
                    Some(true) => continue,
                }
            }
            Tried::Stale(failure, reason) => {
                stale += 1;
                if stale <= STALE_MAX && retries.resend(failure, job.standing) {
                    continue;
                }
                (failure, reason)
            }
            Tried::Failed(failure, reason) => (failure, reason),
        };
        if !retries.claim(failure, job.standing) {
            record.retry_denied = retries.denied;
            return Outcome::Answer(reason);
        }
        retries.fail_at(endpoint);
        // What was not sent can go elsewhere at once.
        let elsewhere = upstream.has_other_than(group, &retries.failed);
        let unsent = matches!(failure, AttemptFailure::NotSent | AttemptFailure::Refused);
        if unsent && elsewhere {
            continue;
        }
        let pause = pause(job, client.timer, retries);
        match unless_gone(client.to, &mut upload.body, pause).await {
            None => return Outcome::Gone,
            Some(false) => return Outcome::Answer(job.waited_in_vain()),
            Some(true) => {}
        }
    }
}

/// Waits before the next try; false when the route's time is over before.
async fn pause(job: &Job<'_>, timer: &mut Timer, retries: &Retries<'_>) -> bool {
    let pause = retries.pause(job);
    let limit = || job.wait_limit();
    timer.until(limit, sleep(pause)).await.is_ok()
}

/// What a request that Skein answers is flagged with.
pub(crate) fn flag_of(outcome: Outcome) -> Option<(ResponseFlag, &'static str)> {
    match outcome {
        Outcome::Answered | Outcome::Own => None,
        Outcome::Answer(reason) => Some((reason.flag(), reason.details())),
        Outcome::Gone => Some((ResponseFlag::DownstreamTermination, "the client went away")),
    }
}
