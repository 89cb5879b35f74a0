//! Linearizable reads with ReadIndex (Raft dissertation, 6.4). One round serves all waiting
//! readers.
//!
//! A round that starts after a read was requested confirms leadership for that read, independent of
//! clocks; leases are never used. openraft supplies the read index, and [`crate::transport::acks`]
//! confirms the quorum.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use openraft::LinearizerOption;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{LinearizableReadError, RaftError};
use openraft::errors::ForwardToLeader;
use planted::Bug;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};

use crate::linger::Linger;
use crate::state_machine::Raft;
use crate::status::counters::AtomicCounters;
use crate::status::integrity::Integrity;
use crate::status::{Leader, RaftStatus, Role};
use crate::transport::acks::LeaderAcks;
use crate::types::Types;

/// The maximum number of readers waiting for a round. Beyond it, reads fail with
/// [`ReadError::Overloaded`].
pub const READERS_MAX: usize = 10_000;

/// Under load, a small round follows the previous one only after this long. See [`Linger`].
const ROUND_INTERVAL: Duration = Duration::from_millis(2);

/// An error from a linearizable read. Reads have no side effects, so all can be retried.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReadError {
    /// This node is not the leader.
    #[error("this node is not the leader; send the request to the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<Leader>,
    },
    /// Confirming leadership, or catching up to the read index, timed out.
    #[error("{0}; try again, or check which members are down")]
    TimedOut(String),
    /// Too many readers are waiting.
    #[error("{READERS_MAX} reads are already waiting; try again later")]
    Overloaded,
    /// The store has stopped.
    #[error("the store has stopped; try another node")]
    Stopped,
}

/// A reader that is waiting for a read index.
pub(crate) struct Waiter {
    deadline: Instant,
    responder: oneshot::Sender<Result<u64, ReadError>>,
}

/// The sending side of the readers' queue.
#[derive(Clone)]
pub(crate) struct Reads {
    queue: mpsc::Sender<Waiter>,
    status: watch::Receiver<RaftStatus>,
    integrity: watch::Receiver<Integrity>,
    applied: watch::Receiver<u64>,
    timeout: Duration,
}

impl Reads {
    /// Creates the queue. The receiver is for [`ReadIndexTask`].
    pub(crate) fn new(
        status: watch::Receiver<RaftStatus>,
        integrity: watch::Receiver<Integrity>,
        applied: watch::Receiver<u64>,
        timeout: Duration,
    ) -> (Self, mpsc::Receiver<Waiter>) {
        let (queue, queued) = mpsc::channel(READERS_MAX);
        let reads = Self {
            queue,
            status,
            integrity,
            applied,
            timeout,
        };
        (reads, queued)
    }

    /// Confirms leadership, and returns the index that a reader must have applied.
    pub(crate) async fn index(&self) -> Result<u64, ReadError> {
        self.check_leading()?;
        if planted::is(Bug::StaleLeader) {
            return Ok(*self.applied.borrow());
        }
        let (responder, response) = oneshot::channel();
        let deadline = Instant::now() + self.timeout;
        self.queue
            .try_send(Waiter {
                deadline,
                responder,
            })
            .map_err(|error| match error {
                mpsc::error::TrySendError::Full(_) => ReadError::Overloaded,
                mpsc::error::TrySendError::Closed(_) => ReadError::Stopped,
            })?;
        response.await.unwrap_or(Err(ReadError::Stopped))
    }

    /// Waits until `index` is in the published image.
    pub(crate) async fn wait_applied(&self, index: u64) -> Result<(), ReadError> {
        if *self.applied.borrow() >= index {
            return Ok(());
        }
        let mut applied = self.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout(self.timeout, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(ReadError::Stopped),
            Err(_) => {
                let text = format!("this node is lagging: entry {index} is not applied yet");
                Err(ReadError::TimedOut(text))
            }
        }
    }

    fn check_leading(&self) -> Result<(), ReadError> {
        let status = self.status.borrow();
        match status.role {
            Role::Leader if self.integrity.borrow().corruption.is_some() => {
                Err(ReadError::NotLeader { leader: None })
            }
            Role::Leader => Ok(()),
            Role::Stopped => Err(ReadError::Stopped),
            Role::Follower | Role::Candidate | Role::Learner => Err(ReadError::NotLeader {
                leader: status.leader.clone(),
            }),
        }
    }
}

/// Runs ReadIndex rounds, one at a time, while readers are waiting.
pub(crate) struct ReadIndexTask {
    pub(crate) raft: Raft,
    pub(crate) acks: Arc<LeaderAcks>,
    pub(crate) queued: mpsc::Receiver<Waiter>,
    pub(crate) counters: Arc<AtomicCounters>,
    pub(crate) timeout: Duration,
}

impl ReadIndexTask {
    /// Runs until the queue is closed.
    pub(crate) async fn run(mut self) {
        let mut waiters = Vec::new();
        let mut linger = Linger::new(ROUND_INTERVAL);
        // A round serves only the readers that arrived before it started.
        while self.queued.recv_many(&mut waiters, READERS_MAX).await > 0 {
            linger.fill(&mut waiters, &mut self.queued).await;
            // Let tasks that are about to read join this round.
            tokio::task::yield_now().await;
            waiters.extend(std::iter::from_fn(|| self.queued.try_recv().ok()));
            self.counters.record_read_round(waiters.len());
            linger.record(waiters.len(), Instant::now());
            respond(&mut waiters, self.round()).await;
        }
    }

    async fn round(&self) -> Result<u64, ReadError> {
        let started = Instant::now();
        // Ignore acknowledgements from before the round, and send heartbeats immediately.
        let option =
            LinearizerOption::new(Some(Duration::ZERO), true).with_wait_timeout(self.timeout);
        match self.raft.get_read_linearizer(option).await {
            Ok(linearizer) => {
                let read = *linearizer.read_log_id().log_id();
                let (me, members) = {
                    let metrics = self.raft.metrics();
                    let metrics = metrics.borrow_watched();
                    (metrics.id, metrics.membership_config.clone())
                };
                let (voters, term) = (members.membership().get_joint_config(), read.leader_id.term);
                let confirmed = self.acks.confirmed(me, voters, term, started);
                let confirmed = timeout_at(started + self.timeout, confirmed).await;
                confirmed.map(|()| read.index).map_err(|_| no_quorum())
            }
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                Err(ReadError::NotLeader {
                    leader: leader(forward),
                })
            }
            Err(RaftError::APIError(LinearizableReadError::QuorumNotEnough(_))) => Err(no_quorum()),
            Err(RaftError::Fatal(_)) => Err(ReadError::Stopped),
        }
    }
}

/// Sends each waiter the round's result, or an error at its deadline. Deadlines rise along the
/// queue, so one timer serves these waiters and those of the next round.
async fn respond(waiters: &mut Vec<Waiter>, round: impl Future<Output = Result<u64, ReadError>>) {
    let mut round = pin!(round);
    while let Some(deadline) = waiters.first().map(|first| first.deadline) {
        let (count, result) = match timeout_at(deadline, &mut round).await {
            Ok(result) => (waiters.len(), result),
            Err(_) => {
                let now = Instant::now();
                let expired = waiters.iter().take_while(|waiter| waiter.deadline <= now);
                (expired.count(), Err(no_quorum()))
            }
        };
        for waiter in waiters.drain(..count) {
            let _ = waiter.responder.send(result.clone());
        }
    }
}

fn no_quorum() -> ReadError {
    ReadError::TimedOut("no quorum responded".to_owned())
}

fn leader(forward: ForwardToLeader<Types>) -> Option<Leader> {
    let info = forward.leader_node?;
    Some(Leader {
        id: forward.leader_id?,
        peer_addr: info.peer_addr,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn each_reader_of_a_round_keeps_its_own_deadline() {
        let mut waiters = Vec::new();
        let [early, late] = [0, 3600].map(|seconds| {
            let (responder, response) = oneshot::channel();
            let deadline = Instant::now() + Duration::from_secs(seconds);
            waiters.push(Waiter {
                deadline,
                responder,
            });
            response
        });
        let round = async {
            assert_eq!(early.await.unwrap(), Err(no_quorum()));
            Ok(7)
        };
        respond(&mut waiters, round).await;
        assert_eq!(late.await.unwrap(), Ok(7));
    }
}
