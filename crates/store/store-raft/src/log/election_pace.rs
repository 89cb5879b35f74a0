//! Extends the election timeout by the time that this member's disk needs for a vote.
//!
//! An election takes four syncs in a row: the candidate and its voters each save the vote, and then
//! its result. On slow disks, openraft's fixed timeout would start the next election before that. So a
//! member neither requests nor grants a pre-vote while it saves a vote, or for a multiple of that time
//! afterwards. On a fast disk this ends long before the timeout.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::VoteId;

/// The syncs that may follow this member's.
const LATER_SYNCS: u32 = 3;
/// One long stall says little about the next syncs.
const WAIT_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(crate) struct ElectionPace(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    vote: Option<VoteId>,
    is_saving: bool,
    waits_until: Option<Instant>,
}

impl ElectionPace {
    /// Measures `save`, which makes `vote` durable.
    pub(crate) async fn measure<T>(&self, vote: VoteId, save: impl Future<Output = T>) -> T {
        let (vote, started) = (Some(vote), Instant::now());
        *self.0.lock() = State {
            vote,
            is_saving: true,
            waits_until: None,
        };
        let result = save.await;
        let waits_until = Some(Instant::now() + WAIT_MAX.min(started.elapsed() * LATER_SYNCS));
        *self.0.lock() = State {
            vote,
            is_saving: false,
            waits_until,
        };
        result
    }

    /// Whether the last election may still succeed.
    pub(crate) fn is_in_progress(&self) -> bool {
        let state = self.0.lock();
        state.is_saving || state.waits_until.is_some_and(|end| Instant::now() < end)
    }

    /// Whether openraft has accepted `vote`, and handles nothing else until that is durable.
    pub(crate) fn is_saving(&self, vote: VoteId) -> bool {
        let state = self.0.lock();
        state.is_saving && state.vote == Some(vote)
    }

    pub(crate) fn is_latest(&self, vote: VoteId) -> bool {
        self.0.lock().vote == Some(vote)
    }

    /// A heartbeat from the winner ends the wait.
    pub(crate) fn record_heartbeat(&self, vote: VoteId) {
        let mut state = self.0.lock();
        if state.vote == Some(vote) {
            state.waits_until = None;
        }
    }
}
