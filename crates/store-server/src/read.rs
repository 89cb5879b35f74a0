//! Linearizable reads on any node, using Raft's read index.
//!
//! On a follower, one call to the leader serves all reads that started before it was sent.
//! Freshness never depends on a leader lease or a clock.

use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
use parking_lot::{Mutex, MutexGuard};
use planted::Bug;
use store_api::errors;
use store_mvcc::Image;
use store_raft::{ReadError, Role, Store};
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::corruption;
use crate::forward::client::LeaderClient;
use crate::limits::Limits;
use crate::request::deadline::LeaderDeadline;

/// Provides images for reads. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Reader {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    leader: Arc<LeaderClient>,
    limits: Limits,
    /// The next call, which new reads join. The reference is weak because the call holds `Inner`;
    /// the waiting reads keep it alive.
    next: Mutex<Option<WeakShared<ReadIndexCall>>>,
    /// Held while a call is in flight. Reads that start meanwhile join the next one.
    in_flight: tokio::sync::Mutex<()>,
}

/// A call for the leader's read index.
type ReadIndexCall = BoxFuture<'static, Result<u64, Status>>;
/// A call that several reads share.
type Round = Shared<ReadIndexCall>;

impl Reader {
    pub(crate) fn new(store: Store, leader: Arc<LeaderClient>, limits: Limits) -> Self {
        let (next, in_flight) = (Mutex::default(), tokio::sync::Mutex::default());
        Self {
            inner: Arc::new(Inner {
                store,
                leader,
                limits,
                next,
                in_flight,
            }),
        }
    }

    /// This node's newest image, which may be stale.
    pub(crate) fn local(&self) -> Image {
        self.inner.store.image()
    }

    /// An image that includes every write acknowledged by any node before this call.
    ///
    /// # Errors
    /// `Unavailable` if no leader responded in time.
    pub(crate) async fn linearizable(
        &self,
        leader_deadline: LeaderDeadline,
    ) -> Result<Image, Status> {
        let store = &self.inner.store;
        corruption::check(store)?;
        let deadline = Instant::now() + self.inner.limits.request_deadline;
        let mut status = store.status_watch();
        loop {
            let (role, leader) = {
                let status = status.borrow_and_update();
                (status.role, status.leader.clone())
            };
            let attempt = match role {
                Role::Stopped => return Err(errors::stopped()),
                Role::Leader => store.read_barrier().await.map_err(read_error),
                _ if planted::is(Bug::StaleFollower) => Ok(()),
                _ if leader.is_none() => Err(errors::no_leader()),
                _ => {
                    // A call to a dead leader can hang long after a new one has been elected.
                    let other = status.wait_for(|now| (now.role, &now.leader) != (role, &leader));
                    tokio::select! {
                        attempt = self.catch_up(deadline) => attempt,
                        Ok(_) = other => Err(errors::leader_changed()),
                    }
                }
            };
            match attempt {
                Ok(()) => {
                    let image = store.image();
                    corruption::check(store)?;
                    return Ok(image);
                }
                // Reads have no side effects, so every `Unavailable` is safe to retry.
                Err(error) if error.code() != Code::Unavailable => return Err(error),
                Err(error) if leader_deadline.is_expired() => return Err(error),
                Err(_) => {}
            }
            let leader_change = status.wait_for(|now| (now.role, &now.leader) != (role, &leader));
            let _ = timeout_at(leader_deadline.next_attempt(), leader_change).await;
        }
    }

    /// Gets the leader's read index and waits until this node has applied it.
    async fn catch_up(&self, deadline: Instant) -> Result<(), Status> {
        let round = self.join_round(deadline);
        let index = round.await?;
        self.inner
            .store
            .wait_applied(index)
            .await
            .map_err(read_error)
    }

    fn join_round(&self, deadline: Instant) -> Round {
        let mut next = self.inner.lock_next();
        let pending = next.as_ref().and_then(WeakShared::upgrade);
        pending.unwrap_or_else(|| {
            let round = self
                .inner
                .clone()
                .request_read_index(deadline)
                .boxed()
                .shared();
            *next = round.downgrade();
            round
        })
    }
}

impl Inner {
    fn lock_next(&self) -> MutexGuard<'_, Option<WeakShared<ReadIndexCall>>> {
        self.next.lock()
    }

    async fn request_read_index(self: Arc<Self>, deadline: Instant) -> Result<u64, Status> {
        let _guard = self.in_flight.lock().await;
        // Let reads that are ready to run join this round.
        tokio::task::yield_now().await;
        // No read can join from here on, so the call is sent after all its reads started.
        self.lock_next().take();
        let leader = self.store.status_watch().borrow().leader.clone();
        let leader = leader.ok_or_else(errors::no_leader)?;
        self.leader.read_index(&leader, deadline).await
    }
}

fn read_error(error: ReadError) -> Status {
    match error {
        ReadError::NotLeader { .. } => errors::leader_changed(),
        ReadError::TimedOut(text) => {
            tracing::debug!(text, "a linearizable read timed out");
            errors::timeout()
        }
        ReadError::Overloaded => errors::too_many_requests(),
        ReadError::Stopped => errors::stopped(),
    }
}
