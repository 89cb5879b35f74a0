//! The follower's side of the proposal stream to the leader.
//!
//! Proposals are sent in batches, because a call per proposal would cost both nodes more than the
//! proposal itself. A proposal that is still queued when its caller gives up, or when the stream
//! ends, was certainly not proposed; one that was sent may have been. Retrying is left to the
//! caller.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::stream;
use parking_lot::{Mutex, MutexGuard};
use prost::Message;
use rpc::Channel;
use store_api::skeinpb as pb;
use store_api::skeinpb::forward_client::ForwardClient;
use store_api::verdict::{Proposed, never_processed};
use store_raft::{PROPOSALS_MAX, RaftStatus};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout_at};
use tonic::{Request, Status};

use crate::limits::{FORWARD_BATCH_BYTES, FORWARD_BATCH_PROPOSALS, FORWARD_RESPONSE_BYTES_MAX};

/// How long the replies of a former leader are awaited once another one leads.
const REPLACED_TIMEOUT: Duration = Duration::from_millis(500);

/// Why a forwarded proposal got no reply.
#[derive(Debug, Clone)]
pub(crate) enum SendError {
    /// It was never sent, or the leader rejected the stream without reading it.
    NotSent,
    /// The queue is full, so it was never sent.
    Full,
    /// It was sent and the connection was lost; it may have been proposed.
    Lost,
    /// It was sent and timed out; it may have been proposed.
    TimedOut,
}

/// A stream of proposals to one node. Clones feed the same stream.
#[derive(Clone)]
pub(crate) struct ProposalSender {
    queue: mpsc::Sender<QueuedProposal>,
}

struct QueuedProposal {
    proposal: pb::Proposal,
    /// Set by the sender when it sends the proposal, or by the caller when it gives up. The first
    /// wins.
    claimed: Arc<AtomicBool>,
    reply: oneshot::Sender<Option<pb::ProposeReply>>,
}

/// The reply channels of sent proposals, by number. `None` on one means that the leader never read
/// it.
type InFlight = Arc<Mutex<HashMap<u64, oneshot::Sender<Option<pb::ProposeReply>>>>>;

impl ProposalSender {
    /// Opens a stream to `peer_addr`, which stays open while `status` shows that node as the
    /// leader. `call` supplies the metadata.
    pub(crate) fn open(
        peer_addr: String,
        channel: Channel,
        status: watch::Receiver<RaftStatus>,
        call: Request<()>,
    ) -> Self {
        let (queue, queued) = mpsc::channel(PROPOSALS_MAX);
        let in_flight = InFlight::default();
        let replaced = replaced(status.clone(), peer_addr.clone());
        let outgoing = Outgoing {
            peer_addr,
            status,
            queued,
            in_flight: in_flight.clone(),
            last_number: 0,
        };
        let (metadata, extensions, ()) = call.into_parts();
        tokio::spawn(async move {
            let messages = Box::pin(stream::unfold(outgoing, Outgoing::next));
            let request = Request::from_parts(metadata, extensions, messages);
            let ended = tokio::select! {
                biased;
                ended = dispatch_replies(channel, request, &in_flight) => ended,
                () = replaced => Ok(()),
            };
            if let Err(status) = ended {
                tracing::debug!(%status, "the proposal stream to the leader failed");
                if was_never_read(&status) {
                    for (_, response) in lock(&in_flight).drain() {
                        let _ = response.send(None);
                    }
                }
            }
            // Dropping the remaining channels reports their proposals as lost.
            lock(&in_flight).clear();
        });
        Self { queue }
    }

    /// Whether the stream has ended, so that a new one is needed.
    pub(crate) fn has_ended(&self) -> bool {
        self.queue.is_closed()
    }

    /// Sends a proposal and waits for its reply.
    pub(crate) async fn propose(
        &self,
        proposal: pb::Proposal,
        deadline: Instant,
    ) -> Result<pb::ProposeReply, SendError> {
        let (reply_sender, replied) = oneshot::channel();
        let claimed = Arc::new(AtomicBool::new(false));
        let queued = QueuedProposal {
            proposal,
            claimed: claimed.clone(),
            reply: reply_sender,
        };
        self.queue.try_send(queued).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => SendError::Full,
            mpsc::error::TrySendError::Closed(_) => SendError::NotSent,
        })?;
        // Also withdraws the proposal if the caller drops this future.
        let withdraw = Withdraw(claimed);
        match timeout_at(deadline, replied).await {
            Ok(Ok(Some(reply))) => Ok(reply),
            Ok(Ok(None)) => Err(SendError::NotSent),
            Ok(Err(_)) | Err(_) if withdraw.try_withdraw() => Err(SendError::NotSent),
            Ok(Err(_)) => Err(SendError::Lost),
            Err(_) => Err(SendError::TimedOut),
        }
    }
}

/// Withdraws a proposal that has not been sent yet.
struct Withdraw(Arc<AtomicBool>);

impl Withdraw {
    /// Returns whether the proposal is now certain never to be sent.
    fn try_withdraw(&self) -> bool {
        !self.0.swap(true, Ordering::AcqRel)
    }
}

impl Drop for Withdraw {
    fn drop(&mut self) {
        self.try_withdraw();
    }
}

/// Produces the request messages of a stream.
struct Outgoing {
    peer_addr: String,
    status: watch::Receiver<RaftStatus>,
    queued: mpsc::Receiver<QueuedProposal>,
    in_flight: InFlight,
    last_number: u64,
}

impl Outgoing {
    /// The next batch. Returns `None` when the peer is no longer the leader or all senders are
    /// dropped; queued proposals then fail as not sent.
    async fn next(mut self) -> Option<(pb::ProposeManyRequest, Self)> {
        loop {
            let Self {
                peer_addr,
                status,
                queued,
                ..
            } = &mut self;
            let first = tokio::select! {
                biased;
                first = queued.recv() => first?,
                _ = status.wait_for(|now| !is_leader(now, peer_addr)) => return None,
            };
            // Let tasks that are about to propose join this batch.
            tokio::task::yield_now().await;
            let message = self.batch(first);
            if !message.proposals.is_empty() {
                return Some((message, self));
            }
        }
    }

    fn batch(&mut self, first: QueuedProposal) -> pb::ProposeManyRequest {
        let mut message = pb::ProposeManyRequest::default();
        let mut bytes = 0;
        let mut candidate = Some(first);
        while let Some(queued) = candidate {
            // Skip a proposal that its caller has withdrawn.
            if !queued.claimed.swap(true, Ordering::AcqRel) {
                bytes += queued.proposal.encoded_len();
                self.last_number += 1;
                lock(&self.in_flight).insert(self.last_number, queued.reply);
                message.proposals.push(pb::NumberedProposal {
                    number: self.last_number,
                    proposal: Some(queued.proposal),
                });
            }
            let full =
                bytes >= FORWARD_BATCH_BYTES || message.proposals.len() >= FORWARD_BATCH_PROPOSALS;
            candidate = if full {
                None
            } else {
                self.queued.try_recv().ok()
            };
        }
        message
    }
}

fn is_leader(status: &RaftStatus, peer_addr: &str) -> bool {
    let leader = status.leader.as_ref();
    leader.is_some_and(|leader| leader.peer_addr == peer_addr)
}

/// Returns soon after another leader has taken over. One that is cut off would never reply.
async fn replaced(mut status: watch::Receiver<RaftStatus>, peer_addr: String) {
    let _ = status
        .wait_for(|now| now.leader.is_some() && !is_leader(now, &peer_addr))
        .await;
    tokio::time::sleep(REPLACED_TIMEOUT).await;
}

/// Runs the call and passes each reply to its caller, until either side closes the stream.
async fn dispatch_replies<S>(
    channel: Channel,
    request: Request<S>,
    in_flight: &InFlight,
) -> Result<(), Status>
where
    S: futures_util::Stream<Item = pb::ProposeManyRequest> + Send + 'static,
{
    let mut client =
        ForwardClient::new(channel).max_decoding_message_size(FORWARD_RESPONSE_BYTES_MAX);
    let mut replies = client.propose_many(request).await?.into_inner();
    while let Some(message) = replies.message().await? {
        let mut sent = lock(in_flight);
        for numbered in message.replies {
            // The caller is gone if it has timed out.
            if let Some(response) = sent.remove(&numbered.number) {
                let _ = response.send(Some(numbered.reply.unwrap_or_default()));
            }
        }
    }
    Ok(())
}

/// Whether the call failed as a whole, before the leader read any proposal.
fn was_never_read(status: &Status) -> bool {
    never_processed(status) || Proposed::of(status) == Some(Proposed::No)
}

fn lock(
    sent: &InFlight,
) -> MutexGuard<'_, HashMap<u64, oneshot::Sender<Option<pb::ProposeReply>>>> {
    sent.lock()
}

#[cfg(test)]
mod tests;
