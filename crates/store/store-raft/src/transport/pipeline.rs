//! Pipelined append requests on one stream.
//!
//! Responses arrive in request order. The stream ends when a response times out, or when the member
//! is so slow that the log cannot be kept for it.

use futures_util::{Stream, StreamExt, stream};
use openraft::OptionalSend;
use openraft::base::BoxStream;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult};
use store_api::skeinpb as pb;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Streaming;

use super::{CallResult, Peer, disown, malformed, unreachable};
use crate::types::{LeaderId, Types};
use crate::wire;

/// The pipeline's window. It is small on purpose: entries that queue up make the next request
/// larger.
const APPENDS_IN_FLIGHT: usize = 4;

impl Peer {
    /// Opens the stream once there is something to send. The responses end after the first error.
    pub(super) async fn pipeline<S>(
        &mut self,
        mut input: S,
    ) -> CallResult<BoxStream<'_, CallResult<AppendResult<Types>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        // openraft's back-off delays this first request. Without waiting for it, a member that
        // rejects the stream would be retried in a tight loop.
        let Some(first) = input.next().await else {
            return Ok(stream::empty().boxed());
        };
        let term = first.vote.leader_id.term;
        if !self.acks.has_followed(self.target, term) {
            // No entry may join the member's log before a heartbeat has compared the two.
            let empty = AppendEntriesRequest {
                prev_log_id: None,
                entries: Vec::new(),
                ..first
            };
            if let Err(rejection) = self.heartbeat(empty)?.await? {
                return Ok(stream::iter([Ok(Err(rejection))]).boxed());
            }
        }
        let mut client = self.client()?;
        let peer: &Self = self;
        // Each request puts its send time into this channel and its response takes it out, so the
        // channel's capacity is the window.
        let (sent, in_flight) = mpsc::channel(APPENDS_IN_FLIGHT);
        let leader = first.vote.leader_id;
        let requests = stream::iter([first]).chain(input);
        let (links, target) = (peer.links.clone(), peer.target);
        let requests = requests.then(move |request| {
            let (sent, links) = (sent.clone(), links.clone());
            async move {
                // Fails only when the responses are no longer read, and then the stream is closed
                // too.
                let _ = sent.send(Instant::now()).await;
                let request = wire::append_to_pb(request);
                links.sent(target, &request);
                request
            }
        });
        let call = client.stream_append(peer.metadata.request(requests));
        // openraft reads a stream that it has closed to the end, and until then a purge blocks all of
        // its commands, heartbeats included.
        let mut obsolete = Box::pin(peer.acks.obsolete(target, term));
        let responses = tokio::select! {
            opened = peer.links.call(target, peer.links.timings.call(), call) => opened?,
            () = &mut obsolete => return Err(unreachable("the stream is no longer needed")),
        };
        let state = Responses {
            peer,
            leader,
            responses,
            in_flight,
            oldest: None,
        };
        let responses = stream::unfold(Some(state), |state| async move {
            let mut state = state?;
            let response = state.next().await?;
            // openraft ignores responses after an error, and the follower sends none.
            let keep_reading = matches!(response, Ok(Ok(_)));
            Some((response, keep_reading.then_some(state)))
        });
        Ok(responses.take_until(obsolete).boxed())
    }
}

/// The response side of the stream.
struct Responses<'p> {
    peer: &'p Peer,
    leader: LeaderId,
    responses: Streaming<pb::AppendEntriesReply>,
    in_flight: mpsc::Receiver<Instant>,
    /// The send time of the oldest pending request, once it has been taken from `in_flight`.
    oldest: Option<Instant>,
}

impl Responses<'_> {
    async fn next(&mut self) -> Option<CallResult<AppendResult<Types>>> {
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

    /// Handles the response to a request sent at `sent_at`.
    fn on_response(
        &self,
        reply: pb::AppendEntriesReply,
        sent_at: Option<Instant>,
    ) -> CallResult<AppendResult<Types>> {
        let target = self.peer.target;
        self.peer.links.received(target, &reply);
        let response = wire::append_reply_from_pb(reply).map_err(malformed)?;
        if let Err(AppendError::HigherVote(known)) = response {
            let known = disown(known, self.leader, target);
            return Ok(Err(AppendError::HigherVote(known)));
        }
        if let Some(sent_at) = sent_at {
            self.peer.acks.record_ack(target, self.leader.term, sent_at);
        }
        match &response {
            // openraft keeps the entries that a stream has yet to send. Without a stream, it sends
            // a snapshot.
            Ok(Some(stored)) if self.peer.retention.is_abandoned(stored.index + 1) => {
                let reason =
                    format!("{target} is too far behind the log and will be sent a snapshot");
                Err(unreachable(reason))
            }
            _ => Ok(response),
        }
    }

    fn is_overdue(&mut self) -> bool {
        if self.oldest.is_none() {
            self.oldest = self.in_flight.try_recv().ok();
        }
        let timeout = self.peer.links.timings.disk_call();
        self.oldest.is_some_and(|sent| sent.elapsed() > timeout)
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use model::{MeshId, NodeId};
    use tokio::net::TcpSocket;
    use tokio::sync::watch;

    use super::*;
    use crate::config::timings::Timings;
    use crate::status::integrity::Integrity;
    use crate::transport::Links;
    use crate::transport::connection::Purpose;
    use crate::transport::heartbeat::Heartbeats;
    use crate::transport::identity::{LocalIdentity, PeerMetadata};

    #[tokio::test]
    async fn does_not_connect_before_there_is_a_request() {
        // Nothing listens on this port, so a call would fail immediately.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let closed = socket.local_addr().unwrap().to_string();
        let dir = tempfile::tempdir().unwrap();
        let data = store_disk::DataDir::open(dir.path()).unwrap();
        let reversion = crate::reversion::ReversionMonitor::open(&data, 0);
        let wal = store_disk::Wal::open(&data, store_disk::WalOptions::default())
            .unwrap()
            .0;
        let log = crate::log::LogStore::new(wal, store_disk::SnapshotStore::open(&data).unwrap());
        let identity = LocalIdentity::new(data);
        let links = Arc::new(Links::new(
            Arc::new(identity),
            None,
            Timings::default(),
            reversion,
        ));
        let mut peer = Peer {
            log,
            retention: Arc::default(),
            integrity: watch::channel(Integrity::default()).1,
            target: NodeId(2),
            metadata: PeerMetadata::new(MeshId(1), NodeId(2)),
            purpose: Purpose::Log,
            client: links.connect(&closed),
            links,
            heartbeats: Heartbeats::default(),
            acks: Arc::default(),
            connected: closed,
        };
        let pausing = stream::pending::<AppendEntriesRequest<Types>>();
        let opened = tokio::time::timeout(Duration::from_millis(300), peer.pipeline(pausing));
        assert!(
            opened.await.is_err(),
            "the pipeline did not wait for the first request"
        );
    }
}
