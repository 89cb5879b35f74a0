//! The leader's side of a follower's proposal stream ([`super::sender`]).
//!
//! Proposals that are applied together get their replies in one message.

use std::future::Future;

use futures_util::future::BoxFuture;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, Stream, StreamExt};
use prost::Message;
use store_api::skeinpb as pb;
use store_raft::PROPOSALS_MAX;
use tonic::Status;

use crate::limits::FORWARD_BATCH_BYTES;

/// Runs `propose` for each proposal in `messages` and streams the replies. Stops reading while
/// [`PROPOSALS_MAX`] are in flight. Ends when the input has ended and all replies are sent.
pub(crate) fn reply_stream<M, F>(
    messages: M,
    propose: impl Fn(pb::Proposal) -> F + Send + 'static,
) -> impl Stream<Item = Result<pb::ProposeManyReply, Status>> + Send + 'static
where
    M: Stream<Item = Result<pb::ProposeManyRequest, Status>> + Send + Unpin + 'static,
    F: Future<Output = pb::ProposeReply> + Send + 'static,
{
    let state = ProposalReceiver {
        messages: Some(messages),
        in_flight: FuturesUnordered::new(),
        propose,
    };
    stream::unfold(state, async |mut state| {
        let replies = state.next().await?;
        Some((Ok(pb::ProposeManyReply { replies }), state))
    })
}

struct ProposalReceiver<M, A> {
    /// `None` once the input has ended.
    messages: Option<M>,
    in_flight: FuturesUnordered<BoxFuture<'static, pb::NumberedReply>>,
    propose: A,
}

impl<M, A, F> ProposalReceiver<M, A>
where
    M: Stream<Item = Result<pb::ProposeManyRequest, Status>> + Unpin,
    A: Fn(pb::Proposal) -> F,
    F: Future<Output = pb::ProposeReply> + Send + 'static,
{
    /// The next batch of replies; `None` at the end.
    async fn next(&mut self) -> Option<Vec<pb::NumberedReply>> {
        loop {
            let has_capacity = self.in_flight.len() < PROPOSALS_MAX;
            tokio::select! {
                Some(first) = self.in_flight.next(), if !self.in_flight.is_empty() => {
                    return Some(self.batch(first));
                }
                message = read(&mut self.messages), if has_capacity && self.messages.is_some() => {
                    self.start_all(message);
                }
                else => return None,
            }
        }
    }

    fn start_all(&mut self, message: Option<pb::ProposeManyRequest>) {
        let Some(message) = message else {
            self.messages = None;
            return;
        };
        for numbered in message.proposals {
            let number = numbered.number;
            let reply = (self.propose)(numbered.proposal.unwrap_or_default());
            let reply = reply.map(move |reply| pb::NumberedReply {
                number,
                reply: Some(reply),
            });
            self.in_flight.push(reply.boxed());
        }
    }

    /// Batches `first` with the other replies that are ready.
    fn batch(&mut self, first: pb::NumberedReply) -> Vec<pb::NumberedReply> {
        let mut bytes = first.encoded_len();
        let mut replies = vec![first];
        while bytes < FORWARD_BATCH_BYTES
            && let Some(Some(reply)) = self.in_flight.next().now_or_never()
        {
            bytes += reply.encoded_len();
            replies.push(reply);
        }
        replies
    }
}

/// The next message; `None` if the stream has ended or failed.
async fn read<M>(messages: &mut Option<M>) -> Option<pb::ProposeManyRequest>
where
    M: Stream<Item = Result<pb::ProposeManyRequest, Status>> + Unpin,
{
    messages.as_mut()?.next().await?.ok()
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, watch};
    use tokio_stream::wrappers::ReceiverStream;

    use super::*;

    fn message(numbers: impl IntoIterator<Item = u64>) -> Result<pb::ProposeManyRequest, Status> {
        let proposals = numbers.into_iter().map(|number| pb::NumberedProposal {
            number,
            proposal: None,
        });
        Ok(pb::ProposeManyRequest {
            proposals: proposals.collect(),
        })
    }

    fn numbers(reply: Option<Result<pb::ProposeManyReply, Status>>) -> Vec<u64> {
        let replies = reply.unwrap().unwrap().replies;
        let mut numbers: Vec<u64> = replies.iter().map(|reply| reply.number).collect();
        numbers.sort_unstable();
        numbers
    }

    #[tokio::test]
    async fn batches_the_replies_that_are_ready_together() {
        let (sender, messages) = mpsc::channel(4);
        let (open, gate) = watch::channel(false);
        let calls = std::sync::atomic::AtomicU64::new(0);
        // Every third proposal waits for the gate.
        let propose = move |_| {
            let late = calls.fetch_add(1, std::sync::atomic::Ordering::Relaxed) % 3 == 2;
            let mut gate = gate.clone();
            async move {
                if late {
                    gate.wait_for(|open| *open).await.unwrap();
                }
                pb::ProposeReply::default()
            }
        };
        let mut replies = Box::pin(reply_stream(ReceiverStream::new(messages), propose));
        sender.try_send(message(1..=6)).unwrap();
        assert_eq!(numbers(replies.next().await), [1, 2, 4, 5]);
        drop(sender);
        open.send(true).unwrap();
        assert_eq!(numbers(replies.next().await), [3, 6]);
        assert!(replies.next().await.is_none());
    }

    #[tokio::test]
    async fn stops_reading_while_too_many_proposals_are_in_flight() {
        let (sender, messages) = mpsc::channel(4);
        let (open, gate) = watch::channel(false);
        let propose = move |_| {
            let mut gate = gate.clone();
            async move {
                gate.wait_for(|open| *open).await.unwrap();
                pb::ProposeReply::default()
            }
        };
        let mut replies = Box::pin(reply_stream(ReceiverStream::new(messages), propose));
        let many = PROPOSALS_MAX as u64;
        sender.try_send(message(0..many)).unwrap();
        sender.try_send(message([many])).unwrap();
        assert!(replies.next().now_or_never().is_none());
        assert!(!sender.is_closed());
        open.send(true).unwrap();
        let mut replied = 0;
        while replied <= many {
            replied += numbers(replies.next().await).len() as u64;
        }
        assert_eq!(replied, many + 1);
    }

    #[tokio::test]
    async fn a_failed_stream_ends_after_the_pending_replies() {
        let messages = stream::iter([message([7]), Err(Status::cancelled("gone")), message([8])]);
        let propose = |_| std::future::ready(pb::ProposeReply::default());
        let mut replies = Box::pin(reply_stream(messages, propose));
        assert_eq!(numbers(replies.next().await), [7]);
        assert!(replies.next().await.is_none());
    }
}
