//! Appends on one stream, several unanswered at a time.
//!
//! Owns the window and the deadline of each answer, and ends the stream of a member for which the log would have to
//! be kept too long. Never reorders: the n-th answer is the n-th request's.

use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::BoxStream;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, StreamAppendResult};
use store_api::skeinpb as pb;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Streaming;

use super::{CallResult, Peer, garbled, unreachable};
use crate::types::Types;
use crate::wire;

/// Requests without an answer. Few on purpose: what queues meanwhile makes the next one larger.
const APPENDS_IN_FLIGHT: usize = 4;

/// How long one response may take, in call timeouts. It waits for the follower's disk, so it is far above any round
/// trip; a vanished host is found by keep-alive, a dead process by its reset.
const RESPONSE_TIMEOUTS: u32 = 5;

impl Peer {
    /// Opens the stream, once there is something to send. Its answers end with the first that is an error.
    pub(super) async fn pipeline<S>(
        &mut self,
        mut input: S,
    ) -> CallResult<BoxStream<'_, CallResult<StreamAppendResult<Types>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        // openraft pauses here after failures. Who refuses the stream itself would else be asked again at once, for ever.
        let Some(first) = input.next().await else {
            return Ok(stream::empty().boxed());
        };
        let term = first.vote.leader_id.term;
        let mut client = self.client()?;
        let peer: &Self = self;
        // A sent request puts its time into the channel, its answer takes it out: full is the
        // window.
        let (sent, in_flight) = mpsc::channel(APPENDS_IN_FLIGHT);
        let requests = stream::iter([first]).chain(input);
        let (links, target) = (peer.links.clone(), peer.target);
        let requests = requests.then(move |request| {
            let (sent, links) = (sent.clone(), links.clone());
            async move {
                // Fails only when nobody reads answers any more, and then nobody sends either.
                let _ = sent.send(Instant::now()).await;
                let request = wire::append_to_pb(request);
                links.sent(target, &request);
                request
            }
        });
        let call = client.stream_append(peer.address.request(requests));
        let answers = peer
            .links
            .call(target, peer.links.timings.call(), call)
            .await?;
        let state = Answers {
            peer,
            term,
            answers,
            in_flight,
            oldest: None,
        };
        let answers = stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            let answer = state.next().await?;
            // openraft does not look past an error, and the follower does not answer past one.
            let go_on = matches!(answer, Ok(Ok(_)));
            Some((answer, go_on.then_some(state)))
        });
        Ok(answers.boxed())
    }
}

/// The answers to come.
struct Answers<'p> {
    peer: &'p Peer,
    /// Of the leader that asks.
    term: u64,
    answers: Streaming<pb::AppendEntriesReply>,
    in_flight: mpsc::Receiver<Instant>,
    /// When the oldest unanswered request was sent, once looked at.
    oldest: Option<Instant>,
}

impl Answers<'_> {
    async fn next(&mut self) -> Option<CallResult<StreamAppendResult<Types>>> {
        loop {
            let timeout = self.peer.links.timings.call();
            let answer = tokio::time::timeout(timeout, self.answers.message()).await;
            let Ok(answer) = answer else {
                if self.is_overdue() {
                    return Some(Err(self.peer.failed("no response to an append")));
                }
                continue;
            };
            let asked = self
                .oldest
                .take()
                .or_else(|| self.in_flight.try_recv().ok());
            return match answer {
                Ok(Some(reply)) => Some(self.heard(reply, asked)),
                Ok(None) => None,
                Err(status) => Some(Err(self.peer.failed(status.message()))),
            };
        }
    }

    /// Reads the answer to a request of that time.
    fn heard(
        &self,
        reply: pb::AppendEntriesReply,
        asked: Option<Instant>,
    ) -> CallResult<StreamAppendResult<Types>> {
        let target = self.peer.target;
        self.peer.links.received(target, &reply);
        let answer = wire::stream_answer_from_pb(reply).map_err(garbled)?;
        let follows = !matches!(answer, Err(StreamAppendError::HigherVote(_)));
        if let Some(asked) = asked.filter(|_| follows) {
            self.peer.leadership.answered(target, self.term, asked);
        }
        match &answer {
            // openraft keeps what a stream still has to send. Without one it sends a snapshot instead.
            Ok(Some(stored)) if self.peer.outgoing.is_given_up(stored.index + 1) => {
                let reason = format!("{target} is too slow for the log: it gets a snapshot");
                Err(unreachable(reason))
            }
            _ => Ok(answer),
        }
    }

    fn is_overdue(&mut self) -> bool {
        if self.oldest.is_none() {
            self.oldest = self.in_flight.try_recv().ok();
        }
        let timeout = self.peer.links.timings.call() * RESPONSE_TIMEOUTS;
        self.oldest.is_some_and(|sent| sent.elapsed() > timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use model::{MeshId, NodeId};
    use tokio::sync::watch;

    use super::*;
    use crate::config::timings::Timings;
    use crate::corruption_check::Soundness;
    use crate::transport::Links;
    use crate::transport::connection::Lane;
    use crate::transport::heartbeat::Heartbeats;
    use crate::transport::identity::{Address, MeshSeat};

    #[tokio::test]
    async fn nobody_is_called_before_there_is_something_to_say() {
        // Nobody is there, so a call fails at once.
        let nobody = "127.0.0.1:1";
        let dir = tempfile::tempdir().unwrap();
        let seat = MeshSeat::new(store_disk::DataDir::open(dir.path()).unwrap());
        let links = Arc::new(Links::new(Arc::new(seat), None, Timings::default()));
        let mut peer = Peer {
            outgoing: Arc::default(),
            soundness: watch::channel(Soundness::default()).1,
            target: NodeId(2),
            address: Address::new(MeshId(1), NodeId(2)),
            lane: Lane::Log,
            client: links.connect(nobody),
            links,
            heartbeats: Heartbeats::default(),
            leadership: Arc::default(),
            connected: nobody.to_owned(),
        };
        let pausing = stream::pending::<AppendEntriesRequest<Types>>();
        let opened = tokio::time::timeout(Duration::from_millis(300), peer.pipeline(pausing));
        assert!(
            opened.await.is_err(),
            "it did not wait for the pause to end"
        );
    }
}
