//! The lease of a lock, and the time until which it is guaranteed.
//!
//! The client's failover waits for a share of `--timeout`, which is unrelated to the TTL. So calls
//! are hedged instead: while one endpoint has not responded, the next gets the call too.

use std::cell::Cell;
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use store_api::etcdserverpb::LeaseGrantRequest;
use store_client::{Client, ClientError};
use tokio::sync::Notify;
use tokio::time::{MissedTickBehavior, interval, sleep};

use super::deadline::{Deadline, now, sleep_until};

/// The pause before a failed call is repeated.
pub(super) const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Another endpoint is tried after the TTL divided by this, but at most [`HEDGE_DELAY_MAX`].
const HEDGES_PER_TTL: u32 = 15;
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(1);
/// With this many attempts in flight, the next waits until one has timed out.
const ATTEMPTS_MAX: usize = 32;

/// The result of [`Lease::grant`].
pub(super) struct Granted {
    id: i64,
    deadline: Deadline,
}

pub(super) struct Lease {
    pub(super) id: i64,
    deadline: Cell<Deadline>,
    renewal: Notify,
    /// One for each endpoint.
    clients: Vec<Client>,
    /// The index of the client that responded last.
    preferred: Cell<usize>,
}

impl Lease {
    pub(super) async fn grant(store: &Client, ttl: Duration) -> Result<Granted, ClientError> {
        let (sent, ttl) = (now(), ttl.as_secs().cast_signed());
        let response = store.lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?;
        // The store raises a TTL to its minimum.
        let ttl = Duration::from_secs(response.ttl.clamp(1, u32::MAX.into()).unsigned_abs());
        Ok(Granted {
            id: response.id,
            deadline: Deadline { sent, ttl },
        })
    }

    pub(super) fn new(granted: Granted, session: &Session) -> Result<Self, CommandError> {
        let clients = session.endpoints().iter().map(|it| session.client_for(it));
        let clients = clients.collect::<Result<Vec<_>, _>>()?;
        let grantor = session.store().preferred_endpoint();
        let preferred = clients
            .iter()
            .position(|it| it.preferred_endpoint() == grantor);
        Ok(Self {
            id: granted.id,
            deadline: Cell::new(granted.deadline),
            renewal: Notify::new(),
            clients,
            preferred: Cell::new(preferred.unwrap_or(0)),
        })
    }

    pub(super) fn deadline(&self) -> Deadline {
        self.deadline.get()
    }

    /// Whether enough of the TTL is left to start a command.
    pub(super) fn is_fresh(&self) -> bool {
        now() < self.deadline().start_by()
    }

    /// Waits until the deadline has moved since the previous call.
    pub(super) async fn renewed(&self) {
        self.renewal.notified().await;
    }

    /// Renews the lease until the store reports that it is gone.
    pub(super) async fn keep_alive(&self) {
        let id = self.id;
        let renew = |client: Client| async move {
            let sent = now();
            client.lease_keep_alive(id).await.map(|_| sent)
        };
        loop {
            let previous = self.deadline();
            sleep_until(previous.renew_at()).await;
            let Some(sent) = self.hedge(renew).await else {
                return;
            };
            self.deadline.set(Deadline { sent, ..previous });
            self.renewal.notify_one();
        }
    }

    /// Revokes the lease, which deletes its key. It retries until the lease is gone.
    pub(super) async fn revoke(&self) {
        let id = self.id;
        self.hedge(|client| async move { client.lease_revoke(id).await })
            .await;
    }

    /// Returns the first success of `call`, or `None` if the lease does not exist.
    async fn hedge<T, F>(&self, call: impl Fn(Client) -> F) -> Option<T>
    where
        F: Future<Output = Result<T, ClientError>>,
    {
        let mut ticks = interval(HEDGE_DELAY_MAX.min(self.deadline().ttl / HEDGES_PER_TTL));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut attempts = FuturesUnordered::new();
        let mut next = self.preferred.get();
        loop {
            tokio::select! {
                _ = ticks.tick(), if attempts.len() < ATTEMPTS_MAX => {
                    let attempt = Box::pin(call(self.clients[next].clone()));
                    attempts.push(async move { (next, attempt.await) });
                    next = (next + 1) % self.clients.len();
                }
                Some((index, result)) = attempts.next() => {
                    if matches!(result, Ok(_) | Err(ClientError::NotFound { .. })) {
                        self.preferred.set(index);
                        return result.ok();
                    }
                }
            }
        }
    }
}

/// Repeats `call`, which must be safe to repeat, for as long as the store is unavailable.
pub(super) async fn retry<T, F>(call: impl Fn() -> F) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    loop {
        match Box::pin(call()).await {
            Err(error) if is_transient(&error) => sleep(RETRY_DELAY).await,
            result => return result,
        }
    }
}

fn is_transient(error: &ClientError) -> bool {
    use tonic::Code::{Cancelled, DeadlineExceeded, ResourceExhausted};
    match error {
        ClientError::Unavailable { .. } | ClientError::OutcomeUnknown { .. } => true,
        ClientError::Answered { code, message } => {
            matches!(code, Cancelled | DeadlineExceeded | ResourceExhausted)
                && !message.starts_with(store_api::errors::no_space().message())
        }
        _ => false,
    }
}
