//! The failover loop of writes.
//!
//! A write without an id moves to another endpoint only if it was certainly not proposed. If one
//! with an id gets no response, the client settles it (see [`store_api::write_id`]), and sends it
//! again if it was cancelled.

use std::time::Duration;

use model::reason::Reason;
use store_api::verdict::reason_of;
use store_api::write_id::WriteId;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Code, Status};

use super::Client;
use crate::channel::CallChannel;
use crate::endpoint::Endpoint;
use crate::error::{
    ClientError, WriteFailure, classify_write_failure, is_retryable_read, reason, timeout_reason,
};
use crate::probe::{Health, probe};
use crate::selection::CallKind;

/// The pause before the endpoints are tried again.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);
/// How often an endpoint is probed while a write waits for its response.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);
/// How long such a probe may take. It doubles with each cancellation, because the write itself may
/// be what keeps a slow link or server busy.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The progress of one write.
struct Write<'a> {
    client: &'a Client,
    deadline: Instant,
    uses_ids: bool,
    probe_timeout: Duration,
    has_expired: bool,
    /// The attempt that got no response, and the error if it cannot be settled.
    unsettled: Option<(WriteId, ClientError)>,
}

/// What follows a failed attempt.
enum Next {
    Fail(ClientError),
    /// Try the next endpoint.
    Skip,
    /// Select among all endpoints again.
    Retry,
}

impl Client {
    /// Runs a call that changes state. Fails over only if the write was certainly not proposed: it
    /// was never sent, or was rejected with `skein-proposed: no`. A write is sent only to an
    /// endpoint that has just responded, so an unresponsive endpoint does not leave its outcome
    /// unknown.
    ///
    /// # Errors
    /// [`ClientError::OutcomeUnknown`] if the write may have been applied,
    /// [`ClientError::Unavailable`] if it certainly was not, otherwise the server's error.
    pub async fn write<T, F, Fut>(&self, call: F) -> Result<T, ClientError>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        Write::new(self, false).run(call).await
    }

    /// Like [`Client::write`], but retries through a failover, and is still applied only once.
    ///
    /// `call` must send one request, the same each time: a put, a delete, a transaction, a lease's
    /// grant or revocation, or an apply or rollback of config. Other calls could be applied twice.
    ///
    /// # Errors
    /// As for [`Client::write`]. The outcome is unknown only if the deadline passes, the response
    /// was too large to keep, or the servers are etcd or older than 0.5.
    pub async fn write_once<T, F, Fut>(&self, call: F) -> Result<T, ClientError>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        Write::new(self, true).run(call).await
    }
}

impl<'a> Write<'a> {
    fn new(client: &'a Client, uses_ids: bool) -> Self {
        Self {
            client,
            deadline: Instant::now() + client.options.deadline,
            uses_ids,
            probe_timeout: PROBE_TIMEOUT,
            has_expired: false,
            unsettled: None,
        }
    }

    async fn run<T, F, Fut>(mut self, call: F) -> Result<T, ClientError>
    where
        F: Fn(CallChannel) -> Fut,
        Fut: Future<Output = Result<T, Status>>,
    {
        let (client, mut is_retrying) = (self.client, false);
        loop {
            let mut selection = client.selection(CallKind::Write, self.deadline);
            while let Some(index) = selection.next().await {
                let endpoint = client.endpoints.get(index);
                let id = self.id_for(endpoint);
                if self.unsettled.is_some() && id.is_none() {
                    selection.fail(index, "it cannot settle a write".to_owned());
                    continue;
                }
                let call = |channel: CallChannel| call(channel.with_write_id(id));
                let result = tokio::select! {
                    biased;
                    result = client.attempt(endpoint, self.deadline, &call) => result,
                    () = sleep_until(self.deadline) => Err(Status::unavailable(timeout_reason(client.options.deadline))),
                    reason = self.failure_of(index), if id.is_some() => Err(Status::unavailable(reason)),
                };
                let status = match result {
                    Ok(response) => {
                        self.confirm(endpoint);
                        client.record_response(&selection, index);
                        return Ok(response);
                    }
                    Err(status) => status,
                };
                match self.after_failure(index, id, &status) {
                    Next::Fail(error @ ClientError::OutcomeUnknown { .. }) => return Err(error),
                    Next::Fail(error) => {
                        client.record_response(&selection, index);
                        return Err(error);
                    }
                    Next::Skip => selection.fail_with(index, &status),
                    Next::Retry => {
                        selection.fail_with(index, &status);
                        is_retrying = true;
                        break;
                    }
                }
            }
            if !is_retrying || Instant::now() + RETRY_INTERVAL >= self.deadline {
                let unavailable = || ClientError::Unavailable {
                    tried: selection.tried(),
                };
                return Err(self.unsettled.map_or_else(unavailable, |(_, error)| error));
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn id_for(&self, endpoint: &Endpoint) -> Option<WriteId> {
        let position = endpoint.position().filter(|_| self.uses_ids)?;
        Some(match self.unsettled {
            Some((id, _)) => WriteId {
                settles: true,
                ..id
            },
            None => WriteId {
                position,
                nonce: rand::random(),
                settles: false,
            },
        })
    }

    /// The next write needs no probe, so one runs in the background to keep the position recent.
    fn confirm(&self, endpoint: &Endpoint) {
        endpoint.set_verified(true);
        if self.uses_ids && endpoint.claim_position_refresh() {
            let (endpoint, deadline) = (endpoint.clone(), self.deadline);
            tokio::spawn(async move { probe(&endpoint, deadline).await });
        }
    }

    fn after_failure(&mut self, index: usize, id: Option<WriteId>, status: &Status) -> Next {
        let endpoints = &self.client.endpoints;
        let unknown = || ClientError::OutcomeUnknown {
            endpoint: endpoints.get(index).address.clone(),
            reason: reason(status),
        };
        if self.unsettled.is_some() {
            if reason_of(status) == Some(Reason::WriteCancelled) {
                self.unsettled = None;
                self.probe_timeout = self.probe_timeout.saturating_mul(2);
                endpoints.prefer(index);
            } else if is_retryable_read(status) || status.code() == Code::ResourceExhausted {
                endpoints.prefer_next(index);
            } else {
                return Next::Fail(unknown());
            }
            return Next::Retry;
        }
        match classify_write_failure(status) {
            WriteFailure::TryNextEndpoint => Next::Skip,
            // The id was new, so its position was out of date.
            WriteFailure::Final if reason_of(status) == Some(Reason::IdExpired) => {
                // The second time, the write takes longer than a busy store remembers, so it goes without.
                self.uses_ids = !std::mem::replace(&mut self.has_expired, true);
                endpoints.prefer_next(index);
                Next::Retry
            }
            WriteFailure::Final => Next::Fail(ClientError::from_status(status)),
            WriteFailure::Unknown => {
                // The endpoint may be hanging, so the next attempt starts with another one.
                endpoints.get(index).set_verified(false);
                endpoints.prefer_next(index);
                let Some(id) = id else {
                    return Next::Fail(unknown());
                };
                self.unsettled = Some((id, unknown()));
                Next::Retry
            }
        }
    }

    /// Returns a reason once the endpoint `index` does not work, while another does. A write that is
    /// only slow is never given up.
    async fn failure_of(&self, index: usize) -> String {
        loop {
            sleep(PROBE_INTERVAL).await;
            let others = self
                .client
                .endpoints
                .order()
                .filter(|other| *other != index);
            let others = Vec::from_iter(others);
            if !others.is_empty()
                && let Health::NoQuorum(reason) | Health::Unreachable(reason) =
                    self.health(index).await
            {
                for other in others {
                    if self.health(other).await == Health::Ready {
                        return reason;
                    }
                }
            }
        }
    }

    async fn health(&self, index: usize) -> Health {
        let (endpoint, deadline) = (self.client.endpoints.get(index).clone(), self.deadline);
        // An abandoned connection attempt would fail the next call to that endpoint.
        let probe = tokio::spawn(async move { probe(&endpoint, deadline).await });
        match timeout(self.probe_timeout, probe).await {
            Ok(Ok(health)) => health,
            _ => Health::Unreachable(timeout_reason(self.probe_timeout)),
        }
    }
}
