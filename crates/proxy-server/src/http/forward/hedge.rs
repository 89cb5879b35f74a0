//! A second try beside one that is slow, for routes that want it (Envoy's `hedge_on_per_try_timeout`).
//!
//! Owns the race: who may answer the client, and that the other one is given up. The tries themselves are
//! `attempt`'s, each with a standing and a copy of the body of its own. Interim answers are not passed on
//! in a race.

use std::cell::{Cell, RefCell};
use std::future::{Future, pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll};

use proxy_balance::PickContext;
use tokio::time::{Instant, sleep_until};

use super::affinity::Affinity;
use super::attempt::{Client, Tried, attempt};
use super::headers::{Additions, ResponseOptions};
use super::mirror::{Again, Kept};
use super::retry_policy::AttemptFailure;
use super::retry_state::Retries;
use super::upgrade::Upgrade;
use crate::cluster::{AttemptOutcome, Upstream};
use crate::http::reply::reason::ReplyReason;
use crate::http::request::deadlines::Job;
use crate::http::request::record::Record;
use crate::http::request::upload::{Standing, Upload, UploadFault};
use crate::net::timer::{Timer, earlier};
use crate::protocol::http1::{RequestHead, ResponseHead};
use crate::protocol::io::{RequestBody, ResponseWriter};

/// What the tries of a race know of each other.
#[derive(Debug, Default)]
pub(crate) struct Race {
    under_way: Cell<usize>,
    /// The number of the one that answers.
    winner: Cell<Option<usize>>,
    /// By their numbers.
    pub(crate) entrants: [Cell<Entrant>; 2],
    /// The request's retries, those of this race included.
    pub(crate) made: Cell<u32>,
}

/// How far one try of a race is.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Entrant {
    endpoint: usize,
    /// From when its time counts: from its start, and anew once it has a connection.
    since: Option<Instant>,
    is_sent: bool,
    /// Its endpoint was told to be slow.
    pub(crate) is_told_slow: bool,
}

impl Race {
    /// The try of this number has a connection now.
    pub(crate) fn note_sent(&self, number: usize) {
        self.entrants[number].update(|entrant| Entrant {
            since: Some(Instant::now()),
            is_sent: true,
            ..entrant
        });
    }

    /// Whether a try leaves the answer to another one: that has begun, or this one's is bad and the other
    /// may have a better one.
    pub(crate) fn leaves(&self, is_bad: bool) -> bool {
        self.winner.get().is_some() || (is_bad && self.under_way.get() > 1)
    }

    /// From now on nobody but this one answers.
    pub(crate) fn win(&self, number: usize) {
        self.winner.set(Some(number));
    }
}

/// How a try of a race ended.
struct Ended<'r> {
    tried: Tried,
    retries: Retries<'r>,
    record: Record<'static>,
}

/// The tries under way, by their numbers.
type Tries<F> = [Option<Pin<Box<F>>>; 2];

/// One try at the endpoint of this number; where the route wants it and it is safe, with another one beside
/// it.
pub(crate) async fn try_at<C: ResponseWriter, B: RequestBody>(
    job: &Job<'_>,
    client: &mut Client<'_, C>,
    upload: &mut Upload<'_, B>,
    (upstream, endpoint, group): (&Rc<Upstream>, usize, usize),
    retries: &mut Retries<'_>,
    record: &mut Record<'_>,
) -> Tried {
    // Another endpoint would not know the client, and its quick 401 would win the race.
    let is_pinned = || {
        let endpoint = &upstream.endpoints[endpoint];
        job.authenticates_connection || job.session.owner_at(endpoint).is_some()
    };
    if retries.may_race(job) && !is_pinned() {
        // Apart, so that other exchanges have no room for it.
        let target = (upstream, endpoint, group);
        return Box::pin(race(job, client, upload, target, retries, record)).await;
    }
    let target = (upstream, endpoint);
    attempt(job, client, upload, target, retries, record).await
}

/// As [`attempt`] at the endpoint of this number. If that has not answered when a try's time is over,
/// another endpoint of the group is asked, too, and so whenever a slow try is left alone; the first good answer
/// is relayed.
async fn race<C: ResponseWriter, B: RequestBody>(
    job: &Job<'_>,
    client: &mut Client<'_, C>,
    upload: &mut Upload<'_, B>,
    (upstream, endpoint, group): (&Rc<Upstream>, usize, usize),
    retries: &mut Retries<'_>,
    record: &mut Record<'_>,
) -> Tried {
    let body = match gather(job, client.timer, upload).await {
        Ok(Some(body)) => body,
        Ok(None) => {
            // The wait for a connection begins only now.
            job.standing.progress.mark();
            let target = (upstream, endpoint);
            return attempt(job, client, upload, target, retries, record).await;
        }
        Err(ended) => return ended,
    };
    let track = Track {
        job,
        upstream,
        client: RefCell::new(Some(&mut *client.to)),
        from: RefCell::new(&mut upload.body),
        body,
        race: Rc::default(),
        started: record.started,
    };
    let own = retries.beside(&track.race, 0);
    let first = track.start((0, endpoint), record.tries, own);
    let mut tries: Tries<_> = [Some(Box::pin(first)), None];
    let mut hedges = true;
    let mut paused = track.started;
    loop {
        let alone = tries.iter().position(Option::is_none).map(|free| 1 - free);
        let alone = alone.filter(|_| hedges && retries.made < retries.policy.times);
        let (number, mut ended) = tokio::select! {
            biased;
            ended = track.next(&mut tries) => ended,
            slow = track.slow(alone, paused) => {
                let other = track.other(slow, group, retries);
                hedges = other.is_some();
                if let Some((other, own)) = other {
                    record.tries += 1;
                    let beside = track.start((1 - slow, other), record.tries, own);
                    tries[1 - slow] = Some(Box::pin(beside));
                }
                continue;
            }
        };
        let has_other = tries.iter().any(Option::is_some);
        if let Tried::Stale(failure, _) = ended.tried
            && has_other
            && ended.retries.resend_anew(failure, job.standing)
        {
            record.tries += 1;
            let place = (number, track.race.entrants[number].get().endpoint);
            tries[number] = Some(Box::pin(track.start(place, record.tries, ended.retries)));
            continue;
        }
        // One that finds no room leaves the other one alone, and so would the next.
        let is_shut_out = ended.tried == Tried::Refused(ReplyReason::Overflow);
        let failed = matches!(
            ended.tried,
            Tried::Failed(..) | Tried::Stale(..) | Tried::Again
        );
        if (failed || is_shut_out) && has_other {
            hedges &= !is_shut_out;
            paused = Instant::now() + ended.retries.pause(job);
            continue;
        }
        retries.take_over(ended.retries);
        record.take_over(ended.record);
        return ended.tried;
    }
}

/// All of the body: what cannot be kept whole cannot be sent twice at a time. `None`: it is too large, or
/// still on its way when a try's time is over. Whoever sends it may wait for an answer to what there is.
async fn gather<B: RequestBody>(
    job: &Job<'_>,
    timer: &mut Timer,
    upload: &mut Upload<'_, B>,
) -> Result<Option<Kept>, Tried> {
    let patience = job.per_try_timeout.map(|time| Instant::now() + time);
    let limit = || earlier(job.relay_limit(), patience);
    let is_passed = |limit: Option<Instant>| limit.is_some_and(|at| at <= Instant::now());
    match timer.until(limit, upload.gather()).await {
        Ok(Ok(true)) => Ok(upload.kept()),
        Ok(Ok(false)) => Ok(None),
        Ok(Err(UploadFault::Client(error))) => {
            Err(ReplyReason::of_body(error).map_or(Tried::Gone, Tried::Refused))
        }
        Ok(Err(_)) => Err(Tried::Gone),
        Err(_) if is_passed(job.cut_at()) => Err(Tried::Refused(ReplyReason::Drained)),
        Err(_) if job.is_overdue() => Err(Tried::Refused(ReplyReason::RequestTimeout)),
        Err(_) if is_passed(job.relay_limit()) => Err(Tried::Refused(ReplyReason::BodyTimeout)),
        Err(_) => Ok(None),
    }
}

/// What all tries of a race have in common.
struct Track<'t, 'c, C, B> {
    job: &'t Job<'t>,
    upstream: &'t Rc<Upstream>,
    /// Taken by the one that answers.
    client: RefCell<Option<&'c mut C>>,
    /// What tells whether the client is still there.
    from: RefCell<&'c mut B>,
    body: Kept,
    race: Rc<Race>,
    started: Instant,
}

impl<C: ResponseWriter, B: RequestBody> Track<'_, '_, C, B> {
    /// Waits until the time of the try of this number is over, if there is one, and so is the pause after the last
    /// failure; its number.
    async fn slow(&self, number: Option<usize>, paused: Instant) -> usize {
        while let Some(number) = number
            && let Some(since) = self.race.entrants[number].get().since
            && let Some(due) = self.job.slow_from(since)
        {
            let due = due.max(paused);
            if due <= Instant::now() {
                return number;
            }
            sleep_until(due).await;
        }
        pending().await
    }

    /// Tells that the time of a try is over, once. The wait at a limit of ours is not its endpoint's.
    fn tell_slow(&self, number: usize) {
        let entrant = self.race.entrants[number].get();
        if entrant.is_told_slow || (!entrant.is_sent && self.upstream.has_waiting()) {
            return;
        }
        self.upstream.counters().per_try_timeouts.increment();
        let took = || {
            entrant
                .since
                .map(|since| since.elapsed())
                .unwrap_or_default()
        };
        self.upstream
            .record_failure(entrant.endpoint, AttemptOutcome::LocalFailure, took);
        self.race.entrants[number].set(Entrant {
            is_told_slow: true,
            ..entrant
        });
    }

    /// The endpoint for a try beside the slow one of this number: if none answers yet, and the budget has room.
    /// With it that try's place there.
    fn other<'r>(
        &self,
        number: usize,
        group: usize,
        retries: &mut Retries<'r>,
    ) -> Option<(usize, Retries<'r>)> {
        let (job, upstream) = (self.job, self.upstream);
        if self.race.winner.get().is_some() {
            return None;
        }
        self.tell_slow(number);
        let slow = self.race.entrants[number].get().endpoint;
        retries.fail_at(slow);
        let ask = PickContext {
            key: job.affinity.key,
            // Where all have had their turn, one that failed is better than none.
            avoid: match upstream.has_other_than(group, &retries.failed) {
                true => &retries.failed,
                false => std::slice::from_ref(&slow),
            },
        };
        let other = upstream.pick(&mut job.worker.rng(), group, ask)?;
        // The same one would be as slow.
        if other == slow {
            return None;
        }
        let mut own = retries.beside(&self.race, 1 - number);
        if !own.claim(AttemptFailure::TimedOut, job.standing) {
            return None;
        }
        retries.made = own.made;
        self.race.made.set(own.made);
        retries.fail_at(other);
        Some((other, own))
    }

    /// A try that counts from now on.
    fn start<'r>(
        &self,
        (number, endpoint): (usize, usize),
        tries: u32,
        retries: Retries<'r>,
    ) -> impl Future<Output = Ended<'r>> {
        self.race.entrants[number].set(Entrant {
            endpoint,
            since: Some(Instant::now()),
            ..Entrant::default()
        });
        self.race.under_way.set(self.race.under_way.get() + 1);
        self.run(endpoint, tries, retries)
    }

    async fn run<'r>(&self, endpoint: usize, tries: u32, mut retries: Retries<'r>) -> Ended<'r> {
        let now = Instant::now();
        let standing = Standing::new(self.job.additions.framing, now);
        standing.finished.set(self.job.standing.finished.get());
        let job = alone(self.job, &standing);
        let (mut timer, mut answer) = (Timer::new(now), ResponseHead::default());
        let mut lane = Lane {
            shared: &self.client,
            own: None,
        };
        let mut client = Client {
            to: &mut lane,
            timer: &mut timer,
            answer: &mut answer,
        };
        let gone = |cx: &mut Context<'_>| self.from.borrow_mut().poll_disconnect(cx);
        let mut upload = Upload::new(Again::new(self.body.clone(), gone), &standing);
        let mut record = Record::new(self.started);
        record.tries = tries;
        record.endpoint = Some(self.upstream.endpoints[endpoint].clone());
        let target = (self.upstream, endpoint);
        let (retrying, noting) = (&mut retries, &mut record);
        let tried = attempt(&job, &mut client, &mut upload, target, retrying, noting).await;
        Ended {
            tried,
            retries,
            record,
        }
    }

    /// Waits until a try ends; its number, and how. Once one answers, the other is given up.
    async fn next<'r, F>(&self, tries: &mut Tries<F>) -> (usize, Ended<'r>)
    where
        F: Future<Output = Ended<'r>>,
    {
        poll_fn(|cx| {
            for number in 0..tries.len() {
                let Some(one) = &mut tries[number] else {
                    continue;
                };
                let polled = one.as_mut().poll(cx);
                if let Some(winner) = self.race.winner.get()
                    && tries[1 - winner].take().is_some()
                {
                    self.upstream.wake_one();
                }
                if let Poll::Ready(ended) = polled {
                    tries[number] = None;
                    self.race.under_way.set(self.race.under_way.get() - 1);
                    return Poll::Ready((number, ended));
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// The same job for one try of several at a time, which has no limit of its own.
fn alone<'a>(job: &'a Job<'_>, standing: &'a Standing) -> Job<'a> {
    let add = &job.additions;
    Job {
        worker: job.worker,
        slot: job.slot,
        gone: job.gone,
        unrouted: job.unrouted,
        head: job.head,
        edits: job.edits,
        affinity: Affinity {
            key: job.affinity.key,
            cookie: job.affinity.cookie.clone(),
        },
        subset: job.subset,
        additions: Additions {
            target: add.target,
            original: add.original,
            framing: add.framing,
            peer: add.peer,
            scheme: add.scheme,
            trusted: add.trusted,
            vouched: add.vouched,
            request_id: add.request_id,
            forwards_expect: add.forwards_expect,
            switching: None,
        },
        standing,
        session: job.session,
        authenticates_connection: job.authenticates_connection,
        between: job.between,
        asked: job.asked,
        expects_continue: false,
        timeout: job.timeout,
        timeout_ends_at_head: job.timeout_ends_at_head,
        arrives_by: job.arrives_by,
        per_try_timeout: None,
        hedges: job.hedges,
        stream_idle_timeout: job.stream_idle_timeout,
        ends: job.ends,
        callers_end: job.callers_end,
    }
}

/// The way to the client for one of several tries: only the one that answers takes it.
struct Lane<'l, 'c, C> {
    shared: &'l RefCell<Option<&'c mut C>>,
    own: Option<&'c mut C>,
}

impl<'c, C> Lane<'_, 'c, C> {
    fn take(&mut self) -> &mut &'c mut C {
        let client = self.shared.borrow_mut().take();
        self.own
            .insert(client.expect("one try answers, and the other is given up then"))
    }
}

impl<C: ResponseWriter> ResponseWriter for Lane<'_, '_, C> {
    type Body<'a>
        = C::Body<'a>
    where
        Self: 'a;

    async fn send_continue(&mut self) -> io::Result<()> {
        Ok(())
    }

    async fn send_interim(&mut self, _: &ResponseHead) -> io::Result<()> {
        Ok(())
    }

    fn start_response(
        &mut self,
        request: &RequestHead,
        head: &mut ResponseHead,
        closing: ResponseOptions<'_>,
    ) -> Self::Body<'_> {
        self.take().start_response(request, head, closing)
    }

    fn start_tunnel(&mut self, head: &ResponseHead, to: Upgrade<'_>) -> Self::Body<'_> {
        self.take().start_tunnel(head, to)
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.shared.borrow_mut().as_mut() {
            Some(client) => client.poll_disconnect(cx),
            None => Poll::Pending,
        }
    }
}
