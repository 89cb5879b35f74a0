//! The waits within one attempt: between polls, and before a failed request is repeated.

use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::error::Error;

const DELAY_MIN: Duration = Duration::from_millis(200);
const DELAY_MAX: Duration = Duration::from_secs(10);
/// How long an order is polled during validation, and again during issuance.
const POLL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a request is repeated, as while a replica of the CA lacks what another has just stored.
const REPEAT_TIMEOUT: Duration = Duration::from_secs(10);

/// Growing delays, up to a deadline.
pub(crate) struct Retry {
    deadline: Instant,
    delay: Duration,
}

impl Retry {
    pub(crate) fn polling() -> Self {
        Self::new(POLL_TIMEOUT)
    }

    pub(crate) fn request() -> Self {
        Self::new(REPEAT_TIMEOUT)
    }

    fn new(timeout: Duration) -> Self {
        Self {
            deadline: Instant::now() + timeout,
            delay: DELAY_MIN,
        }
    }

    /// Waits at least as long as the CA has `asked`. Returns false if that would pass the deadline.
    pub(crate) async fn wait(&mut self, asked: Duration) -> bool {
        let delay = self.delay.max(asked);
        if Instant::now() + delay > self.deadline {
            return false;
        }
        self.delay = self.delay.mul_f64(1.4).min(DELAY_MAX);
        sleep(delay).await;
        true
    }

    /// Waits until the request can be repeated, or else returns its error.
    pub(crate) async fn after(&mut self, error: instant_acme::Error) -> Result<(), Error> {
        let error = Error::from_library(error);
        match error.is_transient() && self.wait(error.retry_after().unwrap_or_default()).await {
            true => Ok(()),
            false => Err(error),
        }
    }
}
