//! Batches proposals into log entries.
//!
//! The queue is bounded. A proposal that is still queued when its caller gives up is withdrawn, so
//! the caller knows that it will never apply. A proposal succeeds only after its outcome is visible
//! in the published image.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use model::Version;
use openraft::error::{ClientWriteError, Fatal};
use openraft::raft::ClientWriteResult;
use prost::Message;
use store_api::skeinpb as pb;
use store_mvcc::{Command, Outcome, Proposal};
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio::time::Instant;

use crate::convert;
use crate::linger::Linger;
use crate::state_machine::Raft;
use crate::status::counters::AtomicCounters;
use crate::status::integrity::Integrity;
use crate::status::{Leader, RaftStatus, Role};
use crate::types::{EncodedBatch, Reply, Types};

/// The maximum number of queued and in-flight proposals, like etcd's limit on unapplied entries.
/// Beyond it, proposals fail with [`ProposeError::Overloaded`].
pub const PROPOSALS_MAX: usize = 5_000;

/// The maximum size of an encoded proposal, which is above any request limit that a server sets.
/// Larger ones fail with [`InvalidProposal::TooLarge`].
pub const PROPOSAL_BYTES_MAX: usize = 9 * 1024 * 1024;

/// An entry is closed at this many bytes, or at [`ENTRY_PROPOSALS`] proposals.
const ENTRY_BYTES: usize = 1024 * 1024;
const ENTRY_PROPOSALS: usize = 1_024;

/// The maximum number of in-flight entries. At the limit, proposals accumulate for the next entry.
/// Two keep the disk and the network busy, and more would only make entries smaller.
const ENTRIES_IN_FLIGHT: usize = 2;

/// Under load, a small entry follows the previous one only after this long. See [`Linger`].
const ENTRY_INTERVAL: Duration = Duration::from_millis(5);

/// How much longer than the request timeout a proposal may take while a quorum responds.
const DISK_GRACE: Duration = Duration::from_millis(1_800);

/// An error from proposing. Every variant except `OutcomeUnknown` guarantees that nothing was
/// proposed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    /// This node is not the leader.
    #[error("this node is not the leader; send the request to the leader")]
    NotLeader {
        /// The leader, if known.
        leader: Option<Leader>,
    },
    /// The queue is full.
    #[error("{PROPOSALS_MAX} requests are already waiting; try again later")]
    Overloaded,
    /// This node is the leader, but has not heard from a quorum recently. Retry shortly: the others
    /// may be slow, or about to elect another leader.
    #[error("the leader cannot reach a quorum; try again, or check which members are down")]
    NoQuorum,
    /// The command itself is invalid, so no member would propose it.
    #[error(transparent)]
    Invalid(#[from] InvalidProposal),
    /// The proposal was withdrawn or rejected, and will never be applied.
    #[error("{0}")]
    NotProposed(String),
    /// The proposal may be applied, now or later.
    #[error("{0}; the outcome is unknown, so read before retrying")]
    OutcomeUnknown(String),
    /// The store has stopped.
    #[error("the store has stopped; try another node")]
    Stopped,
}

/// The reason a command can never be proposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidProposal {
    /// Its encoded size in bytes exceeds [`PROPOSAL_BYTES_MAX`].
    #[error("the request has {0} bytes; send at most {PROPOSAL_BYTES_MAX}")]
    TooLarge(usize),
    /// Its transactions are nested too deeply to be decoded.
    #[error("the transaction is nested too deeply; flatten it")]
    TooDeep,
}

/// Checks the limits that any leader would apply to a proposal.
///
/// # Errors
/// The proposal is too large or too deeply nested.
pub fn validate_proposal(proposal: &Proposal) -> Result<(), InvalidProposal> {
    // Such a put is far below the limit with any caller, so it need not be encoded twice.
    if let Command::Put(put) = &proposal.command
        && put.key.len() + put.value.len() <= PROPOSAL_BYTES_MAX / 4
        && proposal.history.is_none()
        && proposal.keys.is_none()
    {
        return Ok(());
    }
    encode(proposal).map(drop)
}

/// Encodes the proposal for the log, and returns its size.
fn encode(proposal: &Proposal) -> Result<(Box<pb::Proposal>, usize), InvalidProposal> {
    if !convert::is_within_depth_limit(&proposal.command) {
        return Err(InvalidProposal::TooDeep);
    }
    let encoded = Box::new(convert::proposal_to_pb(proposal));
    let size = encoded.encoded_len();
    if size > PROPOSAL_BYTES_MAX {
        return Err(InvalidProposal::TooLarge(size));
    }
    Ok((encoded, size))
}

/// A proposal in the queue.
struct Queued {
    /// Boxed, because the queue moves it several times.
    encoded: Box<pb::Proposal>,
    size: usize,
    /// The version that introduced its command.
    since: Version,
    /// Set by the proposer task when it takes the proposal, or by the caller when it gives up.
    claimed: Arc<AtomicBool>,
    responder: oneshot::Sender<Result<Outcome, ProposeError>>,
}

/// The sending side of the queue.
#[derive(Clone)]
pub(crate) struct Proposer {
    queue: mpsc::Sender<Queued>,
    permits: Arc<Semaphore>,
    /// The task's permits for entries.
    in_flight: Arc<Semaphore>,
    status: watch::Receiver<RaftStatus>,
    integrity: watch::Receiver<Integrity>,
    counters: Arc<AtomicCounters>,
    timeout: Duration,
}

impl Proposer {
    /// Creates the queue and the task that drains it.
    pub(crate) fn new(
        raft: Raft,
        status: watch::Receiver<RaftStatus>,
        integrity: watch::Receiver<Integrity>,
        counters: Arc<AtomicCounters>,
        timeout: Duration,
    ) -> (Self, ProposerTask) {
        let (queue, queued) = mpsc::channel(PROPOSALS_MAX);
        let permits = Arc::new(Semaphore::new(PROPOSALS_MAX));
        let task = ProposerTask {
            raft,
            status: status.clone(),
            counters: counters.clone(),
            queued,
            permits: permits.clone(),
            next: Vec::new(),
            linger: Linger::new(ENTRY_INTERVAL),
            started: Instant::now(),
            in_flight: Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT)),
        };
        (
            Self {
                queue,
                permits,
                in_flight: task.in_flight.clone(),
                status,
                integrity,
                counters,
                timeout,
            },
            task,
        )
    }

    /// The number of queued and in-flight proposals.
    pub(crate) fn pending(&self) -> usize {
        PROPOSALS_MAX - self.permits.available_permits()
    }

    /// Proposes, and waits until the outcome is in the published image.
    pub(crate) async fn propose(&self, proposal: &Proposal) -> Result<Outcome, ProposeError> {
        let result = self.run(proposal).await;
        result.inspect_err(|_| self.counters.record_failure())
    }

    async fn run(&self, proposal: &Proposal) -> Result<Outcome, ProposeError> {
        self.check_leading()?;
        let (encoded, size) = encode(proposal)?;
        // Held until the response, so that in-flight proposals count too.
        let _permit = self
            .permits
            .try_acquire()
            .map_err(|_| ProposeError::Overloaded)?;
        let (responder, mut response) = oneshot::channel();
        let claimed = Arc::new(AtomicBool::new(false));
        let queued = Queued {
            encoded,
            size,
            since: proposal.command.since(),
            claimed: claimed.clone(),
            responder,
        };
        self.queue.try_send(queued).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => ProposeError::Overloaded,
            mpsc::error::TrySendError::Closed(_) => ProposeError::Stopped,
        })?;
        // Also withdraws the proposal when the caller drops this future.
        let withdraw = Withdraw(claimed);
        let mut result = tokio::time::timeout(self.timeout, &mut response).await;
        if result.is_err() && self.status.borrow().quorum {
            // Only the disks are late. This still ends before the deadline of a forwarded write.
            result = tokio::time::timeout(DISK_GRACE.min(self.timeout / 2), response).await;
        }
        match result {
            Ok(Ok(Ok(_))) if self.integrity.borrow().corruption.is_some() => {
                Err(unknown("this member's state was found to be corrupt"))
            }
            Ok(Ok(result)) => result,
            Ok(Err(_)) if withdraw.now() => Err(ProposeError::Stopped),
            Ok(Err(_)) => Err(unknown("the store stopped")),
            Err(_) if withdraw.now() => Err(ProposeError::NotProposed(
                "the request timed out in the queue; try again later".to_owned(),
            )),
            Err(_) => Err(unknown("no quorum responded in time")),
        }
    }

    fn check_leading(&self) -> Result<(), ProposeError> {
        let status = self.status.borrow();
        match status.role {
            // Results from a corrupt state are worthless, and another member is about to take over.
            Role::Leader if self.integrity.borrow().corruption.is_some() => {
                Err(ProposeError::NotLeader { leader: None })
            }
            // It would wait behind entries that cannot commit, instead of being rejected by Raft.
            Role::Leader if !status.quorum && self.in_flight.available_permits() == 0 => {
                Err(ProposeError::NoQuorum)
            }
            Role::Leader => Ok(()),
            Role::Stopped => Err(ProposeError::Stopped),
            Role::Follower | Role::Candidate | Role::Learner => Err(ProposeError::NotLeader {
                leader: status.leader.clone(),
            }),
        }
    }
}

fn unknown(reason: &str) -> ProposeError {
    ProposeError::OutcomeUnknown(reason.to_owned())
}

/// Withdraws a proposal, unless the proposer task has already taken it.
struct Withdraw(Arc<AtomicBool>);

impl Withdraw {
    /// Returns whether the proposal was withdrawn, and so will never be proposed.
    fn now(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

impl Drop for Withdraw {
    fn drop(&mut self) {
        self.now();
    }
}

type Waiter = oneshot::Sender<Result<Outcome, ProposeError>>;

/// Drains the queue into log entries.
pub(crate) struct ProposerTask {
    raft: Raft,
    status: watch::Receiver<RaftStatus>,
    counters: Arc<AtomicCounters>,
    queued: mpsc::Receiver<Queued>,
    /// Shows whether other proposals are pending.
    permits: Arc<Semaphore>,
    /// Taken from the queue for the next entry. Their callers can still withdraw them.
    next: Vec<Queued>,
    linger: Linger,
    started: Instant,
    in_flight: Arc<Semaphore>,
}

impl ProposerTask {
    /// Runs until the queue is closed or Raft has stopped.
    pub(crate) async fn run(mut self) {
        loop {
            let permit = self.in_flight.clone().acquire_owned().await;
            let permit = permit.expect("the semaphore is never closed");
            let Some((batch, waiters)) = self.next_batch().await else {
                return;
            };
            if waiters.is_empty() {
                continue;
            }
            self.counters.record_entry(waiters.len());
            let batch = EncodedBatch(Bytes::from(batch.encode_to_vec()));
            let status = self.status.clone();
            let reply = Reply::new(move |result| {
                respond(result, waiters, &status);
                drop(permit);
            });
            // On an error the reply and its waiters are dropped, and they report an unknown
            // outcome.
            match self.raft.client_write_ff(batch, Some(reply)).await {
                Ok(()) => {}
                Err(Fatal::Stopped) => return,
                Err(error) => {
                    tracing::error!(%error, "raft has stopped; this node accepts no more proposals");
                    return;
                }
            }
        }
    }

    /// Waits for a proposal, then takes as many queued ones as fit. Returns `None` when the queue
    /// is closed.
    async fn next_batch(&mut self) -> Option<(pb::Batch, Vec<Waiter>)> {
        if self.next.is_empty() {
            let first = self.queued.recv().await?;
            self.next.push(first);
        }
        self.linger.fill(&mut self.next, &mut self.queued).await;
        if self.permits.available_permits() < PROPOSALS_MAX - 1 {
            // Under concurrency, let tasks that are about to propose join this entry.
            tokio::task::yield_now().await;
        }
        while self.next.len() < ENTRY_PROPOSALS
            && let Ok(queued) = self.queued.try_recv()
        {
            self.next.push(queued);
        }
        let mut bytes = 0;
        let fitting = self.next.iter().take_while(|queued| {
            bytes += queued.size;
            bytes <= ENTRY_BYTES
        });
        let count = fitting.count().clamp(1, ENTRY_PROPOSALS);
        self.linger.record(count, Instant::now());
        let mut batch = pb::Batch::default();
        batch.proposals.reserve(count);
        let mut waiters = Vec::with_capacity(count);
        let mut needs = Version::FIRST;
        for queued in self.next.drain(..count) {
            // If it is already claimed, its caller gave up.
            if !queued.claimed.swap(true, Ordering::AcqRel) {
                needs = needs.max(queued.since);
                batch.proposals.push(*queued.encoded);
                waiters.push(queued.responder);
            }
        }
        batch.needs = (needs > Version::FIRST).then(|| convert::version_to_pb(needs));
        batch.uptime = Some(self.started.elapsed().as_secs());
        batch.time_ms = host::wall_clock_ms();
        Some((batch, waiters))
    }
}

/// Sends each waiter its part of the entry's result.
fn respond(
    result: ClientWriteResult<Types>,
    waiters: Vec<Waiter>,
    status: &watch::Receiver<RaftStatus>,
) {
    let failure = match result {
        Ok(response) => {
            for (waiter, outcome) in waiters.into_iter().zip(response.data) {
                let _ = waiter.send(Ok(outcome));
            }
            return;
        }
        Err(ClientWriteError::ForwardToLeader(forward)) => rejection(&forward, status),
        Err(error @ ClientWriteError::LogEntryDiscarded(_)) => {
            ProposeError::OutcomeUnknown(error.to_string())
        }
        Err(
            error @ (ClientWriteError::ChangeMembershipError(_)
            | ClientWriteError::PreconditionFailed(_)),
        ) => ProposeError::NotProposed(error.to_string()),
    };
    for waiter in waiters {
        let _ = waiter.send(Err(failure.clone()));
    }
}

/// The error for an entry that openraft rejected before appending it.
fn rejection(
    forward: &openraft::errors::ForwardToLeader<Types>,
    status: &watch::Receiver<RaftStatus>,
) -> ProposeError {
    if forward.reason == openraft::errors::ForwardReason::LeaseExpired {
        return ProposeError::NoQuorum;
    }
    let leader = forward.leader_id.zip(forward.leader_node.as_ref());
    let me = status.borrow().id;
    ProposeError::NotLeader {
        leader: leader.filter(|(id, _)| *id != me).map(|(id, info)| Leader {
            id,
            peer_addr: info.peer_addr.clone(),
        }),
    }
}
