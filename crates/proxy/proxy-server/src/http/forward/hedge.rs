//! Hedging: a second attempt beside a slow one (Envoy's `hedge_on_per_try_timeout`), or beside one whose
//! endpoint's probe has timed out.
//!
//! Each attempt has its own upload state, and they share the body. The first acceptable
//! response wins, and the other attempt is cancelled. Interim responses are not relayed.

use std::cell::RefCell;
use std::future::{Future, pending, poll_fn};
use std::io;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::task::{Context, Poll};

use proxy_balance::PickContext;
use tokio::time::{Instant, sleep_until};

use super::attempt::resume_or_attempt;
use super::outcome::{AttemptResult, Outcome};
use super::race::{Contender, Race};
use super::replay::{BufferedBody, ReplayBody};
use super::request::UpstreamRequest;
use super::retry_policy::AttemptFailure;
use super::retry_state::RetryState;
use super::upload::{Upload, UploadError};
use crate::cluster::{AttemptOutcome, REDELIVERIES_MAX};
use crate::http::reply::ReplyReason;
use crate::http::request::client::Client;
use crate::http::request::context::RequestContext;
use crate::http::request::deadlines::{Timeout, earliest, within};
use crate::http::request::record::RequestRecord;
use crate::http::request::upload_state::UploadState;
use crate::net::timer::Timer;
use crate::protocol::io::{RequestBody, ResponseWriter};
use crate::protocol::message::{RequestHead, ResponseHead, Upgrade};
use crate::protocol::response::ResponseOptions;

/// An endpoint, and the group of endpoints that it was picked from.
#[derive(Debug, Clone, Copy)]
pub(super) struct Choice {
    pub(super) group: usize,
    pub(super) endpoint: usize,
}

/// An attempt of a race that has ended.
struct Finished<'r> {
    result: AttemptResult,
    retries: RetryState<'r>,
    record: RequestRecord<'static>,
}

/// The attempts in flight, by slot.
type Attempts<F> = [Option<Pin<Box<F>>>; 2];

/// Makes an attempt. Whenever the only one in flight exceeds the per-try timeout, another one starts at a
/// different endpoint of the group. A suspended attempt instead gets one other beside it, at once.
pub(super) async fn race<W: ResponseWriter, B: RequestBody>(
    request: &UpstreamRequest<'_>,
    client: &mut Client<'_, W>,
    upload: &mut Upload<'_, B>,
    choice: Choice,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    let context = request.context;
    let body = match buffer_body(context, client.timer, upload, record).await {
        Ok(Some(body)) => body,
        Ok(None) => {
            // The wait for a connection starts only now.
            context.upload.progress.mark();
            return resume_or_attempt(request, client, upload, choice.endpoint, retries, record)
                .await;
        }
        Err(result) => return result,
    };
    let hedge = Hedge {
        request,
        writer: RefCell::new(Some(&mut *client.writer)),
        client_body: RefCell::new(&mut upload.body),
        body,
        race: Rc::default(),
    };
    decide(&hedge, choice, retries, record).await
}

/// Starts attempts until one decides the race.
async fn decide<W: ResponseWriter, B: RequestBody>(
    hedge: &Hedge<'_, '_, W, B>,
    choice: Choice,
    retries: &mut RetryState<'_>,
    record: &mut RequestRecord<'_>,
) -> AttemptResult {
    let context = hedge.request.context;
    let mut needs_copy = retries.suspended.is_some();
    let mut may_hedge = !needs_copy;
    let forked = retries.fork(&hedge.race, 0);
    let first = hedge.start(0, choice.endpoint, record.attempts, forked);
    let mut attempts: Attempts<_> = [Some(Box::pin(first)), None];
    let mut not_before = context.started;
    loop {
        let free_slot = attempts.iter().position(Option::is_none);
        let only_slot = free_slot.map(|free| 1 - free);
        let only_slot = only_slot.filter(|_| may_hedge && retries.has_retries_left());
        let (slot, mut finished) = tokio::select! {
            biased;
            finished = hedge.next_finished(&mut attempts) => finished,
            slow = hedge.wait_for_second(needs_copy, only_slot, not_before) => {
                let second = if std::mem::take(&mut needs_copy) {
                    hedge.claim_copy(choice, retries, record)
                } else {
                    hedge.claim_second(slow, choice.group, retries)
                };
                may_hedge &= second.is_some();
                if let Some((endpoint, forked)) = second {
                    record.attempts += 1;
                    let second = hedge.start(1 - slow, endpoint, record.attempts, forked);
                    attempts[1 - slow] = Some(Box::pin(second));
                }
                continue;
            }
        };
        let has_other = attempts.iter().any(Option::is_some);
        retries.catch_up(&finished.retries);
        if let AttemptResult::Stale(failure, _) = finished.result
            && has_other
            && finished.retries.claim_resend_once(failure, context.upload)
        {
            record.attempts += 1;
            retries.catch_up(&finished.retries);
            let endpoint = hedge.race.slots[slot].get().endpoint;
            let again = hedge.start(slot, endpoint, record.attempts, finished.retries);
            attempts[slot] = Some(Box::pin(again));
            continue;
        }
        // After an overflow the other attempt continues alone: a new one would overflow as well.
        let is_overflow = finished.result.is_overflow();
        if has_other && (is_overflow || finished.result.is_retriable()) {
            may_hedge &= !is_overflow;
            // A copy that no endpoint has received does not count.
            needs_copy = slot == 1 && retries.was_suspended && finished.result.is_unsent();
            not_before = Instant::now() + finished.retries.delay(context);
            continue;
        }
        retries.merge(finished.retries);
        record.merge(finished.record);
        return finished.result;
    }
}

/// Buffers the whole body, which concurrent attempts need. Returns `None` if it is too large, or
/// incomplete after the per-try timeout: the client may be waiting for a response to what it sent.
async fn buffer_body<B: RequestBody>(
    context: &RequestContext<'_>,
    timer: &mut Timer,
    upload: &mut Upload<'_, B>,
    record: &mut RequestRecord<'_>,
) -> Result<Option<BufferedBody>, AttemptResult> {
    let deadlines = &context.deadlines;
    let per_try = deadlines.per_try_timeout().map(|it| Instant::now() + it);
    let deadline = || earliest([deadlines.before_response(), Timeout::PerTry.at(per_try)]);
    match within(timer, deadline, pin!(upload.buffer_all())).await {
        Ok(Ok(body)) => Ok(body),
        Ok(Err(UploadError::Rejected(reply))) => {
            Err(AttemptResult::Finished(Outcome::Reply(reply)))
        }
        Ok(Err(_)) => Err(AttemptResult::Finished(Outcome::Disconnected)),
        Err(Timeout::PerTry) => Ok(None),
        Err(cause) => {
            record.note_timeout(cause);
            Err(AttemptResult::Aborted(match cause {
                Timeout::Drain => ReplyReason::Drained,
                Timeout::Request => ReplyReason::RequestTimeout,
                _ => ReplyReason::BodyTimeout,
            }))
        }
    }
}

/// What the attempts of a race borrow from the request.
struct Hedge<'h, 'c, W, B> {
    request: &'h UpstreamRequest<'h>,
    /// Taken by the winner.
    writer: RefCell<Option<&'c mut W>>,
    /// Only polled for a disconnect.
    client_body: RefCell<&'c mut B>,
    body: BufferedBody,
    race: Rc<Race>,
}

impl<W: ResponseWriter, B: RequestBody> Hedge<'_, '_, W, B> {
    /// Returns the slot that needs a second attempt beside it: the first one if it `needs_copy`, or else
    /// `slot` when its per-try timeout has expired, but not before `not_before`.
    async fn wait_for_second(
        &self,
        needs_copy: bool,
        slot: Option<usize>,
        not_before: Instant,
    ) -> usize {
        if needs_copy {
            return 0;
        }
        while let Some(slot) = slot
            && let Some(since) = self.race.slots[slot].get().since
            && let Some(expiry) = self.request.context.deadlines.per_try_expiry(since)
        {
            let due = expiry.max(not_before);
            if due <= Instant::now() {
                return slot;
            }
            sleep_until(due).await;
        }
        pending().await
    }

    /// Counts a per-try timeout against the endpoint, once. An attempt that is queued at the
    /// cluster's connection limit is not the endpoint's fault.
    fn report_slow(&self, slot: usize) {
        let (contender, upstream) = (self.race.slots[slot].get(), self.request.upstream);
        if contender.is_reported_slow || (!contender.is_connected && upstream.has_waiting()) {
            return;
        }
        upstream.counters().per_try_timeouts.increment();
        let elapsed = || contender.since.map(|it| it.elapsed()).unwrap_or_default();
        upstream.record_failure(contender.endpoint, AttemptOutcome::LocalFailure, elapsed);
        self.race.slots[slot].set(Contender {
            is_reported_slow: true,
            ..contender
        });
    }

    /// The endpoint and the retry state for an attempt beside the slow one in `slot`. `None` if the
    /// race is decided, there is no other endpoint, or the retry is denied.
    fn claim_second<'r>(
        &self,
        slot: usize,
        group: usize,
        retries: &mut RetryState<'r>,
    ) -> Option<(usize, RetryState<'r>)> {
        let (context, upstream) = (self.request.context, self.request.upstream);
        if self.race.winner.get().is_some() {
            return None;
        }
        self.report_slow(slot);
        let slow = self.race.slots[slot].get().endpoint;
        retries.avoid(slow);
        let pick = PickContext {
            key: self.request.affinity.key,
            // If every endpoint has been tried, one that failed is better than none.
            avoid: match upstream.has_other_than(group, &retries.failed) {
                true => &retries.failed,
                false => std::slice::from_ref(&slow),
            },
        };
        let endpoint = upstream.pick(&mut context.worker().rng(), group, pick)?;
        // The same endpoint would be just as slow.
        if endpoint == slow {
            return None;
        }
        let mut forked = retries.fork(&self.race, 1 - slot);
        if !forked.claim(AttemptFailure::TimedOut, context.upload) {
            return None;
        }
        retries.count = forked.count;
        self.race.retries.set(forked.count);
        retries.avoid(endpoint);
        Some((endpoint, forked))
    }

    /// The same for the copy of a request whose attempt at `first` was suspended. `None` if the race is
    /// decided, or no other endpoint is healthy.
    fn claim_copy<'r>(
        &self,
        first: Choice,
        retries: &mut RetryState<'r>,
        record: &mut RequestRecord<'_>,
    ) -> Option<(usize, RetryState<'r>)> {
        let (context, upstream) = (self.request.context, self.request.upstream);
        retries.avoid(first.endpoint);
        if self.race.winner.get().is_some() || retries.failed.len() > REDELIVERIES_MAX {
            return None;
        }
        let pick = PickContext {
            key: self.request.affinity.key,
            avoid: &retries.failed,
        };
        let endpoint = upstream.pick_healthy(&mut context.worker().rng(), first.group, pick)?;
        retries.avoid(endpoint);
        upstream.counters().retries.increment();
        let label = &upstream.endpoints[first.endpoint].label;
        record.repeat = Some(format!("sent again, because the probe of {label} timed out").into());
        Some((endpoint, retries.fork(&self.race, 1)))
    }

    /// Enters the request's attempt number `number` into `slot`, and returns its future.
    fn start<'r>(
        &self,
        slot: usize,
        endpoint: usize,
        number: u32,
        retries: RetryState<'r>,
    ) -> impl Future<Output = Finished<'r>> {
        self.race.slots[slot].set(Contender {
            endpoint,
            since: Some(Instant::now()),
            ..Contender::default()
        });
        self.race.in_flight.update(|count| count + 1);
        self.run(endpoint, number, retries)
    }

    async fn run<'r>(
        &self,
        endpoint: usize,
        number: u32,
        mut retries: RetryState<'r>,
    ) -> Finished<'r> {
        let (parent, now) = (self.request.context, Instant::now());
        let state = UploadState::new(parent.framing, now);
        state.completed.set(parent.upload.completed.get());
        let context = parent.for_hedged_attempt(&state);
        let mut request = self.request.clone();
        request.context = &context;
        let mut client = Client {
            writer: &mut SharedWriter {
                shared: &self.writer,
                taken: None,
            },
            timer: &mut Timer::new(now),
            response: &mut ResponseHead::default(),
        };
        let mut body = ReplayBody::new(|cx| self.client_body.borrow_mut().poll_disconnect(cx));
        let mut upload = Upload::replay(&mut body, self.body.clone(), &context);
        let mut record = RequestRecord::new(parent.started);
        record.attempts = number;
        record.endpoint = Some(request.upstream.endpoints[endpoint].clone());
        let result = resume_or_attempt(
            &request,
            &mut client,
            &mut upload,
            endpoint,
            &mut retries,
            &mut record,
        )
        .await;
        Finished {
            result,
            retries,
            record,
        }
    }

    /// Waits until an attempt ends, and returns its slot. Cancels the loser as soon as one has won.
    async fn next_finished<'r, F>(&self, attempts: &mut Attempts<F>) -> (usize, Finished<'r>)
    where
        F: Future<Output = Finished<'r>>,
    {
        poll_fn(|cx| {
            for slot in 0..attempts.len() {
                let Some(attempt) = &mut attempts[slot] else {
                    continue;
                };
                let polled = attempt.as_mut().poll(cx);
                if let Some(winner) = self.race.winner.get()
                    && attempts[1 - winner].take().is_some()
                {
                    self.request.upstream.wake_one();
                }
                if let Poll::Ready(finished) = polled {
                    attempts[slot] = None;
                    self.race.in_flight.update(|count| count - 1);
                    return Poll::Ready((slot, finished));
                }
            }
            Poll::Pending
        })
        .await
    }
}

/// An attempt's handle to the client's response writer, which only the winner takes.
struct SharedWriter<'s, 'c, W> {
    shared: &'s RefCell<Option<&'c mut W>>,
    taken: Option<&'c mut W>,
}

impl<'c, W> SharedWriter<'_, 'c, W> {
    fn take(&mut self) -> &mut &'c mut W {
        let writer = self.shared.borrow_mut().take();
        self.taken
            .insert(writer.expect("a race has only one winner"))
    }
}

impl<W: ResponseWriter> ResponseWriter for SharedWriter<'_, '_, W> {
    type Body<'a>
        = W::Body<'a>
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
        options: ResponseOptions<'_>,
    ) -> Self::Body<'_> {
        self.take().start_response(request, head, options)
    }

    fn start_tunnel(&mut self, head: &ResponseHead, upgrade: Upgrade<'_>) -> Self::Body<'_> {
        self.take().start_tunnel(head, upgrade)
    }

    fn poll_disconnect(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.shared.borrow_mut().as_mut() {
            Some(writer) => writer.poll_disconnect(cx),
            None => Poll::Pending,
        }
    }
}
