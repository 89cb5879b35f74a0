//! Keep-alive pings that detect a dead peer.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

/// Decides when to ping, and when to give up. Any input counts as the response to a ping.
pub(super) struct Keepalive {
    /// A connection is pinged after this long without input.
    interval: Duration,
    /// How long the peer has to respond.
    timeout: Duration,
    timer: Pin<Box<Sleep>>,
    pub(super) last_input: Instant,
    awaits_input: bool,
}

impl Keepalive {
    pub(super) fn new(interval: Duration, timeout: Duration) -> Self {
        Self {
            interval,
            timeout,
            timer: Box::pin(sleep(interval)),
            last_input: Instant::now(),
            awaits_input: false,
        }
    }

    pub(super) fn note_input(&mut self) {
        (self.last_input, self.awaits_input) = (Instant::now(), false);
    }

    /// Calls `ping` when one is due. Ready when it has timed out.
    pub(super) fn poll_timeout(&mut self, context: &mut Context<'_>, ping: impl Fn()) -> Poll<()> {
        loop {
            ready!(self.timer.as_mut().poll(context));
            if self.awaits_input {
                return Poll::Ready(());
            }
            let (now, mut next) = (Instant::now(), self.last_input + self.interval);
            if next <= now {
                ping();
                (next, self.awaits_input) = (now + self.timeout, true);
            }
            self.timer.as_mut().reset(next);
        }
    }
}
