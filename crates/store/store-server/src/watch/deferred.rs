//! Requests of one stream that wait until this node has caught up with the leader.
//!
//! They keep their order, and one linearizable read serves all that arrived before it started.
//! Events of existing watchers are not delayed.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use store_api::etcdserverpb::watch_request::RequestUnion;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::context::WatchContext;
use crate::request::deadline::LeaderDeadline;

/// The most requests that can wait. Further ones are not read from the connection meanwhile.
const DEFERRED_MAX: usize = 1024;
/// The longest wait. On a node that lags further, watches start at its current revision.
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// The pause after a failed read.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Default)]
pub(super) struct DeferredRequests {
    requests: VecDeque<RequestUnion>,
    /// Finishes when the requests can proceed. It is a separate task so that it does not stall
    /// with a session whose client does not read.
    catch_up: Option<JoinHandle<()>>,
}

impl DeferredRequests {
    pub(super) fn is_empty(&self) -> bool {
        self.requests.is_empty()
    }

    /// Whether another request can be added to the next catch-up.
    pub(super) fn has_capacity(&self) -> bool {
        self.catch_up.is_none() && self.requests.len() < DEFERRED_MAX
    }

    pub(super) fn push(&mut self, request: RequestUnion) {
        self.requests.push_back(request);
    }

    /// Starts catching up for the waiting requests, unless that is in progress.
    pub(super) fn start_catch_up(&mut self, context: &Arc<WatchContext>) {
        if self.catch_up.is_none() && !self.requests.is_empty() {
            self.catch_up = Some(tokio::spawn(catch_up(context.clone())));
        }
    }

    /// Waits for the catch-up to finish; forever if none is in progress.
    pub(super) async fn caught_up(&mut self) {
        match &mut self.catch_up {
            Some(task) => drop(task.await),
            None => std::future::pending().await,
        }
    }

    /// The next request that can proceed.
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

/// Returns once this node has applied every acknowledged write, or has no leader to check with. It
/// then serves what it has.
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
