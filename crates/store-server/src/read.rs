//! Linearizable reads on any node.
//!
//! Owns the way to the leader's read index. On a follower one call serves all readers who asked
//! before it was sent. Never reads a lease, never reads a clock to decide what is fresh.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared, WeakShared};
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

/// Reads of this node. A clone is another handle.
#[derive(Clone)]
pub(crate) struct Reader {
    inner: Arc<Inner>,
}

struct Inner {
    store: Store,
    leader: Arc<LeaderClient>,
    limits: Limits,
    /// The call that is still to be sent; whoever asks now shares it. Those who wait for it hold it: it
    /// holds this.
    next: Mutex<Option<WeakShared<ReadIndexCall>>>,
    /// One call is under way at a time; those who ask meanwhile gather for the next.
    in_flight: tokio::sync::Mutex<()>,
}

/// Learns the leader's read index.
type ReadIndexCall = BoxFuture<'static, Result<u64, Status>>;
/// The same, for many who wait for it.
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

    /// The newest image of this node, which may lack what it has not applied yet.
    pub(crate) fn local(&self) -> Image {
        self.inner.store.image()
    }

    /// An image that has everything that was acknowledged, by whichever node, before this call.
    ///
    /// # Errors
    /// `Unavailable` when no leader answered in time.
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
                    // One that has gone may be asked in vain for long after there is another.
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
                // Reads change nothing, so any doubt is worth another try.
                Err(error) if error.code() != Code::Unavailable => return Err(error),
                Err(error) if leader_deadline.is_expired() => return Err(error),
                Err(_) => {}
            }
            let leader_change = status.wait_for(|now| (now.role, &now.leader) != (role, &leader));
            let _ = timeout_at(leader_deadline.next_attempt(), leader_change).await;
        }
    }

    /// Learns the leader's read index, and waits until this node has applied that far.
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
        self.next.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn request_read_index(self: Arc<Self>, deadline: Instant) -> Result<u64, Status> {
        let _guard = self.in_flight.lock().await;
        // Whoever is about to ask gets into the same round.
        tokio::task::yield_now().await;
        // From here on nobody can join, so the call is younger than all who wait for it.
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
