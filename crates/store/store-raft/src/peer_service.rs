//! The Raft service on the peer port: incoming calls from other members.
//!
//! It checks the mesh id, the target id and the follower's lease, receives snapshots, and passes
//! the calls to openraft or the corruption check.

use std::sync::{Arc, OnceLock};

use futures_util::stream::{self, BoxStream};
use futures_util::{Stream, StreamExt};
use lifecycle::Shutdown;
use model::NodeId;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::error::{Fatal, RaftError};
use openraft::raft::{AppendEntriesRequest, VoteResponse};
use rpc::MessageLimits;
use store_api::skeinpb as pb;
use store_api::skeinpb::raft_server::{Raft as RaftCalls, RaftServer};
use store_disk::SnapshotStore;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tonic::{Request, Response, Status, Streaming};

use crate::corruption_check::digest::{digest_from_pb, digest_to_pb};
use crate::corruption_check::rounds::PAST_CHECKPOINT;
use crate::corruption_check::{IntegrityMonitor, repair};
use crate::election::follower_lease;
use crate::election::leader_liveness::LeaderLiveness;
use crate::log::LogStore;
use crate::provisional::Mark;
use crate::reversion::divergence::LeaderCheck;
use crate::state_machine::Raft;
use crate::transport::acks::NO_QUORUM_KEY;
use crate::transport::{Links, RAFT_MESSAGE_MAX};
use crate::types::{Types, VoteId};
use crate::{snapshot, wire};

/// Serves other members' Raft calls. Created by
/// [`Store::peer_service`](crate::Store::peer_service).
#[derive(Clone)]
pub struct PeerService {
    raft: Raft,
    links: Arc<Links>,
    liveness: Arc<LeaderLiveness>,
    snapshots: SnapshotStore,
    leaders: LeaderCheck,
    log: LogStore,
    monitor: Arc<IntegrityMonitor>,
    /// Requested when the append streams must end.
    close_streams: Shutdown,
    /// Only one snapshot is received at a time. A second sender must retry.
    receiving: Arc<Semaphore>,
}

impl PeerService {
    pub(crate) fn new(
        raft: Raft,
        links: Arc<Links>,
        liveness: Arc<LeaderLiveness>,
        log: LogStore,
        monitor: Arc<IntegrityMonitor>,
        close_streams: Shutdown,
    ) -> Self {
        Self {
            snapshots: log.snapshots(),
            log: log.clone(),
            leaders: LeaderCheck {
                raft: raft.clone(),
                log,
                monitor: links.reversion.clone(),
            },
            raft,
            links,
            liveness,
            monitor,
            close_streams,
            receiving: Arc::new(Semaphore::new(1)),
        }
    }

    pub(crate) fn into_server(self) -> RaftServer<Self> {
        RaftServer::new(self).with_limits(MessageLimits {
            request: RAFT_MESSAGE_MAX,
            answer: RAFT_MESSAGE_MAX,
        })
    }

    fn checked<T>(&self, request: Request<T>) -> Result<T, Status> {
        self.links.identity.check(request.metadata())?;
        Ok(request.into_inner())
    }

    /// Returns openraft while it is running. After it stops, it would log an error for every call,
    /// and the other members keep calling.
    fn running(&self) -> Result<&Raft, Status> {
        match &self.raft.metrics().borrow_watched().running_state {
            Ok(()) => Ok(&self.raft),
            Err(fatal) => Err(fatal_status(fatal)),
        }
    }

    /// Like `checked`, for a call from a leader.
    fn checked_append<T>(&self, request: Request<T>) -> Result<T, Status> {
        self.links.identity.check(request.metadata())?;
        self.leaders.compare_sample(request.metadata());
        Ok(request.into_inner())
    }

    /// Responds to a vote request, or to a pre-vote request.
    async fn respond_to_candidate(
        &self,
        request: Request<pb::VoteRequest>,
        is_pre_vote: bool,
    ) -> Result<Response<pb::VoteReply>, Status> {
        self.links.identity.check(request.metadata())?;
        let reversion = &self.links.reversion;
        reversion.receive_call(request.metadata(), &self.links.evidence);
        let message = request.into_inner();
        let own = self.raft.metrics().borrow_watched().vote;
        let request = wire::vote_request_from_pb(&message, own)?;
        let candidate = request.vote.leader_id.node_id;
        self.links.received(candidate, &message);
        let (raft, lease) = (self.running()?, self.links.timings.election_min);
        let response = match follower_lease::reject_vote(raft, &self.liveness, lease, &request) {
            Some(refusal) => refusal,
            None if !reversion.may_support(request.last_log_id) => {
                VoteResponse::new(own, None, false)
            }
            None if is_pre_vote && self.must_wait(candidate) => VoteResponse::new(own, None, false),
            None if is_pre_vote => raft.pre_vote(request).await.map_err(raft_error_status)?,
            None => raft.vote(request).await.map_err(raft_error_status)?,
        };
        let mut response = self.respond(candidate, wire::vote_reply_to_pb(&response));
        reversion.attach(candidate, response.metadata_mut());
        Ok(response)
    }

    /// Whether `candidate` would abort an election that may still succeed. One that this member cannot
    /// call does not know of its campaign, and would be the worse leader.
    fn must_wait(&self, candidate: NodeId) -> bool {
        let is_unreachable = self
            .links
            .evidence
            .peers
            .borrow()
            .get(&candidate)
            .is_some_and(|it| it.is_failing);
        self.log.election.is_in_progress() || (is_unreachable && self.links.awaits_votes())
    }

    /// Counts `message` as sent to a member, and makes it a response.
    fn respond<T: prost::Message>(&self, to: NodeId, message: T) -> Response<T> {
        self.links.sent(to, &message);
        Response::new(message)
    }
}

fn raft_error_status<E: std::error::Error>(error: RaftError<Types, E>) -> Status {
    Status::unavailable(format!("skein: raft failed to handle the request: {error}"))
}

fn fatal_status(fatal: &Fatal<Types>) -> Status {
    Status::unavailable(format!("skein: raft has stopped: {fatal}"))
}

impl RaftCalls for PeerService {
    type StreamAppendStream = BoxStream<'static, Result<pb::AppendEntriesReply, Status>>;
    type FetchStateStream = BoxStream<'static, Result<pb::SnapshotChunk, Status>>;

    async fn append_entries(
        &self,
        request: Request<pb::AppendEntriesRequest>,
    ) -> Result<Response<pb::AppendEntriesReply>, Status> {
        let quorum_lost = request.metadata().contains_key(NO_QUORUM_KEY);
        let tail = self.leaders.tail_for(request.metadata());
        let number = Mark::number_in(request.metadata());
        let request = read_append(&self.leaders, &self.links, self.checked_append(request)?)?;
        let leader = request.vote.leader_id;
        self.liveness.report_quorum(leader, quorum_lost);
        record_contact(&self.liveness, &request);
        self.log.election.record_heartbeat(request.vote);
        // An open period must be known before any later vote. Only a current leader may close one.
        let (periods, mark) = (&self.links.provisional, Mark { leader, number });
        if mark.is_open() {
            periods.record(mark);
        }
        let raft = self.running()?;
        // A heartbeat's response only shows that this member has voted for no later leader.
        let result = if request.entries.is_empty() && self.log.election.is_saving(request.vote) {
            Ok(request.prev_log_id)
        } else {
            raft.append_entries(request)
                .await
                .map_err(raft_error_status)?
        };
        if result.is_ok() {
            periods.record(mark);
        }
        let mut response = self.respond(leader.node_id, wire::append_reply_to_pb(result));
        *response.metadata_mut() = tail;
        periods.report(response.metadata_mut());
        Ok(response)
    }

    async fn stream_append(
        &self,
        request: Request<Streaming<pb::AppendEntriesRequest>>,
    ) -> Result<Response<Self::StreamAppendStream>, Status> {
        let requests = self.checked_append(request)?;
        let caller = Arc::new(AppendStream {
            leaders: self.leaders.clone(),
            liveness: self.liveness.clone(),
            links: self.links.clone(),
            id: OnceLock::new(),
        });
        let requests = incoming(requests, caller.clone(), self.close_streams.clone());
        let responses = self.running()?.stream_append(requests);
        let replies = responses.map(move |response| match response {
            Ok(response) => {
                let reply = wire::append_reply_to_pb(response);
                if let Some(leader) = caller.id.get() {
                    caller.links.sent(*leader, &reply);
                }
                Ok(reply)
            }
            Err(fatal) => Err(fatal_status(&fatal)),
        });
        Ok(Response::new(replies.boxed()))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        self.respond_to_candidate(request, false).await
    }

    async fn pre_vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteReply>, Status> {
        self.respond_to_candidate(request, true).await
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::InstallSnapshotReply>, Status> {
        let chunks = self.checked(request)?;
        let raft = self.running()?;
        let _receiving = self.receiving.try_acquire().map_err(|_| {
            Status::resource_exhausted("skein: another snapshot is being received; try again later")
        })?;
        let sender = Arc::new(OnceLock::new());
        let (links, from) = (self.links.clone(), sender.clone());
        let chunks = chunks.map(move |chunk| {
            if let (Ok(chunk), Some(from)) = (&chunk, from.get()) {
                links.received(*from, chunk);
            }
            chunk
        });
        let (liveness, from) = (self.liveness.clone(), sender.clone());
        let on_chunk = move |vote: &VoteId| {
            from.get_or_init(|| vote.leader_id.node_id);
            liveness.record_contact(vote.leader_id);
        };
        let received = snapshot::receive(chunks, &self.snapshots, on_chunk).await;
        if let (Err(_), Some(sender)) = (&received, sender.get()) {
            self.links.receive_failed(*sender);
        }
        let (vote, snapshot) = received?;
        self.leaders.check(
            &vote,
            snapshot.meta.last_log_id,
            *snapshot.meta.last_membership.log_id(),
        )?;
        let response = raft
            .install_full_snapshot(vote, snapshot)
            .await
            .map_err(|fatal| fatal_status(&fatal))?;
        let vote = Some(wire::vote_to_pb(&response.vote));
        Ok(Response::new(pb::InstallSnapshotReply { vote }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderReply>, Status> {
        let mut request = wire::transfer_from_pb(&self.checked(request)?)?;
        if self.log.last_id().as_ref() >= request.last_log_id() {
            // openraft would give up if a slow disk takes over an election timeout to sync the entries.
            // There is no need to wait, because the vote is written after them.
            request = openraft::raft::TransferLeaderRequest::new(
                *request.from_leader(),
                *request.to_node_id(),
                None,
            );
        }
        if self.monitor.is_corrupt() {
            return Err(corrupt_status());
        }
        let response = self
            .running()?
            .handle_transfer_leader(request)
            .await
            .map_err(|fatal| fatal_status(&fatal))?;
        Ok(Response::new(wire::transfer_reply_to_pb(response)))
    }

    async fn digest_state(
        &self,
        request: Request<pb::DigestStateRequest>,
    ) -> Result<Response<pb::DigestStateReply>, Status> {
        let index = self.checked(request)?.index;
        // The caller sets the timeout.
        let digest = self.monitor.digests().wait_for(index).await;
        let digest = digest.ok_or_else(|| Status::out_of_range(PAST_CHECKPOINT))?;
        let digest = Some(digest_to_pb(&digest));
        Ok(Response::new(pb::DigestStateReply { digest }))
    }

    async fn judge_state(
        &self,
        request: Request<pb::JudgeStateRequest>,
    ) -> Result<Response<pb::JudgeStateReply>, Status> {
        use pb::judge_state_request::Verdict;
        self.links.identity.check(request.metadata())?;
        let evidence = &self.links.evidence;
        evidence.receive(request.metadata(), Instant::now());
        let caller = (self.links.reversion).receive_call(request.metadata(), evidence);
        match request.into_inner().verdict {
            Some(Verdict::Agreed(digest)) => {
                if let Some(digest) = digest_from_pb(Some(digest)) {
                    self.monitor.on_majority(digest).await;
                }
            }
            Some(Verdict::Undecided(text)) => self.monitor.on_no_majority(text),
            None => {}
        }
        let mut response = Response::new(pb::JudgeStateReply {});
        evidence.attach(response.metadata_mut());
        if let Some(caller) = caller {
            self.links.reversion.attach(caller, response.metadata_mut());
        }
        Ok(response)
    }

    async fn fetch_state(
        &self,
        request: Request<pb::FetchStateRequest>,
    ) -> Result<Response<Self::FetchStateStream>, Status> {
        self.checked(request)?;
        if self.monitor.is_corrupt() {
            return Err(corrupt_status());
        }
        let vote = self.raft.metrics().borrow_watched().vote;
        let chunks = repair::chunks(&vote, self.monitor.digests().state()).map(Ok);
        Ok(Response::new(chunks.boxed()))
    }
}

fn corrupt_status() -> Status {
    Status::unavailable("skein: this member's state is corrupt; try another member")
}

/// Records the leader's liveness and commit index from an append request.
fn record_contact(liveness: &LeaderLiveness, request: &AppendEntriesRequest<Types>) {
    liveness.record_contact(request.vote.leader_id);
    if let Some(committed) = request.leader_commit {
        liveness.record_commit(committed.index);
    }
}

/// Decodes and checks an append request, and counts it as received from its leader.
fn read_append(
    leaders: &LeaderCheck,
    links: &Links,
    message: pb::AppendEntriesRequest,
) -> Result<AppendEntriesRequest<Types>, Status> {
    let vote = wire::vote_from_pb(message.vote.as_ref())?;
    links.received(vote.leader_id.node_id, &message);
    let mut request = wire::append_from_pb(message)?;
    let ids = request.entries.iter().map(|entry| entry.log_id);
    leaders.check(&vote, request.leader_commit, ids.chain(request.prev_log_id))?;
    // A reverted leader can pass on its predecessor's commit position without having those entries.
    // openraft would count the leader's own entries at those indexes as applied.
    if !planted::is(planted::Bug::InheritedCommit) {
        (request.leader_commit).take_if(|commit| commit.leader_id < vote.leader_id);
    }
    Ok(request)
}

/// An incoming append stream.
struct AppendStream {
    leaders: LeaderCheck,
    liveness: Arc<LeaderLiveness>,
    links: Arc<Links>,
    /// The leader's id, known after its first request.
    id: OnceLock<NodeId>,
}

impl Drop for AppendStream {
    /// When a connection is lost, its calls are dropped without reading an error. This only makes
    /// the follower check whether the leader's port is closed, so a needless signal is harmless.
    fn drop(&mut self) {
        self.liveness.connection_broke();
    }
}

/// The requests on a stream, until it ends, a request is malformed, or this node shuts down. A
/// stream that fails suggests that the sender died.
fn incoming(
    requests: Streaming<pb::AppendEntriesRequest>,
    caller: Arc<AppendStream>,
    mut close_streams: Shutdown,
) -> impl Stream<Item = AppendEntriesRequest<Types>> + Send + 'static {
    let ending = async move { close_streams.requested().await };
    let requests = Box::pin(requests.take_until(ending));
    stream::unfold((requests, caller), |(mut requests, caller)| async move {
        match requests.next().await.transpose() {
            Ok(Some(request)) => {
                let request = read_append(&caller.leaders, &caller.links, request)
                    .inspect_err(|error| tracing::error!(%error, "rejected an append request"))
                    .ok()?;
                caller.id.get_or_init(|| request.vote.leader_id.node_id);
                record_contact(&caller.liveness, &request);
                Some((request, (requests, caller)))
            }
            Ok(None) => None,
            Err(status) => {
                tracing::debug!(%status, "the leader's append stream failed");
                caller.liveness.connection_broke();
                if let Some(leader) = caller.id.get() {
                    caller.links.receive_failed(*leader);
                }
                None
            }
        }
    })
}
