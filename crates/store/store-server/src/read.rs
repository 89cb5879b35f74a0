//! Linearizable reads on any node, using Raft's read index.
//!
//! On a follower, one call to the leader serves all reads that started before it was sent.
//! Freshness never depends on a leader lease or a clock.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, select};
use parking_lot::Mutex;
use planted::Bug;
use store_api::errors;
use store_mvcc::Image;
use store_raft::{RaftStatus, ReadError, Role, Store};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout_at};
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
    status: watch::Receiver<RaftStatus>,
    /// Runs the rounds, so that a reader on a busy runtime delays no other.
    runtime: Handle,
    /// The round that new reads join.
    next: Mutex<Option<Round>>,
    /// Held while a call is in flight. Reads that start meanwhile join the next one.
    in_flight: tokio::sync::Mutex<()>,
}

/// The result of catching up with the leader, once it is known. Several reads share it.
type Round = watch::Receiver<Option<Result<(), Status>>>;

impl Reader {
    pub(crate) fn new(store: Store, leader: Arc<LeaderClient>, limits: Limits) -> Self {
        let (next, in_flight) = (Mutex::default(), tokio::sync::Mutex::default());
        Self {
            inner: Arc::new(Inner {
                status: store.status_watch(),
                runtime: Handle::current(),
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
        self.read(leader_deadline, Image::clone).await
    }

    /// Runs a quick `read` on a [linearizable](Self::linearizable) image, without cloning that.
    pub(crate) async fn read<T>(
        &self,
        leader_deadline: LeaderDeadline,
        read: impl FnOnce(&Image) -> T,
    ) -> Result<T, Status> {
        let store = &self.inner.store;
        corruption::check(store)?;
        let deadline = Instant::now() + self.inner.limits.request_deadline;
        let leadership = |now: &RaftStatus| (now.role, now.leader.as_ref().map(|it| it.id));
        loop {
            let (role, leader) = leadership(&self.inner.status.borrow());
            let attempt = match role {
                Role::Stopped => return Err(errors::stopped()),
                Role::Leader => self.confirm_leadership(leader_deadline).await,
                _ if planted::is(Bug::StaleFollower) => Ok(()),
                _ if leader.is_none() => Err(errors::no_leader()),
                _ => self.wait_for_round(deadline).await,
            };
            match attempt {
                Ok(()) => {
                    let found = store.check_image(read);
                    corruption::check(store)?;
                    return Ok(found);
                }
                // Reads have no side effects, so every `Unavailable` is safe to retry.
                Err(error) if error.code() != Code::Unavailable => return Err(error),
                Err(error) if leader_deadline.is_expired() => return Err(error),
                Err(_) => {}
            }
            let mut status = store.status_watch();
            let leader_change = status.wait_for(|now| leadership(now) != (role, leader));
            let _ = timeout_at(leader_deadline.next_attempt(), leader_change).await;
        }
    }

    /// A leader that has lost its quorum does not step down. It counts as no leader, so that the
    /// client gets a response before its own timeout.
    async fn confirm_leadership(&self, leader_deadline: LeaderDeadline) -> Result<(), Status> {
        let quorum_lost = pin!(async {
            let mut status = self.inner.status.clone();
            while status.wait_for(|now| !now.quorum).await.is_ok() && !leader_deadline.is_expired()
            {
                // The followers may only have stalled.
                Box::pin(sleep_until(leader_deadline.at)).await;
            }
        });
        // Unlike `select!`, this does not move the futures. It polls the first one first.
        match select(pin!(self.inner.store.read_barrier()), quorum_lost).await {
            Either::Left((confirmed, _)) => confirmed.map_err(read_error),
            Either::Right(_) => Err(errors::no_leader()),
        }
    }

    async fn wait_for_round(&self, deadline: Instant) -> Result<(), Status> {
        let mut round = self.join_round(deadline);
        // Without a result, the runtime has stopped.
        let _ = round.changed().await;
        let result = round.borrow().clone();
        result.unwrap_or_else(|| Err(errors::stopped()))
    }

    fn join_round(&self, deadline: Instant) -> Round {
        let mut next = self.inner.next.lock();
        let round = next.get_or_insert_with(|| {
            let (result, round) = watch::channel(None);
            let inner = Arc::clone(&self.inner);
            // A task, because a shared future would wake every read at each of its steps.
            self.inner.runtime.spawn(async move {
                let caught_up = tokio::select! {
                    caught_up = inner.catch_up(deadline) => caught_up,
                    // `next` holds a receiver for as long as reads can join.
                    () = result.closed() => return,
                };
                drop(inner);
                let _ = result.send(Some(caught_up));
            });
            round
        });
        round.clone()
    }
}

impl Inner {
    /// Gets the leader's read index and waits until this node has applied it.
    async fn catch_up(&self, deadline: Instant) -> Result<(), Status> {
        let in_flight = self.in_flight.lock().await;
        // Let reads that are ready to run join this round.
        tokio::task::yield_now().await;
        // No read can join from here on, so the call is sent after all its reads started.
        self.next.lock().take();
        let mut status = self.status.clone();
        let (role, leader) = {
            let status = status.borrow();
            (status.role, status.leader.clone())
        };
        if matches!(role, Role::Leader | Role::Stopped) {
            return Err(errors::leader_changed());
        }
        let leader = leader.ok_or_else(errors::no_leader)?;
        let applied = async {
            let index = self.leader.read_index(&leader, deadline).await?;
            drop(in_flight);
            self.store.wait_applied(index).await.map_err(read_error)
        };
        // A call to a dead leader can hang long after a new one has been elected.
        let other = status.wait_for(|now| (now.role, now.leader.as_ref()) != (role, Some(&leader)));
        tokio::select! {
            applied = applied => applied,
            Ok(_) = other => Err(errors::leader_changed()),
        }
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
