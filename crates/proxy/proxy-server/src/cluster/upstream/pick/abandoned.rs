//! Counts the requests that clients abandon against an endpoint, while that endpoint hangs.

use std::time::Duration;

use crate::cluster::attempts::EndpointAttempts;
use crate::cluster::outlier::counters::AttemptOutcome;
use crate::cluster::pool::Endpoint;
use crate::cluster::upstream::Upstream;

/// The duty to find out whether an endpoint hangs. A node has at most one for each endpoint, and
/// the endpoint counts as hung only while it exists.
#[derive(Debug)]
pub(crate) struct HangWatch(EndpointAttempts);

impl HangWatch {
    /// The endpoint's responses so far, on all workers.
    pub(crate) fn responses(&self) -> u64 {
        self.0.responses()
    }

    /// Records that the endpoint has sent nothing since its count was `responses`, although it was
    /// asked to. Outlier detection need not wait for more clients to give up.
    pub(crate) fn confirm(&self, upstream: &Upstream, endpoint: usize, responses: u64) {
        let abandoned = self.0.hang.confirm(responses);
        // The ping counts too, so that the errors stay visible between rare requests.
        self.0.workers[upstream.worker].failures.add(abandoned + 1);
        if let Some(policy) = &upstream.cluster.outlier
            && let Some(counters) = upstream.outlier_counters.get(endpoint)
        {
            counters.record_hang(policy);
        }
    }

    pub(crate) fn refute(&self) {
        self.0.hang.refute();
    }
}

impl Drop for HangWatch {
    fn drop(&mut self) {
        self.0.hang.end_watch();
    }
}

impl Endpoint {
    pub(crate) fn is_hung(&self) -> bool {
        let attempts = self.attempts.get();
        attempts.is_some_and(|attempts| attempts.is_hung())
    }
}

impl Upstream {
    /// Records a request whose client gave up after `waited`. Returns a watch if the endpoint has
    /// none yet.
    pub(crate) fn record_abandoned(&self, endpoint: usize, waited: Duration) -> Option<HangWatch> {
        let attempts = self.attempts(endpoint);
        if attempts.is_hung() {
            self.record_failure(endpoint, AttemptOutcome::LocalFailure, || waited);
            return None;
        }
        // Unlike an ejection, this needs no proof: any response ends the suspension.
        self.update_ewma(endpoint, |ewma, now| ewma.fail(waited, now));
        attempts.hang.suspect().then(|| HangWatch(attempts.clone()))
    }
}
