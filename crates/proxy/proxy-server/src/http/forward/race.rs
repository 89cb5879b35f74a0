//! The state that the two attempts of a hedged request share.

use std::cell::Cell;

use tokio::time::Instant;

/// A race between at most two concurrent attempts, which occupy slots 0 and 1.
#[derive(Debug, Default)]
pub(super) struct Race {
    pub(super) in_flight: Cell<usize>,
    /// The slot whose response is relayed.
    pub(super) winner: Cell<Option<usize>>,
    pub(super) slots: [Cell<Contender>; 2],
    /// The retries of the request so far, including the hedged attempts.
    pub(super) retries: Cell<u32>,
}

/// The progress of one attempt in a race.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Contender {
    pub(super) endpoint: usize,
    /// The start of its per-try timeout, which restarts when the attempt gets a connection.
    pub(super) since: Option<Instant>,
    pub(super) is_connected: bool,
    /// Its per-try timeout has been counted against the endpoint.
    pub(super) is_reported_slow: bool,
}

impl Race {
    /// Records that the attempt in `slot` has a connection.
    pub(super) fn note_connected(&self, slot: usize) {
        self.slots[slot].update(|contender| Contender {
            since: Some(Instant::now()),
            is_connected: true,
            ..contender
        });
    }

    /// Whether an attempt discards its response: because the other one has won, or because this
    /// response is retriable and the other may still get a better one.
    pub(super) fn should_yield(&self, is_retriable: bool) -> bool {
        self.winner.get().is_some() || (is_retriable && self.in_flight.get() > 1)
    }
}
