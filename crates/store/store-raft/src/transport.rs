//! The Raft transport: outgoing calls to other members, over gRPC.
//!
//! It manages connections, timeouts and the append pipeline, and never retries: openraft decides
//! what to resend. Incoming calls are handled by [`crate::peer_service`].

pub(crate) mod acks;
pub(crate) mod addresses;
mod calls;
mod connection;
mod heartbeat;
pub(crate) mod identity;
mod links;
mod pipeline;
pub(crate) mod probes;

use std::future::Future;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use connection::Purpose;
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt};
use heartbeat::Heartbeats;
use model::NodeId;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2, stream_append_sequential,
};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use rpc::Channel;
use store_api::skeinpb::raft_client::RaftClient;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::metadata::MetadataValue;

use crate::log::LogStore;
use crate::retention::RetentionSignals;
use crate::reversion::divergence::{REFUTED_KEY, attach_sample, refutes_tail};
use crate::snapshot::{Received, SnapshotFile, chunks};
use crate::status::integrity::Integrity;
use crate::transport::acks::{LeaderAcks, NO_QUORUM_KEY};
use crate::transport::identity::PeerMetadata;
use crate::types::{LeaderId, MemberInfo, Types, VoteId};
use crate::wire;

pub(crate) use calls::PeerClients;
pub(crate) use connection::RAFT_MESSAGE_MAX;
pub(crate) use links::Links;
pub use links::PeerStats;

/// Creates one [`Peer`] for each member and purpose.
pub(crate) struct Network {
    pub(crate) links: Arc<Links>,
    pub(crate) log: LogStore,
    pub(crate) acks: Arc<LeaderAcks>,
    pub(crate) retention: Arc<RetentionSignals>,
    pub(crate) integrity: watch::Receiver<Integrity>,
}

impl Network {
    fn peer(&self, target: NodeId, info: &MemberInfo, purpose: Purpose) -> Peer {
        // Before the mesh id has been saved, use the one in the member's record.
        let mesh = self.links.identity.mesh().unwrap_or(info.mesh_id);
        Peer {
            target,
            metadata: PeerMetadata::new(mesh, target),
            purpose,
            links: self.links.clone(),
            client: self.links.connect(&info.peer_addr),
            heartbeats: Heartbeats::default(),
            log: self.log.clone(),
            acks: self.acks.clone(),
            retention: self.retention.clone(),
            integrity: self.integrity.clone(),
            connected: info.peer_addr.clone(),
        }
    }
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &MemberInfo) -> Peer {
        self.peer(target, node, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &MemberInfo) -> Peer {
        self.peer(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &MemberInfo) -> Peer {
        self.peer(target, node, Purpose::Snapshot)
    }
}

/// A client for one member and one purpose.
pub(crate) struct Peer {
    target: NodeId,
    metadata: PeerMetadata,
    purpose: Purpose,
    links: Arc<Links>,
    /// An invalid address fails each call to this member, without affecting the others.
    client: Result<RaftClient<Channel>, String>,
    heartbeats: Heartbeats,
    log: LogStore,
    acks: Arc<LeaderAcks>,
    retention: Arc<RetentionSignals>,
    integrity: watch::Receiver<Integrity>,
    /// The address that `client` connects to.
    connected: String,
}

type CallResult<T> = Result<T, RPCError<Types>>;

impl Peer {
    /// The client for the member's current address. It is looked up on every call, because openraft
    /// keeps its clients across membership changes.
    fn client(&mut self) -> CallResult<RaftClient<Channel>> {
        let now = self.links.addresses.of(self.target);
        if let Some(now) = now.filter(|now| *now != self.connected) {
            self.client = self.links.connect(&now);
            self.connected = now;
        }
        self.client.clone().map_err(unreachable)
    }

    /// The client of the control connection, which all purposes share.
    fn control(&self) -> CallResult<RaftClient<Channel>> {
        self.links.control(self.target, &self.connected)
    }

    /// Counts `message` as sent, and addresses it to the member.
    fn request<T: prost::Message>(&self, message: T) -> tonic::Request<T> {
        self.links.sent(self.target, &message);
        self.metadata.request(message)
    }

    /// Waits for the response to a call, for at most `timeout`, and counts it.
    async fn call<T: prost::Message>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<tonic::Response<T>, tonic::Status>>,
    ) -> CallResult<T> {
        let response = self.links.call(self.target, timeout, call).await?;
        self.links.received(self.target, &response);
        Ok(response)
    }

    async fn request_vote(
        &self,
        candidate: &VoteRequest<Types>,
        timeout: Duration,
        is_pre_vote: bool,
    ) -> CallResult<VoteResponse<Types>> {
        let (mut client, reversion) = (self.control()?, &self.links.reversion);
        let mut request = self.request(wire::vote_request_to_pb(candidate));
        reversion.attach(self.target, request.metadata_mut());
        let call = async {
            let response = match is_pre_vote {
                true => client.pre_vote(request).await?,
                false => client.vote(request).await?,
            };
            reversion.receive_response(response.metadata());
            Ok(response)
        };
        let reply = self.call(timeout, call).await?;
        if !reversion.may_support(candidate.last_log_id) {
            return Err(unreachable(
                "this node has lost entries, so it cannot vote for itself",
            ));
        }
        let mut response = wire::vote_reply_from_pb(&reply).map_err(malformed)?;
        response.vote = disown(response.vote, candidate.vote.leader_id, self.target);
        Ok(response)
    }

    /// Prepares one heartbeat. Until the member has followed this leader, it also compares their logs.
    fn heartbeat(
        &self,
        request: AppendEntriesRequest<Types>,
    ) -> CallResult<impl Future<Output = CallResult<AppendResult<Types>>> + Send + use<>> {
        let mut client = self.control()?;
        let (vote, commit) = (request.vote, request.leader_commit);
        let (target, term, sent_at) = (self.target, vote.leader_id.term, Instant::now());
        let mut request = self.request(wire::append_to_pb(request));
        let first_contact = (!self.acks.has_followed(target, term)).then(|| {
            attach_sample(&self.log, commit, request.metadata_mut());
            (
                self.log.clone(),
                self.metadata.request(request.get_ref().clone()),
            )
        });
        let flag = || MetadataValue::from_static("1");
        if self.acks.has_lost_quorum(term) {
            request.metadata_mut().insert(NO_QUORUM_KEY, flag());
        }
        let (links, acks) = (self.links.clone(), self.acks.clone());
        let mark = links
            .provisional
            .announce(vote.leader_id, request.metadata_mut());
        Ok(async move {
            let call = client.append_entries(request).map_ok(tonic::Response::new);
            let (headers, reply, _) = links
                .call(target, links.timings.call(), call)
                .await?
                .into_parts();
            links.received(target, &reply);
            let response = wire::append_reply_from_pb(reply).map_err(malformed)?;
            if let Err(AppendError::HigherVote(known)) = response {
                let known = disown(known, vote.leader_id, target);
                return Ok(Err(AppendError::HigherVote(known)));
            }
            if let Some((log, mut verdict)) = first_contact
                && refutes_tail(&log, vote, &headers)
            {
                verdict.metadata_mut().insert(REFUTED_KEY, flag());
                let call = Box::pin(client.append_entries(verdict));
                links.call(target, links.timings.call(), call).await?;
                return Err(unreachable(format!("{target} has another history")));
            }
            acks.record_ack(target, term, sent_at);
            links.provisional.record_response(target, mark, &headers);
            Ok(response)
        })
    }

    /// Counts a failed stream.
    fn failed(&self, reason: &str) -> RPCError<Types> {
        self.links.send_failed(self.target);
        unreachable(format!("{}: {reason}", self.target))
    }
}

/// The vote that openraft may learn from the response of `peer` to a request of `sender`.
///
/// After a revert, a peer can know a later vote for this node. openraft would adopt it, and still win
/// or lead the earlier term. A vote for the peer makes it a follower in that term, and elects no node,
/// because the peer's next campaign has a later term.
fn disown(known: VoteId, sender: LeaderId, peer: NodeId) -> VoteId {
    let LeaderId { term, node_id } = known.leader_id;
    let is_forgotten = node_id == sender.node_id && term > sender.term;
    if is_forgotten && !planted::is(planted::Bug::ForgottenElection) {
        VoteId::new(term, peer)
    } else {
        known
    }
}

/// Reports every failure as unreachable, so that openraft backs off. Retrying a dead process or a
/// full disk immediately is useless, and the first back-off steps are short.
fn unreachable(reason: impl ToString) -> RPCError<Types> {
    RPCError::Unreachable(Unreachable::from_string(reason))
}

fn malformed(error: wire::WireError) -> RPCError<Types> {
    unreachable(error)
}

impl RaftNetworkV2<Types> for Peer {
    type SnapshotData = SnapshotFile;

    /// Sends a heartbeat; entries take `stream_append`.
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> CallResult<AppendResult<Types>> {
        let (previous, call) = (request.prev_log_id, self.heartbeat(request)?);
        self.heartbeats
            .send(previous, option.hard_ttl(), call)
            .await
    }

    /// Pipelines entries. HTTP/2 preserves their order, and openraft reads the responses in order
    /// and resends from the last acknowledged entry. A heartbeat is a single unary call.
    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, CallResult<BoxStream<'s, CallResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + OptionalSend + Unpin + 'static,
    {
        match self.purpose {
            Purpose::Log => self.pipeline(input).boxed(),
            Purpose::Heartbeat | Purpose::Snapshot => stream_append_sequential(self, input, option),
        }
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> CallResult<VoteResponse<Types>> {
        let _in_flight = self.links.vote_in_flight();
        self.request_vote(&request, self.links.timings.disk_call(), false)
            .await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        option: RPCOption,
    ) -> CallResult<VoteResponse<Types>> {
        if self.log.election.is_in_progress() {
            return Err(unreachable("the last election is still in progress"));
        }
        self.request_vote(&request, option.hard_ttl(), true).await
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<Types>,
        option: RPCOption,
    ) -> CallResult<TransferLeaderResponse<Types>> {
        let mut client = self.control()?;
        let request = self.request(wire::transfer_to_pb(&request));
        let reply = self
            .call(option.hard_ttl(), client.transfer_leader(request))
            .await?;
        wire::transfer_reply_from_pb(reply).map_err(malformed)
    }

    async fn full_snapshot(
        &mut self,
        vote: VoteId,
        snapshot: Received,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        if self.integrity.borrow().corruption.is_some() {
            // The snapshot may contain the same corruption, and the receiver would trust it.
            let reason = format!(
                "{}: this member's state is corrupt, so it sends no snapshot",
                self.target
            );
            return Err(unreachable(reason).into());
        }
        let mut client = self.client()?;
        let retention = self.retention.clone();
        let on_unreadable = move || retention.snapshot_unreadable.notify_one();
        let chunks = chunks(vote, &snapshot.meta, snapshot.snapshot, on_unreadable);
        let (links, target) = (self.links.clone(), self.target);
        let chunks = chunks.map(move |chunk| {
            links.sent(target, &chunk);
            chunk
        });
        let request = self.metadata.request(chunks);
        let call = self.call(option.hard_ttl(), client.install_snapshot(request));
        let reply = tokio::select! {
            reply = call => reply?,
            closed = cancel => return Err(closed.into()),
        };
        let known = wire::vote_from_pb(reply.vote.as_ref()).map_err(malformed)?;
        Ok(SnapshotResponse::new(disown(known, vote.leader_id, target)))
    }

    fn backoff(&self) -> Option<Backoff> {
        // A killed process is back within a second or two, and a call to it costs one refused
        // connect.
        let steps = [20, 50, 100, 200].into_iter().chain(std::iter::repeat(400));
        Some(Backoff::new(steps.map(Duration::from_millis)))
    }
}

impl From<wire::WireError> for RPCError<Types> {
    fn from(error: wire::WireError) -> Self {
        unreachable(io::Error::from(error))
    }
}
