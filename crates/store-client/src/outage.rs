//! Distinguishes an outage from a failover, and repeats calls until the store is back.

use std::time::Duration;

use lifecycle::Backoff;
use model::reason::Reason;
use store_api::errors;
use tokio::time::Instant;
use tonic::Code;

use crate::client::Client;
use crate::error::ClientError;
use crate::probe::{Health, probe};

/// Failures that end sooner are a failover, and are not reported.
pub(crate) const FAILOVER_MAX: Duration = Duration::from_secs(5);
/// The pause before a failed call is repeated.
pub(crate) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(1));

/// The start or the end of an outage.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Availability {
    /// The store has been unavailable for longer than a failover takes.
    Lost(ClientError),
    /// The store has responded again.
    Restored,
}

/// What a client finds at the best of its endpoints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reach {
    /// No endpoint responds.
    Unreachable,
    /// A server responds that it has no leader with a quorum.
    Leaderless,
    /// A server responds, and does not report a missing leader.
    Responding,
}

/// Probes the endpoints for at most `limit`, and prefers the best one. This needs no credentials.
pub async fn reach(client: &Client, limit: Duration) -> Reach {
    let limit = limit.min(client.options().deadline);
    let deadline = Instant::now() + limit;
    let Some(index) = client.with_deadline(limit).select_endpoint().await else {
        return Reach::Unreachable;
    };
    match probe(client.endpoints().get(index), deadline).await {
        Health::Unreachable(_) => Reach::Unreachable,
        Health::NoQuorum(reason) if reason == errors::no_leader().message() => Reach::Leaderless,
        Health::NoQuorum(_) | Health::Ready => Reach::Responding,
    }
}

/// Decides when to report an outage. A failure before the first success is reported at once.
#[derive(Debug, Default)]
pub struct Outage {
    has_succeeded: bool,
    since: Option<Instant>,
    is_reported: bool,
}

impl Outage {
    /// Records the failure of an attempt that began at `started`. Returns true once per outage.
    pub fn on_failure(&mut self, started: Instant) -> bool {
        let since = *self.since.get_or_insert(started);
        let is_outage = !self.has_succeeded || since.elapsed() >= FAILOVER_MAX;
        is_outage && !std::mem::replace(&mut self.is_reported, true)
    }

    /// Records a response. Returns whether it ends an outage that was reported.
    pub fn on_success(&mut self) -> bool {
        (self.has_succeeded, self.since) = (true, None);
        std::mem::take(&mut self.is_reported)
    }
}

/// Repeats `call`, which must be safe to repeat, for as long as the store is unavailable.
pub async fn retry<T, F>(
    call: impl Fn() -> F,
    mut notify: impl FnMut(Availability),
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let (started, mut backoff) = (Instant::now(), BACKOFF);
    let mut outage = Outage {
        has_succeeded: true,
        ..Outage::default()
    };
    loop {
        match Box::pin(call()).await {
            Err(error) if is_transient(&error) => {
                if outage.on_failure(started) {
                    notify(Availability::Lost(error));
                }
            }
            result => {
                if outage.on_success() {
                    notify(Availability::Restored);
                }
                return result;
            }
        }
        backoff.wait().await;
    }
}

/// Whether the same call may succeed a little later.
pub(crate) fn is_transient(error: &ClientError) -> bool {
    match error {
        ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. } => true,
        ClientError::Answered { code, .. } => {
            matches!(
                code,
                Code::Cancelled | Code::DeadlineExceeded | Code::ResourceExhausted
            ) && !is_full(error)
        }
        _ => false,
    }
}

/// Whether the store or a prefix is full, which has the same code as an overloaded server.
pub fn is_full(error: &ClientError) -> bool {
    matches!(error, ClientError::Answered { code: Code::ResourceExhausted, message, reason }
        if *reason == Some(Reason::KeyPolicy) || errors::starts_with(message, errors::no_space))
}

#[cfg(test)]
mod tests {
    use tonic::Status;

    use super::*;

    #[test]
    fn overload_is_transient_but_a_lack_of_space_is_not() {
        let full_prefix = "skein: KeyPolicy/shop limits `shop/` to 10 bytes";
        for (status, expected) in [
            (errors::too_many_requests(), true),
            (Status::resource_exhausted("skein: too many calls"), true),
            (errors::no_space(), false),
            (Status::resource_exhausted(full_prefix), false),
        ] {
            let error = ClientError::from_status(&status);
            assert_eq!(is_transient(&error), expected, "{status}");
        }
    }
}
