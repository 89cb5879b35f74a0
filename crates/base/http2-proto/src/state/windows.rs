//! Returns consumed bytes to the peer's windows, and resizes the windows.
//!
//! A stream borrows from the budget what its window has beyond the initial size, and the
//! connection's window grows by the same amount. The connection also borrows for the unread data of
//! stalled streams, so that they leave the window to the others.

use std::time::{Duration, Instant};

use super::{Phase, State};
use crate::frame::PING;
use crate::growth::{BULK_BYTES, Meter, WindowBudget};

/// The payload of a PING that measures the round trip.
pub(super) const ROUND_TRIP_PING: [u8; 8] = *b"rtt-ping";
/// The least time between those PINGs. gRPC servers tolerate them, because each follows data.
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// Assumed for the data that a client sends before it acknowledges SETTINGS.
const ASSUMED_ROUND_TRIP: Duration = Duration::from_millis(100);
/// From this round trip, a response may get its large window together with the request.
const LONG_ROUND_TRIP: Duration = Duration::from_millis(30);
/// No window grows beyond what this rate needs, so that short links take little of the budget.
const BYTES_PER_SECOND_MAX: f64 = 1e9;

/// A connection's part of the budget, and its round-trip time.
#[derive(Debug, Default)]
pub(crate) struct Growth {
    budget: WindowBudget,
    stream_loans: usize,
    own_loan: usize,
    round_trip: Option<Duration>,
    /// When the SETTINGS or the last PING were sent, and whether they are unacknowledged.
    probed: Option<Instant>,
    is_probing: bool,
}

impl Growth {
    pub(crate) fn new(budget: WindowBudget, now: Instant) -> Self {
        Self {
            budget,
            probed: Some(now),
            is_probing: true,
            ..Self::default()
        }
    }

    pub(super) fn on_acknowledgement(&mut self, now: &dyn Fn() -> Instant) {
        if std::mem::take(&mut self.is_probing) {
            self.round_trip = self.probed.map(|sent| now() - sent);
        }
    }

    pub(super) fn set_stream_loan(&mut self, loan: &mut usize, bytes: usize) {
        self.stream_loans = self.stream_loans - *loan + bytes;
        self.budget.set_loan(loan, bytes);
    }

    fn round_trip(&self) -> Duration {
        self.round_trip.unwrap_or(ASSUMED_ROUND_TRIP)
    }
}

impl State {
    /// Notes that `count` bytes have arrived on a stream, and more will follow.
    pub(super) fn measure(&mut self, key: usize, count: usize, now: &dyn Fn() -> Instant) {
        let (inbound, growth) = (&mut self.streams[key].inbound, &mut self.growth);
        inbound.unmeasured += count;
        if inbound.unmeasured < BULK_BYTES / 2 {
            return;
        }
        let (now, size) = (now(), inbound.window.size());
        let meter = inbound
            .meter
            .get_or_insert_with(|| Box::new(Meter::new(size, now)));
        meter.on_data(
            std::mem::take(&mut inbound.unmeasured),
            now,
            growth.round_trip(),
        );
        let is_outdated = growth.probed.is_some_and(|sent| now - sent > PING_INTERVAL);
        if is_outdated && meter.is_busy() && !growth.is_probing {
            (growth.probed, growth.is_probing) = (Some(now), true);
            self.output.frame(PING, 0, 0, &ROUND_TRIP_PING);
        }
    }

    /// Saves the response to a new request a round trip, if that is long and memory is plentiful.
    pub(super) fn grow_in_advance(&mut self, key: usize) {
        if self.growth.round_trip >= Some(LONG_ROUND_TRIP) && self.growth.budget.is_nearly_unused()
        {
            self.release_stream(key, 0, self.window_max(key));
            self.release_connection(0);
        }
    }

    /// Lets the peer send `count` more bytes on a stream.
    pub(crate) fn release(&mut self, key: usize, count: usize) {
        let stream = &mut self.streams[key];
        let inbound = &mut stream.inbound;
        let count = count.min(inbound.unreleased);
        inbound.unreleased -= count;
        if stream.is_open && !inbound.is_ended() {
            let target = self.window_target(key);
            self.release_stream(key, count, target);
        } else if inbound.loan > inbound.unreleased {
            self.growth
                .set_stream_loan(&mut inbound.loan, inbound.unreleased);
        }
        self.release_connection(count);
    }

    fn window_target(&mut self, key: usize) -> usize {
        let (initial, max) = (self.config.stream_window as usize, self.window_max(key));
        let inbound = &mut self.streams[key].inbound;
        let has_length = inbound.remaining_length().is_some();
        let Some(meter) = &mut inbound.meter else {
            return initial;
        };
        meter.target = meter.target.max(initial);
        meter.on_read(inbound.unreleased, has_length, &self.growth.budget);
        meter.target = meter.target.min(max);
        meter.target
    }

    /// The largest window that a stream can use and may have. It is at least the initial one.
    fn window_max(&self, key: usize) -> usize {
        let (initial, stream) = (self.config.stream_window as usize, &self.streams[key]);
        if stream.handles == 0 {
            return initial;
        }
        let for_link = self.growth.round_trip().as_secs_f64() * BYTES_PER_SECOND_MAX;
        // Twice the rest, so that the WINDOW_UPDATE for its end is not held back as too small.
        let for_body = stream
            .inbound
            .remaining_length()
            .map_or(usize::MAX, |length| {
                length
                    .saturating_add(stream.inbound.unreleased)
                    .saturating_mul(2)
            });
        (initial + self.growth.budget.share(stream.inbound.loan))
            .min(self.config.stream_window_max as usize)
            .min(for_link as usize)
            .min(for_body)
            .max(initial)
    }

    fn release_stream(&mut self, key: usize, count: usize, target: usize) {
        let stream = &mut self.streams[key];
        let inbound = &mut stream.inbound;
        if let Some(increment) = inbound.window.release(count, target) {
            self.output.window_update(stream.id, increment);
        }
        // Without a reader, data is discarded as it arrives.
        if stream.handles > 0 {
            let growth = inbound.window.size() - self.config.stream_window as usize;
            self.growth.set_stream_loan(&mut inbound.loan, growth);
        }
    }

    pub(super) fn release_connection(&mut self, count: usize) {
        let (growth, initial) = (&mut self.growth, self.config.connection_window as usize);
        let unread = self.receive_window.unread() - count;
        let wanted = unread.saturating_sub(growth.stream_loans + initial / 2);
        let allowed = growth.budget.share(growth.own_loan).max(growth.own_loan);
        growth
            .budget
            .set_loan(&mut growth.own_loan, wanted.min(allowed));
        let target = initial + growth.stream_loans + growth.own_loan;
        if let Some(increment) = self.receive_window.release(count, target)
            && self.phase != Phase::Closed
        {
            self.output.window_update(0, increment);
        }
    }
}
