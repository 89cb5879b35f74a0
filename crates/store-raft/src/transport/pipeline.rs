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

use super::{CallResult, Peer, malformed, unreachable};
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
        let call = client.stream_append(peer.metadata.request(requests));
        let responses = peer
            .links
            .call(target, peer.links.timings.call(), call)
            .await?;
        let state = Responses {
            peer,
            term,
            responses,
            in_flight,
            oldest: None,
        };
        let responses = stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            let response = state.next().await?;
            // openraft does not look past an error, and the follower does not answer past one.
            let keep_reading = matches!(response, Ok(Ok(_)));
            Some((response, keep_reading.then_some(state)))
        });
        Ok(responses.boxed())
    }
}

/// The answers to come.
struct Responses<'p> {
    peer: &'p Peer,
    /// Of the leader that asks.
    term: u64,
    responses: Streaming<pb::AppendEntriesReply>,
    in_flight: mpsc::Receiver<Instant>,
    /// When the oldest unanswered request was sent, once looked at.
    oldest: Option<Instant>,
}

impl Responses<'_> {
    async fn next(&mut self) -> Option<CallResult<StreamAppendResult<Types>>> {
        loop {
            let timeout = self.peer.links.timings.call();
            let response = tokio::time::timeout(timeout, self.responses.message()).await;
            let Ok(response) = response else {
                if self.is_overdue() {
                    return Some(Err(self.peer.failed("no response to an append")));
                }
                continue;
            };
            let sent_at = self
                .oldest
                .take()
                .or_else(|| self.in_flight.try_recv().ok());
            return match response {
                Ok(Some(reply)) => Some(self.on_response(reply, sent_at)),
                Ok(None) => None,
                Err(status) => Some(Err(self.peer.failed(status.message()))),
            };
        }
    }

    /// Reads the answer to a request of that time.
    fn on_response(
        &self,
        reply: pb::AppendEntriesReply,
        sent_at: Option<Instant>,
    ) -> CallResult<StreamAppendResult<Types>> {
        let target = self.peer.target;
        self.peer.links.received(target, &reply);
        let response = wire::stream_response_from_pb(reply).map_err(malformed)?;
        let follows = !matches!(response, Err(StreamAppendError::HigherVote(_)));
        if let Some(sent_at) = sent_at.filter(|_| follows) {
            self.peer.acks.record_ack(target, self.term, sent_at);
        }
        match &response {
            // openraft keeps what a stream still has to send. Without one it sends a snapshot instead.
            Ok(Some(stored)) if self.peer.retention.is_abandoned(stored.index + 1) => {
                let reason = format!("{target} is too slow for the log: it gets a snapshot");
                Err(unreachable(reason))
            }
            _ => Ok(response),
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
    use crate::corruption_check::Integrity;
    use crate::transport::Links;
    use crate::transport::connection::Purpose;
    use crate::transport::heartbeat::Heartbeats;
    use crate::transport::identity::{LocalIdentity, PeerMetadata};

    #[tokio::test]
    async fn nobody_is_called_before_there_is_something_to_say() {
        // Nobody is there, so a call fails at once.
        let nobody = "127.0.0.1:1";
        let dir = tempfile::tempdir().unwrap();
        let identity = LocalIdentity::new(store_disk::DataDir::open(dir.path()).unwrap());
        let links = Arc::new(Links::new(Arc::new(identity), None, Timings::default()));
        let mut peer = Peer {
            retention: Arc::default(),
            integrity: watch::channel(Integrity::default()).1,
            target: NodeId(2),
            metadata: PeerMetadata::new(MeshId(1), NodeId(2)),
            purpose: Purpose::Log,
            client: links.connect(nobody),
            links,
            heartbeats: Heartbeats::default(),
            acks: Arc::default(),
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
