//! Whether an endpoint's application hangs, as all workers of a node see it.
//!
//! A hang is tied to the endpoint's count of responses, so any response ends it without a write.

use parking_lot::Mutex;

/// One endpoint's state. The lock is taken only for abandoned requests and for reports.
#[derive(Debug, Default)]
pub(in crate::cluster) struct Hang(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    is_watched: bool,
    /// The abandoned requests that count as failures if the watch confirms a hang.
    abandoned: u64,
    /// The endpoint's count of responses when the hang was confirmed.
    confirmed_at: Option<u64>,
}

impl Hang {
    /// Notes an abandoned request. Returns true if the caller is to start a watch.
    pub(in crate::cluster) fn suspect(&self) -> bool {
        let mut state = self.0.lock();
        state.abandoned += 1;
        !std::mem::replace(&mut state.is_watched, true)
    }

    /// Returns the abandoned requests that have not been counted yet.
    pub(in crate::cluster) fn confirm(&self, responses: u64) -> u64 {
        let mut state = self.0.lock();
        state.confirmed_at = Some(responses);
        std::mem::take(&mut state.abandoned)
    }

    /// Withdraws the confirmation, but lets no other watch start.
    pub(in crate::cluster) fn refute(&self) {
        self.0.lock().confirmed_at = None;
    }

    pub(in crate::cluster) fn end_watch(&self) {
        *self.0.lock() = State::default();
    }

    pub(super) fn is_confirmed(&self, responses: u64) -> bool {
        self.0.lock().confirmed_at == Some(responses)
    }
}
