//! Requests of one stream that wait for this node to know all that was acknowledged before they came.
//!
//! Owns their order, and the question to the leader: one serves all who came before it was asked. Never answers a
//! request, and never holds up events.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use store_api::etcdserverpb::watch_request::RequestUnion;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::Shared;
use crate::request::deadline::Patience;

/// So many requests wait at a time. More are not read from the connection meanwhile.
const HELD_MAX: usize = 1024;
/// They wait for so long at most. A node that lags for longer has its watches begin where it is.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// Between two questions, if the first was answered with an error.
const ASK_AGAIN: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct Held {
    requests: VecDeque<RequestUnion>,
    /// Ends when they need wait no longer. A task of its own: other readers share the question, and must not stand still
    /// with a session whose client does not read.
    asking: Option<JoinHandle<()>>,
}

impl Held {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether one more would be served by the next question.
    pub(super) fn has_room(&self) -> bool {
        self.asking.is_none() && self.requests.len() < HELD_MAX
    }

    pub(super) fn push(&mut self, request: RequestUnion) {
        self.requests.push_back(request);
    }

    /// Asks for those who are there, unless that was done.
    pub(super) fn ask(&mut self, shared: &Arc<Shared>) {
        if self.asking.is_none() && !self.requests.is_empty() {
            self.asking = Some(tokio::spawn(catch_up(shared.clone())));
        }
    }

    /// Waits for the answer; for ever, if nothing was asked.
    pub(super) async fn answered(&mut self) {
        match &mut self.asking {
            Some(asking) => drop(asking.await),
            None => std::future::pending().await,
        }
    }

    /// The next request that need wait no longer.
    pub(super) fn next(&mut self) -> Option<RequestUnion> {
        if !self.asking.as_ref()?.is_finished() {
            return None;
        }
        let next = self.requests.pop_front();
        if next.is_none() {
            self.asking = None;
        }
        next
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        if let Some(asking) = &self.asking {
            asking.abort();
        }
    }
}

/// Returns when this node has all that was acknowledged before, or when nobody can tell: without a leader it serves
/// what it has.
async fn catch_up(shared: Arc<Shared>) {
    let Some(reads) = &shared.reads else { return };
    let told = async {
        let own = || Patience::own(&shared.limits);
        while reads.linearizable(own()).await.is_err() {
            sleep(ASK_AGAIN).await;
        }
    };
    let mut leaderless = shared.hub.leaderless();
    tokio::select! {
        _ = timeout(CATCH_UP_MAX, told) => {}
        _ = leaderless.wait_for(|leaderless| *leaderless) => {}
    }
}
