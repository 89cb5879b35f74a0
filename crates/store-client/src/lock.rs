//! A distributed lock, compatible with `skein lock` and `etcdctl lock`.

mod queue;

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use store_api::mvccpb::KeyValue;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::Code;

use self::queue::{Entry, Position};
use crate::client::Client;
use crate::error::ClientError;
use crate::lease::{Clock, Lease, NO_CLOCK};
use crate::outage::{Availability, retry};

const DEFAULT_TTL: Duration = Duration::from_secs(15);

/// A held lock. Dropping it releases the lock in the background; if the runtime ends first, it
/// stays held for its TTL.
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    lease: Arc<Lease>,
    key: String,
    token: i64,
    revision: i64,
    loss: watch::Sender<Option<LockLost>>,
    _monitor: JoinSet<()>,
}

/// Why a holder must stop its work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum LockLost {
    /// Only a tenth of the last renewal's TTL is left.
    #[error("its lease was not renewed in time")]
    NotRenewed,
    /// A client removed the lock, so it may already have another holder.
    #[error("its key was deleted or its lease revoked")]
    Deleted,
    /// The store refuses this client.
    #[error("its key can no longer be read ({0})")]
    Refused(ClientError),
}

/// A request for a lock. Awaiting it joins the queue, and dropping the future leaves it.
#[derive(Debug)]
#[must_use = "await it to acquire the lock"]
pub struct LockRequest {
    client: Client,
    name: String,
    ttl: Duration,
    clock: Clock,
    /// The lease of the latest queue entry.
    lease: Option<Arc<Lease>>,
}

/// The progress of a wait for a lock.
#[doc(hidden)]
#[derive(Debug)]
pub enum LockEvent {
    /// This key is directly ahead in the queue.
    Behind(KeyValue),
    /// The position has changed.
    Moved,
    /// The lease or the key was lost, so the wait starts again.
    Requeued,
    /// An outage has started or ended.
    Store(Availability),
}

impl Client {
    /// Requests the lock that uses the keys below `name/`. It fails if the store is unavailable at
    /// the start, and waits through later outages.
    pub fn lock(&self, name: impl Into<String>) -> LockRequest {
        LockRequest {
            client: self.clone(),
            name: name.into(),
            ttl: DEFAULT_TTL,
            clock: NO_CLOCK,
            lease: None,
        }
    }
}

impl Lock {
    /// The fencing token, which is greater than that of every earlier holder.
    pub fn token(&self) -> i64 {
        self.token
    }

    /// The holder's key, whose create revision is the token.
    pub fn key(&self) -> &str {
        &self.key
    }

    /// Waits until the lock cannot be relied on. Then stop the work and drop it. Cancel safe.
    ///
    /// This returns before the lock can have another holder, unless a client removes it or this
    /// program is suspended. Only [`Lock::token`] protects against those.
    pub async fn lost(&self) -> LockLost {
        let mut changes = self.loss.subscribe();
        loop {
            let loss = changes.borrow_and_update().clone();
            if let Some(loss) = loss {
                return loss;
            }
            tokio::select! {
                biased;
                _ = changes.changed() => {}
                // After a stall, the caller may run before the monitor does.
                () = expiring(&self.lease) => record(&self.loss, LockLost::NotRenewed),
            }
        }
    }

    /// Releases the lock, and waits for the store to confirm it.
    ///
    /// # Errors
    /// See [`Client::write_once`]. The lock then expires within its TTL.
    pub async fn release(self) -> Result<(), ClientError> {
        self.lease.revoke().await
    }

    /// The lease that holds the lock.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// The store's revision when the lock was acquired.
    pub fn revision(&self) -> i64 {
        self.revision
    }

    fn new(lease: &Arc<Lease>, entry: Entry, revision: i64) -> Self {
        let (key, token) = (entry.key.clone(), entry.created);
        let (loss, mut tasks) = (watch::Sender::new(None), JoinSet::new());
        tasks.spawn(monitor(Arc::clone(lease), entry, loss.clone()));
        Self {
            lease: Arc::clone(lease),
            key,
            token,
            revision,
            loss,
            _monitor: tasks,
        }
    }
}

impl LockRequest {
    /// Sets how long the lock stays held after this program dies. The default is 15 s.
    pub fn ttl(self, ttl: Duration) -> Self {
        Self { ttl, ..self }
    }

    /// Also measures the lease's age with a clock that runs while the machine is suspended.
    #[doc(hidden)]
    pub fn clock(self, clock: fn() -> Duration) -> Self {
        Self { clock, ..self }
    }

    /// Waits for the lock, and queues again whenever the lease or the key is lost.
    #[doc(hidden)]
    pub async fn acquire(&mut self, notify: impl Fn(LockEvent)) -> Result<Lock, ClientError> {
        if self.name.is_empty() {
            let message = "the name of a lock cannot be empty".to_owned();
            return Err(ClientError::Answered {
                code: Code::InvalidArgument,
                message,
                reason: None,
            });
        }
        let report = |change| notify(LockEvent::Store(change));
        loop {
            let grant = || Lease::grant(&self.client, 0, self.ttl, self.clock);
            let lease = Arc::new(match grant().await {
                Ok(lease) => lease,
                // A store that never responded is probably at another address.
                Err(error)
                    if self.lease.is_none()
                        && !matches!(error, ClientError::OutcomeUnknown { .. }) =>
                {
                    return Err(error);
                }
                Err(_) => retry(grant, report).await?,
            });
            self.lease = Some(Arc::clone(&lease));
            let result = tokio::select! {
                biased;
                error = lease.ended(report) => Err(error),
                result = Box::pin(self.wait(&lease, &notify)) => result,
            };
            match result {
                Ok(Some(lock)) => return Ok(lock),
                Ok(None) | Err(ClientError::NotFound { .. }) => notify(LockEvent::Requeued),
                Err(error) => return Err(error),
            }
        }
    }

    /// Leaves the queue or releases the lock, however [`LockRequest::acquire`] ended.
    #[doc(hidden)]
    pub async fn withdraw(self) -> Result<(), ClientError> {
        match &self.lease {
            Some(lease) => lease.revoke().await,
            None => Ok(()),
        }
    }

    /// Returns `None` if the queue entry was deleted.
    async fn wait(
        &self,
        lease: &Arc<Lease>,
        notify: &impl Fn(LockEvent),
    ) -> Result<Option<Lock>, ClientError> {
        let entry = Entry::create(&self.client, &self.name, lease.id()).await?;
        loop {
            let renewed = lease.renewed();
            match entry.position().await? {
                Position::Gone => return Ok(None),
                // With an older renewal, too little time would be left to survive a failover.
                Position::First { revision } if lease.renewal().age() < lease.ttl() * 2 / 5 => {
                    return Ok(Some(Lock::new(lease, entry, revision)));
                }
                Position::First { .. } => renewed.await,
                Position::Behind(other) => {
                    notify(LockEvent::Behind(other.clone()));
                    entry.wait_behind(&other).await?;
                    notify(LockEvent::Moved);
                }
            }
        }
    }
}

impl IntoFuture for LockRequest {
    type Output = Result<Lock, ClientError>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(mut self) -> Self::IntoFuture {
        Box::pin(async move { self.acquire(drop).await })
    }
}

async fn monitor(lease: Arc<Lease>, entry: Entry, loss: watch::Sender<Option<LockLost>>) {
    let ended = tokio::select! {
        biased;
        () = expiring(&lease) => return record(&loss, LockLost::NotRenewed),
        error = lease.ended(drop) => Err(error),
        result = Box::pin(entry.deleted()) => result,
    };
    match ended {
        Ok(()) | Err(ClientError::NotFound { .. }) => record(&loss, LockLost::Deleted),
        Err(error) => record(&loss, LockLost::Refused(error)),
    }
}

/// Keeps the first cause.
fn record(loss: &watch::Sender<Option<LockLost>>, cause: LockLost) {
    loss.send_modify(|it| {
        it.get_or_insert(cause);
    });
}

/// Waits for the last tenth of the TTL, which allows for scheduling delays and clock drift. Each
/// renewal has its own TTL, and may move that time in either direction.
async fn expiring(lease: &Lease) {
    loop {
        let (renewed, renewal) = (lease.renewed(), lease.renewal());
        tokio::select! {
            biased;
            () = renewed => {}
            () = renewal.sleep_until_age(renewal.ttl * 9 / 10) => return,
        }
    }
}
