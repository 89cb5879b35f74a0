//! What flows after a client went over to another protocol: bytes both ways, to their end.
//!
//! Owns half-close (an end in one direction is passed on, and the other one goes on) and what ends
//! it otherwise. Never looks at the bytes.

use std::cell::Cell;
use std::pin::pin;

use futures_util::future::try_join;
use http::{StatusCode, Version};
use tokio::task::yield_now;
use tokio::time::Instant;

use super::route_watch::Stay;
use super::{Switching, Upgrade};
use crate::http::forward::attempt::Client;
use crate::http::forward::exchange::{End, Flow, OUTLIVED};
use crate::http::forward::headers::ConnectionOption;
use crate::http::forward::relay::{RelayError, wait_for_data};
use crate::http::forward::reuse::UpstreamReuse;
use crate::http::request::deadlines::DRAINED;
use crate::http::request::upload::Standing;
use crate::net::timer::{Progress, earlier};
use crate::protocol::http1::{ResponseHead, Step};
use crate::protocol::io::{BodySink, BodySource, RequestBody, ResponseReader, ResponseWriter};
use crate::stats::flags::ResponseFlag;

impl<C: ResponseWriter, A: ResponseReader> Flow<'_, '_, '_, '_, C, A> {
    /// Tells the client that the upstream agreed, and carries bytes both ways to their end.
    pub(crate) async fn switched<B: RequestBody>(
        &mut self,
        switching: &Switching<'_>,
        from_client: &mut B,
        to_upstream: &mut impl BodySink,
    ) -> End {
        let job = self.job;
        self.agree(switching);
        from_client.upgrade();
        to_upstream.upgrade();
        let stay = Stay::new(job, &self.upstream.cluster.key, switching.to);
        let cut_at = || earlier(job.cut_at(), stay.ends());
        let limit = || earlier(earlier(job.ends, job.idle_limit()), cut_at());
        let ended = {
            let Client { to, timer, answer } = &mut *self.client;
            let mut to_client = to.start_tunnel(answer, switching.to);
            let mut from_upstream = self.from.tunnel();
            let up = (from_client, to_upstream);
            let down = (&mut from_upstream, &mut to_client);
            let both = pin!(both_ways(up, down, job.standing));
            let work = pin!(async {
                tokio::select! {
                    biased;
                    ended = both => ended,
                    never = stay.watch() => match never {},
                }
            });
            timer.until(limit, work).await
        };
        let now = Instant::now();
        self.record.ended = Some(now);
        let is_passed = |limit: Option<Instant>| limit.is_some_and(|at| at <= now);
        match ended {
            Ok(Ok(Taken::All)) => End::Whole(UpstreamReuse::No),
            Ok(Ok(Taken::Part)) => {
                self.upstream.counters().resets_received.increment();
                // The client has all that arrived, and an end: a reset could cost it what is on its way.
                let details = "the upstream took no more";
                self.record
                    .blame(ResponseFlag::UpstreamTermination, details);
                End::Whole(UpstreamReuse::No)
            }
            Ok(Err(RelayError::Upstream | RelayError::UpstreamReset)) => {
                self.upstream.counters().resets_received.increment();
                self.cut(ResponseFlag::UpstreamTermination, "the upstream broke off")
            }
            Ok(Err(RelayError::Client)) => {
                self.upstream.counters().resets_sent.increment();
                self.cut(ResponseFlag::DownstreamTermination, "the client went away")
            }
            Err(_) if is_passed(job.cut_at()) => self.cut(ResponseFlag::DrainTimeout, DRAINED),
            Err(_) if is_passed(stay.ends()) => {
                self.cut(ResponseFlag::DrainTimeout, "no route leads there any more")
            }
            Err(_) if is_passed(job.ends) => {
                self.upstream.counters().timeouts.increment();
                self.cut(ResponseFlag::StreamDuration, OUTLIVED)
            }
            Err(_) => {
                self.upstream.counters().timeouts.increment();
                self.cut(ResponseFlag::StreamIdleTimeout, "nothing flowed any more")
            }
        }
    }

    /// Makes the answer that agrees one for the client.
    fn agree(&mut self, switching: &Switching<'_>) {
        let job = self.job;
        self.retries.release();
        if !self.upstream.cluster.tunnels.count_as_requests {
            self.retries.request_permit = None;
        }
        if switching.to == Upgrade::Connect {
            *self.client.answer = ResponseHead::default();
        }
        let answer = &mut *self.client.answer;
        switching.fit(answer, job.edits.head);
        let is_upgrade = switching.to != Upgrade::Connect && job.head.version != Version::HTTP_2;
        self.record.status = match is_upgrade {
            true => StatusCode::SWITCHING_PROTOCOLS.as_u16(),
            false => StatusCode::OK.as_u16(),
        };
        self.record.connection = ConnectionOption::Close;
        self.dress();
        job.standing.progress.mark();
    }
}

/// How much of what the client said the upstream took before both were over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Taken {
    All,
    Part,
}

/// Carries bytes both ways until both sides ended theirs. Who broke off, if it was not that.
async fn both_ways(
    (from_client, to_upstream): (&mut impl BodySource, &mut impl BodySink),
    (from_upstream, to_client): (&mut impl BodySource, &mut impl BodySink),
    standing: &Standing,
) -> Result<Taken, RelayError> {
    let (up_over, down_over) = (Cell::new(false), Cell::new(false));
    let taken = Cell::new(Taken::All);
    let sent = Cell::new(0);
    let progress = &standing.progress;
    let up = async {
        match carry(from_client, to_upstream, progress, &standing.received).await {
            Ok(()) => up_over.set(true),
            // The upstream had said all that it had to say, and the client heard it.
            Err(_) if down_over.get() => {}
            Err(Side::From) => return Err(RelayError::Client),
            // It may have said why: that is still to be read.
            Err(Side::To) => taken.set(Taken::Part),
        }
        Ok(())
    };
    let down = async {
        match carry(from_upstream, to_client, progress, &sent).await {
            Ok(()) => down_over.set(true),
            // The client had said all that it had to say, and does not wait.
            Err(Side::To) if up_over.get() => {}
            Err(Side::To) => return Err(RelayError::Client),
            Err(Side::From) => {
                // What it said last is written when this task had its turn, unless a reset of the client's stream
                // takes its place.
                yield_now().await;
                return Err(RelayError::Upstream);
            }
        }
        Ok(())
    };
    try_join(up, down).await.map(|_| taken.get())
}

/// Which side of a direction broke.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Side {
    From,
    To,
}

/// Carries one direction to its end, and the end with it.
async fn carry(
    from: &mut impl BodySource,
    to: &mut impl BodySink,
    progress: &Progress,
    carried: &Cell<u64>,
) -> Result<(), Side> {
    loop {
        match from.step() {
            Ok(Step::Data(count)) => {
                carried.set(carried.get() + count as u64);
                to.forward(from, count).await.map_err(|_| Side::To)?;
                progress.mark();
            }
            Ok(Step::Pending) => {
                to.flush().await.map_err(|_| Side::To)?;
                progress.mark();
                wait_for_data(from, to).await.map_err(|error| match error {
                    RelayError::Upstream | RelayError::UpstreamReset => Side::From,
                    RelayError::Client => Side::To,
                })?;
                progress.mark();
            }
            Ok(Step::End) => break,
            Err(_) => {
                // What came before that is perhaps still to be written.
                let _ = to.flush().await;
                return Err(Side::From);
            }
        }
    }
    to.finish(None).await.map_err(|_| Side::To)
}
