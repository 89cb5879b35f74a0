//! Keep-alive pings that detect a dead client.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{Instant, Sleep, sleep};

/// A connection is pinged after an interval of this length without requests.
const INTERVAL: Duration = Duration::from_secs(30);
/// How long the client has to respond.
const TIMEOUT: Duration = Duration::from_secs(20);

pub(super) struct Keepalive {
    pings: Option<PingPong>,
    timer: Pin<Box<Sleep>>,
    /// A call or request data arrived in this interval.
    is_active: bool,
    awaits_pong: bool,
}

impl Keepalive {
    pub(super) fn new(pings: Option<PingPong>) -> Self {
        Self {
            pings,
            timer: Box::pin(sleep(INTERVAL)),
            is_active: false,
            awaits_pong: false,
        }
    }

    pub(super) fn note_activity(&mut self) {
        self.is_active = true;
    }

    /// Ready when a ping has timed out.
    pub(super) fn poll_timeout(&mut self, context: &mut Context<'_>) -> Poll<()> {
        let Some(pings) = &mut self.pings else {
            return Poll::Pending;
        };
        loop {
            if self.awaits_pong && pings.poll_pong(context).is_ready() {
                (self.awaits_pong, self.is_active) = (false, false);
                self.timer.as_mut().reset(Instant::now() + INTERVAL);
            }
            ready!(self.timer.as_mut().poll(context));
            let wait = if self.awaits_pong {
                return Poll::Ready(());
            } else if std::mem::take(&mut self.is_active) {
                INTERVAL
            } else {
                // It fails only on a connection that is closing anyway.
                let _ = pings.send_ping(Ping::opaque());
                self.awaits_pong = true;
                TIMEOUT
            };
            self.timer.as_mut().reset(Instant::now() + wait);
        }
    }
}
