//! The client of the leader's `Forward` service.
//!
//! It keeps the connections and classifies failures: a call that was never sent can be retried,
//! while one that may have arrived has an unknown outcome. Retrying is left to the caller.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use model::reason::Reason;
use model::{ConfigRevision, MeshId, NodeId};
use parking_lot::Mutex;
use rpc::{Channel, ChannelSettings};
use store_api::refusal::with_encoded_diagnostics;
use store_api::skeinpb::change_members_request::Change;
use store_api::skeinpb::failure;
use store_api::skeinpb::forward_client::ForwardClient;
use store_api::skeinpb::propose_reply::Result as Reply;
use store_api::verdict::{Proposed, never_processed, reason_of, with_reason};
use store_api::{errors, skeinpb as pb};
use store_mvcc::Proposal;
use store_raft::{Leader, RaftStatus, convert};
use tls::Dialer;
use tokio::runtime::{EnterGuard, Handle};
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Status};

use crate::forward::sender::{ProposalSender, SendError};
use crate::limits::FORWARD_RESPONSE_BYTES_MAX;
use crate::request::context::ChangeContext;
use crate::request::error::WriteError;
use crate::request::response::{CommandResponse, WriteOutcome};

/// The metadata key for the caller's mesh id (16 hex digits), sent with every call between nodes.
pub(crate) const MESH_KEY: &str = "skein-mesh-id";
/// How long to wait for one node's response. A membership change commits in far less.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// The connect timeout allows for a slow link, and the pings notice a dead host in seconds.
const CHANNEL_SETTINGS: ChannelSettings = ChannelSettings {
    connect_timeout: Duration::from_secs(2),
    ping_interval: Duration::from_secs(2),
    ping_timeout: Duration::from_secs(2),
};
/// The limit of cached connections. Beyond it all are dropped: members are few, so most are stale.
const CHANNELS_MAX: usize = 1024;

/// One connection to each peer port, for forwarded requests, liveness checks and reports. Raft has
/// its own, so that a large response delays no heartbeat. Clones share them.
#[derive(Clone)]
pub struct PeerChannels {
    channels: Arc<Mutex<HashMap<String, Channel>>>,
    tls: Option<Dialer>,
    runtime: Option<Handle>,
}

impl PeerChannels {
    /// The connections run on the current runtime, so that no caller's thread delays the others.
    pub fn new(tls: Option<Dialer>) -> Self {
        Self {
            channels: Arc::default(),
            tls,
            runtime: Handle::try_current().ok(),
        }
    }

    /// The channel to `peer_addr`, which connects when first used.
    ///
    /// # Errors
    /// The address is malformed.
    pub fn get(&self, peer_addr: &str) -> Result<Channel, Status> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(peer_addr) {
            return Ok(channel.clone());
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let _entered = self.enter();
        let channel = connect(peer_addr, self.tls.as_ref())?;
        channels.insert(peer_addr.to_owned(), channel.clone());
        Ok(channel)
    }

    fn enter(&self) -> Option<EnterGuard<'_>> {
        self.runtime.as_ref().map(Handle::enter)
    }
}

/// Connections to current and former leaders, by peer address.
pub(crate) struct LeaderClient {
    channels: PeerChannels,
    senders: Mutex<HashMap<String, ProposalSender>>,
    status: watch::Receiver<RaftStatus>,
}

impl LeaderClient {
    pub(crate) fn new(status: watch::Receiver<RaftStatus>, channels: PeerChannels) -> Self {
        Self {
            channels,
            senders: Mutex::default(),
            status,
        }
    }

    /// Forwards a proposal to the leader, which admits and proposes it on behalf of its caller.
    pub(crate) async fn propose(
        &self,
        leader: &Leader,
        proposal: &Proposal,
        context: Option<&ChangeContext>,
        deadline: Instant,
    ) -> Result<WriteOutcome, WriteError> {
        let sender = self.sender(&leader.peer_addr).map_err(not_forwarded)?;
        let mut proposal = convert::proposal_to_pb(proposal);
        if let Some(context) = context {
            let attachment = pb::Attachment {
                request: context.request.clone(),
                rollback: context.is_rollback,
                ..pb::Attachment::default()
            };
            convert::attach(&mut proposal, &attachment);
        }
        let reply = sender.propose(proposal, deadline).await;
        reply.map_or_else(
            |error| Err(write_error_from_send(&error, leader)),
            outcome_from_reply,
        )
    }

    /// Forwards a membership change to the leader.
    pub(crate) async fn change_members(
        &self,
        leader: &Leader,
        change: Change,
        deadline: Instant,
    ) -> Result<pb::ChangedMembers, WriteError> {
        use pb::change_members_reply::Result as Reply;
        let mut client = self.client(&leader.peer_addr).map_err(not_forwarded)?;
        let request = pb::ChangeMembersRequest {
            change: Some(change),
        };
        let reply = client.change_members(self.request(request));
        let unknown = |status| WriteError::Final(Proposed::Unknown.mark(status));
        let reply = match timeout_at(deadline, reply).await {
            Ok(Ok(reply)) => reply.into_inner(),
            Ok(Err(status)) if never_processed(&status) => return Err(not_forwarded(status)),
            Ok(Err(_)) => return Err(unknown(errors::timeout_due_to_connection_lost())),
            Err(_elapsed) => return Err(unknown(errors::timeout())),
        };
        match reply.result {
            Some(Reply::Changed(changed)) => Ok(changed),
            Some(Reply::Failure(failure)) => Err(write_error(&failure)),
            None => Err(unknown(unknown_reply())),
        }
    }

    /// Requests the index that this node must have applied to serve a linearizable read.
    pub(crate) async fn read_index(
        &self,
        leader: &Leader,
        deadline: Instant,
    ) -> Result<u64, Status> {
        let mut client = self.client(&leader.peer_addr)?;
        let reply = client.read_index(self.request(pb::ReadIndexRequest {}));
        let reply = timeout_at(deadline, reply)
            .await
            .map_err(|_| errors::timeout())?;
        let reply = reply.map_err(|status| {
            tracing::debug!(%status, leader = %leader.id, "failed to get the read index from the leader");
            errors::timeout_due_to_connection_lost()
        })?;
        match reply.into_inner().result {
            Some(pb::read_index_reply::Result::Index(index)) => Ok(index),
            Some(pb::read_index_reply::Result::Failure(failure)) => Err(status_of(&failure)),
            None => Err(unknown_reply()),
        }
    }

    fn client(&self, peer_addr: &str) -> Result<ForwardClient<Channel>, Status> {
        self.channels.get(peer_addr).map(client)
    }

    /// The proposal stream to that node, opened if needed.
    fn sender(&self, peer_addr: &str) -> Result<ProposalSender, Status> {
        let mut senders = self.senders.lock();
        if let Some(relay) = senders.get(peer_addr).filter(|relay| !relay.has_ended()) {
            return Ok(relay.clone());
        }
        senders.retain(|_, relay| !relay.has_ended());
        let channel = self.channels.get(peer_addr)?;
        let request = self.request(());
        let _entered = self.channels.enter();
        let sender =
            ProposalSender::open(peer_addr.to_owned(), channel, self.status.clone(), request);
        senders.insert(peer_addr.to_owned(), sender.clone());
        Ok(sender)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mesh_id = self.status.borrow().mesh_id;
        request_of(mesh_id.unwrap_or_default(), message)
    }
}

/// Builds a request that carries the mesh id.
pub(crate) fn request_of<T>(mesh_id: MeshId, message: T) -> Request<T> {
    let mut request = Request::new(message);
    let text = mesh_id.to_string().parse().expect("hex digits are ASCII");
    request.metadata_mut().insert(MESH_KEY, text);
    request
}

/// The mesh id in a request's metadata.
pub(crate) fn mesh_of<T>(request: &Request<T>) -> Option<MeshId> {
    request
        .metadata()
        .get(MESH_KEY)?
        .to_str()
        .ok()?
        .parse()
        .ok()
}

/// A channel to a node's peer port; it connects when first used.
pub(crate) fn connect(peer_addr: &str, tls: Option<&Dialer>) -> Result<Channel, Status> {
    Channel::new(peer_addr, tls, CHANNEL_SETTINGS).map_err(|_| {
        Status::unavailable(format!(
            "skein: invalid peer address `{peer_addr}`: expected HOST:PORT"
        ))
    })
}

pub(crate) fn client(channel: Channel) -> ForwardClient<Channel> {
    ForwardClient::new(channel).max_decoding_message_size(FORWARD_RESPONSE_BYTES_MAX)
}

fn not_forwarded(status: Status) -> WriteError {
    tracing::debug!(%status, "failed to forward a write");
    WriteError::NotLeader(None)
}

/// Classifies a forwarded proposal that got no reply.
fn write_error_from_send(error: &SendError, leader: &Leader) -> WriteError {
    tracing::debug!(?error, leader = %leader.id, "no reply to a forwarded proposal");
    WriteError::Final(match error {
        SendError::NotSent => return WriteError::NotLeader(None),
        SendError::Full => Proposed::No.mark(errors::too_many_requests()),
        SendError::Lost => Proposed::Unknown.mark(errors::timeout_due_to_connection_lost()),
        SendError::TimedOut => Proposed::Unknown.mark(errors::timeout()),
    })
}

pub(crate) fn outcome_from_reply(reply: pb::ProposeReply) -> Result<WriteOutcome, WriteError> {
    let response = match reply.result {
        Some(Reply::Put(response)) => CommandResponse::Put(response),
        Some(Reply::DeleteRange(response)) => CommandResponse::Delete(response),
        Some(Reply::Txn(response)) => CommandResponse::Txn(response),
        Some(Reply::Compaction(response)) => CommandResponse::Compact(response),
        Some(Reply::SetClusterVersion(_)) => CommandResponse::SetClusterVersion,
        Some(Reply::LeaseGrant(response)) => CommandResponse::Grant(response),
        Some(Reply::LeaseRevoke(response)) => CommandResponse::Revoke(response),
        Some(Reply::LeaseKeepAlive(response)) => CommandResponse::KeepAlive(response.ttls),
        Some(Reply::Auth(_)) => CommandResponse::Auth,
        Some(Reply::Failure(failure)) => return Err(write_error(&failure)),
        None => return Err(WriteError::Final(Proposed::Unknown.mark(unknown_reply()))),
    };
    let config_revision = ConfigRevision(reply.config_revision);
    Ok(WriteOutcome {
        revision: reply.revision,
        config_revision,
        response,
    })
}

fn write_error(failure: &pb::Failure) -> WriteError {
    let status = status_of(failure);
    // Another leader would respond alike, and a retry would only replace the remedy with a timeout.
    let is_final = matches!(
        reason_of(&status),
        Some(Reason::Importing | Reason::ClusterVersion)
    );
    match failure.proposed() {
        failure::Proposed::No if status.code() == Code::Unavailable && !is_final => {
            WriteError::NotLeader(leader_of(failure))
        }
        failure::Proposed::No => WriteError::Final(Proposed::No.mark(status)),
        failure::Proposed::Unknown => WriteError::Final(Proposed::Unknown.mark(status)),
        failure::Proposed::Refused => WriteError::Final(status),
    }
}

pub(crate) fn status_of(failure: &pb::Failure) -> Status {
    let code = i32::try_from(failure.code).map_or(Code::Unknown, Code::from_i32);
    let status = Status::new(code, failure.message.clone());
    let status = with_encoded_diagnostics(&failure.diagnostics, status);
    match Reason::decode(&failure.reason, &failure.message) {
        Some(reason) => with_reason(reason, status),
        None => status,
    }
}

/// The leader that a failure redirects to, if any.
pub(crate) fn leader_of(failure: &pb::Failure) -> Option<Leader> {
    let known = failure.leader_id != 0 && !failure.leader_peer_addr.is_empty();
    let leader = Leader {
        id: NodeId(failure.leader_id),
        peer_addr: failure.leader_peer_addr.clone(),
    };
    known.then_some(leader)
}

fn unknown_reply() -> Status {
    Status::unknown(
        "skein: unknown kind of response from the leader; run the same version on all nodes",
    )
}
