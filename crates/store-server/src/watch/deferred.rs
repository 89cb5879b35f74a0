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

use super::WatchContext;
use crate::request::deadline::LeaderDeadline;

/// So many requests wait at a time. More are not read from the connection meanwhile.
const DEFERRED_MAX: usize = 1024;
/// They wait for so long at most. A node that lags for longer has its watches begin where it is.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// Between two questions, if the first was answered with an error.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct DeferredRequests {
    requests: VecDeque<RequestUnion>,
    /// Ends when they need wait no longer. A task of its own: other readers share the question, and must not stand still
    /// with a session whose client does not read.
    catch_up: Option<JoinHandle<()>>,
}

impl DeferredRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether one more would be served by the next question.
    pub(super) fn has_capacity(&self) -> bool {
        self.catch_up.is_none() && self.requests.len() < DEFERRED_MAX
    }

    pub(super) fn push(&mut self, request: RequestUnion) {
        self.requests.push_back(request);
    }

    /// Asks for those who are there, unless that was done.
    pub(super) fn start_catch_up(&mut self, context: &Arc<WatchContext>) {
        if self.catch_up.is_none() && !self.requests.is_empty() {
            self.catch_up = Some(tokio::spawn(catch_up(context.clone())));
        }
    }

    /// Waits for the answer; for ever, if nothing was asked.
    pub(super) async fn caught_up(&mut self) {
        match &mut self.catch_up {
            Some(task) => drop(task.await),
            None => std::future::pending().await,
        }
    }

    /// The next request that need wait no longer.
    pub(super) fn next(&mut self) -> Option<RequestUnion> {
        if !self.catch_up.as_ref()?.is_finished() {
            return None;
        }
        let next = self.requests.pop_front();
        if next.is_none() {
            self.catch_up = None;
        }
        next
    }
}

impl Drop for DeferredRequests {
    fn drop(&mut self) {
        if let Some(task) = &self.catch_up {
            task.abort();
        }
    }
}

/// Returns when this node has all that was acknowledged before, or when nobody can tell: without a leader it serves
/// what it has.
async fn catch_up(context: Arc<WatchContext>) {
    let Some(reader) = &context.reader else {
        return;
    };
    let reading = async {
        let deadline = || LeaderDeadline::internal(&context.limits);
        while reader.linearizable(deadline()).await.is_err() {
            sleep(RETRY_INTERVAL).await;
        }
    };
    let mut leaderless = context.hub.leaderless();
    tokio::select! {
        _ = timeout(CATCH_UP_MAX, reading) => {}
        _ = leaderless.wait_for(|leaderless| *leaderless) => {}
    }
}
