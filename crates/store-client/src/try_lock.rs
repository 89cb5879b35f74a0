//! A request for a lock that gives up while another client holds it.

use std::pin::Pin;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::sleep;

use crate::client::Client;
use crate::error::{ClientError, timeout_reason};
use crate::lock::{Lock, LockEvent, LockRequest};

/// A request for a lock with a bounded wait. Awaiting it gives `None` if another client is ahead.
/// It has then left the queue, so the program may exit at once.
///
/// A slow store never makes a free lock look busy: the request fails instead, once the client's
/// deadline has passed after the wait. After an error, its queue entry expires within the TTL.
#[derive(Debug)]
#[must_use = "await it to acquire the lock"]
pub struct TryLockRequest {
    client: Client,
    request: LockRequest,
    wait: Duration,
}

impl Client {
    /// Like [`Client::lock`], but does not wait for another holder.
    pub fn try_lock(&self, name: impl Into<String>) -> TryLockRequest {
        TryLockRequest {
            client: self.clone(),
            request: self.lock(name),
            wait: Duration::ZERO,
        }
    }
}

impl TryLockRequest {
    /// Waits at most this long for other holders.
    pub fn wait(self, wait: Duration) -> Self {
        Self { wait, ..self }
    }

    /// See [`LockRequest::ttl`].
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.request = self.request.ttl(ttl);
        self
    }

    async fn acquire(mut self) -> Result<Option<Lock>, ClientError> {
        let (is_behind, mut position) = watch::channel(false);
        let notify = |event: LockEvent| match event {
            LockEvent::Behind(_) => _ = is_behind.send_replace(true),
            LockEvent::Moved | LockEvent::Requeued => _ = is_behind.send_replace(false),
            LockEvent::Store(_) => {}
        };
        let (wait, deadline) = (self.wait, self.client.options().deadline);
        let busy = async {
            sleep(wait).await;
            let _ = position.wait_for(|is_behind| *is_behind).await;
        };
        let result = tokio::select! {
            biased;
            acquired = Box::pin(self.request.acquire(notify)) => acquired.map(Some),
            () = busy => Ok(None),
            () = sleep(wait.saturating_add(deadline)) => {
                let tried = self.client.endpoints().preferred().tried(timeout_reason(deadline));
                Err(ClientError::Unavailable { tried: vec![tried] })
            }
        };
        if let Ok(Some(lock)) = result {
            return Ok(Some(lock));
        }
        let withdrawn = self.request.withdraw().await;
        result.and(withdrawn).map(|()| None)
    }
}

impl IntoFuture for TryLockRequest {
    type Output = Result<Option<Lock>, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.acquire())
    }
}
