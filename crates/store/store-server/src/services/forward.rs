//! The `Forward` service on the peer port: the calls that other nodes make to the leader.
//!
//! It checks that the caller belongs to this mesh. It never forwards a call again: if this node is
//! not the leader, the response names the leader.

use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::BoxStream;
use model::MeshId;
use prost::Message;
use rpc::MessageLimits;
use store_api::errors;
use store_api::refusal::encoded_diagnostics;
use store_api::skeinpb as pb;
use store_api::skeinpb::failure;
use store_api::skeinpb::forward_server::{Forward, ForwardServer};
use store_api::skeinpb::propose_reply::Result as Reply;
use store_api::verdict::{Proposed, reason_code};
use store_mvcc::Caller;
use store_raft::{Leader, Member, ReadError, Store, convert};
use tonic::{Request, Response, Status, Streaming};

use crate::forward::client::mesh_of;
use crate::forward::receiver;
use crate::limits::{FORWARD_BYTES_MAX, REPLY_BYTES_MAX};
use crate::membership::autopilot::Liveness;
use crate::membership::changes::MembershipChanges;
use crate::membership::join_handler::{JoinHandler, JoinRejection, member_to_pb};
use crate::request::context::ChangeContext;
use crate::request::error::WriteError;
use crate::request::response::{CommandResponse, WriteOutcome};
use crate::write::{Writer, internal};

/// Serves the other members, and nodes that want to join.
#[derive(Clone)]
pub(crate) struct ForwardService {
    store: Store,
    writer: Writer,
    join_handler: JoinHandler,
    members: MembershipChanges,
    describe: Arc<dyn Fn() -> NodeDescription + Send + Sync>,
    keys: Arc<dyn DataKeyStore>,
}

/// This node's data keys. The store only transports them in sealed form.
pub trait DataKeyStore: Send + Sync + 'static {
    /// Persists the keys that another node sent, and returns all keys that this node then has. May
    /// block.
    ///
    /// # Errors
    /// Why the keys were not stored. The message contains no key material.
    fn share(&self, sealed: &[u8]) -> Result<Vec<u8>, String>;
}

/// Describes this node to a leader that is handling a `MemberAdd` for it.
#[derive(Debug, Clone)]
pub struct NodeDescription {
    /// The node's member record.
    pub node: Member,
    /// Whether the node has committed to bootstrapping a new mesh with other nodes.
    pub is_bootstrapping: bool,
}

impl ForwardService {
    pub(crate) fn new(
        store: Store,
        writer: Writer,
        members: MembershipChanges,
        liveness: Arc<dyn Liveness>,
        describe: Arc<dyn Fn() -> NodeDescription + Send + Sync>,
        keys: Arc<dyn DataKeyStore>,
    ) -> Self {
        let join_handler = JoinHandler::new(store.clone(), liveness);
        Self {
            store,
            writer,
            join_handler,
            members,
            describe,
            keys,
        }
    }

    pub(crate) fn into_server(self) -> ForwardServer<Self> {
        ForwardServer::new(self).with_limits(MessageLimits {
            request: FORWARD_BYTES_MAX,
            ..MessageLimits::default()
        })
    }

    /// Rejects a call for another mesh, which comes from a node with outdated addresses.
    fn check_mesh<T>(&self, request: &Request<T>) -> Result<(), Status> {
        let (theirs, ours) = (mesh_of(request), self.store.mesh_id());
        if theirs.is_some() && theirs == ours {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "skein: this node belongs to mesh {} but the caller to mesh {}; a peer address is \
             out of date",
            mesh_name(ours),
            mesh_name(theirs)
        )))
    }
}

fn mesh_name(mesh: Option<MeshId>) -> String {
    mesh.map_or_else(|| "none".to_owned(), |mesh| mesh.to_string())
}

impl Forward for ForwardService {
    type ProposeManyStream = BoxStream<'static, Result<pb::ProposeManyReply, Status>>;

    async fn propose_many(
        &self,
        request: Request<Streaming<pb::ProposeManyRequest>>,
    ) -> Result<Response<Self::ProposeManyStream>, Status> {
        self.check_mesh(&request)
            .map_err(|status| Proposed::No.mark(status))?;
        let service = Arc::new(self.clone());
        let propose = move |proposal| Arc::clone(&service).propose(proposal);
        let responses = receiver::reply_stream(request.into_inner(), propose);
        Ok(Response::new(responses.boxed()))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> Result<Response<pb::ReadIndexReply>, Status> {
        use pb::read_index_reply::Result as Reply;
        self.check_mesh(&request)?;
        let result = match self.store.read_index().await {
            Ok(index) => Reply::Index(index),
            Err(ReadError::NotLeader { leader }) => Reply::Failure(not_leader(leader)),
            Err(ReadError::Overloaded) => {
                Reply::Failure(failure(&errors::too_many_requests(), failure::Proposed::No))
            }
            Err(ReadError::TimedOut(_)) => {
                Reply::Failure(failure(&errors::timeout(), failure::Proposed::No))
            }
            Err(ReadError::Stopped) => {
                Reply::Failure(failure(&errors::stopped(), failure::Proposed::No))
            }
        };
        Ok(Response::new(pb::ReadIndexReply {
            result: Some(result),
        }))
    }

    async fn join(
        &self,
        request: Request<pb::JoinRequest>,
    ) -> Result<Response<pb::JoinReply>, Status> {
        use pb::join_reply::Result as Reply;
        let result = match self.join_handler.join(request.into_inner()).await {
            Ok(joined) => Reply::Joined(joined),
            Err(JoinRejection::Removed(message)) => Reply::Removed(pb::Removed { message }),
            Err(JoinRejection::NotLeader(leader)) => Reply::Failure(not_leader(leader)),
            Err(JoinRejection::Rejected(status)) => {
                Reply::Failure(failure(&status, failure::Proposed::No))
            }
            Err(JoinRejection::OutcomeUnknown(status)) => {
                Reply::Failure(failure(&status, failure::Proposed::Unknown))
            }
        };
        Ok(Response::new(pb::JoinReply {
            result: Some(result),
        }))
    }

    async fn change_members(
        &self,
        request: Request<pb::ChangeMembersRequest>,
    ) -> Result<Response<pb::ChangeMembersReply>, Status> {
        use pb::change_members_reply::Result as Reply;
        self.check_mesh(&request)?;
        let change = request.into_inner().change.ok_or_else(|| {
            Status::unimplemented(
                "skein: unknown kind of membership change; run the same version on all nodes",
            )
        })?;
        let result = match self.members.change(change).await {
            Ok(changed) => Reply::Changed(changed),
            Err(error) => Reply::Failure(failure_of(error)),
        };
        Ok(Response::new(pb::ChangeMembersReply {
            result: Some(result),
        }))
    }

    /// Needs no mesh check: nothing in the response is secret to a peer.
    async fn introduce(
        &self,
        _: Request<pb::IntroduceRequest>,
    ) -> Result<Response<pb::IntroduceReply>, Status> {
        let NodeDescription {
            node,
            is_bootstrapping,
        } = (self.describe)();
        let mesh_id = self.store.mesh_id().unwrap_or_default();
        Ok(Response::new(pb::IntroduceReply {
            node: Some(member_to_pb(&node, mesh_id)),
            promised: is_bootstrapping,
            version: Some(convert::version_to_pb(self.store.version())),
        }))
    }

    async fn share_keys(
        &self,
        request: Request<pb::DataKeys>,
    ) -> Result<Response<pb::DataKeys>, Status> {
        self.check_mesh(&request)?;
        let (keys, received) = (Arc::clone(&self.keys), request.into_inner().sealed);
        let shared = host::spawn_blocking(move || keys.share(&received)).await;
        let shared = shared.map_err(|error| Status::internal(format!("skein: {error}")))?;
        let sealed =
            shared.map_err(|reason| Status::failed_precondition(format!("skein: {reason}")))?;
        Ok(Response::new(pb::DataKeys {
            sealed: sealed.into(),
        }))
    }
}

impl ForwardService {
    /// Admits and proposes one forwarded proposal.
    async fn propose(self: Arc<Self>, proposal: pb::Proposal) -> pb::ProposeReply {
        let result = match self.propose_checked(proposal).await {
            Ok(written) => {
                let reply = reply(written, self.store.status_watch().borrow().term);
                return limit_size(reply, REPLY_BYTES_MAX);
            }
            Err(error) => failure_of(error),
        };
        pb::ProposeReply {
            result: Some(Reply::Failure(result)),
            ..Default::default()
        }
    }

    async fn propose_checked(
        &self,
        mut proposal: pb::Proposal,
    ) -> Result<WriteOutcome, WriteError> {
        let unknown = |error: convert::ConvertError| {
            let unknown = Status::unimplemented(format!("skein: {error}"));
            WriteError::Final(Proposed::No.mark(unknown))
        };
        let attachment = convert::detach(&mut proposal).map_err(unknown)?;
        let context = attachment.map(|attachment| ChangeContext {
            request: attachment.request,
            is_rollback: attachment.rollback,
        });
        let mut proposal = convert::proposal_from_pb(proposal).map_err(unknown)?;
        // Apart from writes of internal keys, only the leader itself acts as the system caller.
        let is_own_write =
            context.is_none() && internal::is_own_write(&proposal.caller, &proposal.command);
        if proposal.caller == Caller::Internal && !is_own_write {
            proposal.caller = Caller::Anonymous;
        }
        self.writer
            .submit_as_leader(Box::new(proposal), context)
            .await
    }
}

fn reply(outcome: WriteOutcome, term: u64) -> pb::ProposeReply {
    let result = match outcome.response {
        CommandResponse::Put(response) => Reply::Put(response),
        CommandResponse::Delete(response) => Reply::DeleteRange(response),
        CommandResponse::Txn(response) => Reply::Txn(response),
        CommandResponse::Compact(response) => Reply::Compaction(response),
        CommandResponse::SetClusterVersion => Reply::SetClusterVersion(pb::ClusterVersionSet {}),
        CommandResponse::Grant(response) => Reply::LeaseGrant(response),
        CommandResponse::Revoke(response) => Reply::LeaseRevoke(response),
        CommandResponse::KeepAlive(ttls) => Reply::LeaseKeepAlive(pb::LeasesKeptAlive { ttls }),
        CommandResponse::Auth => Reply::Auth(pb::AuthChanged {}),
    };
    pb::ProposeReply {
        revision: outcome.revision,
        config_revision: outcome.config_revision.0,
        term,
        result: Some(result),
    }
}

/// Replaces a reply larger than `max` with an error. An oversized message would close the stream
/// and fail every other proposal on it.
fn limit_size(reply: pb::ProposeReply, max: usize) -> pb::ProposeReply {
    let bytes = reply.encoded_len();
    if bytes <= max {
        return reply;
    }
    let status = Status::resource_exhausted(format!(
        "skein: the command was applied, but its response of {bytes} bytes exceeds the limit of \
         {max} bytes between nodes; read less at a time"
    ));
    pb::ProposeReply {
        result: Some(Reply::Failure(failure(&status, failure::Proposed::Unknown))),
        ..reply
    }
}

fn failure(status: &Status, proposed: failure::Proposed) -> pb::Failure {
    pb::Failure {
        code: u32::try_from(i32::from(status.code())).unwrap_or_default(),
        message: status.message().to_owned(),
        proposed: proposed.into(),
        leader_id: 0,
        leader_peer_addr: String::new(),
        reason: reason_code(status).to_owned(),
        diagnostics: encoded_diagnostics(status),
    }
}

fn failure_of(error: WriteError) -> pb::Failure {
    match error {
        WriteError::NotLeader(leader) => not_leader(leader),
        WriteError::Final(status) => {
            let proposed = match Proposed::of(&status) {
                Some(Proposed::No) => failure::Proposed::No,
                Some(Proposed::Unknown) => failure::Proposed::Unknown,
                None => failure::Proposed::Refused,
            };
            failure(&status, proposed)
        }
    }
}

/// The failure that redirects the caller to the leader, if one is known. Nothing was proposed.
fn not_leader(leader: Option<Leader>) -> pb::Failure {
    let nothing_done = failure(&errors::leader_changed(), failure::Proposed::No);
    match leader {
        Some(leader) => pb::Failure {
            leader_id: leader.id.0,
            leader_peer_addr: leader.peer_addr,
            ..nothing_done
        },
        None => nothing_done,
    }
}

#[cfg(test)]
mod tests {
    use model::reason::Reason;
    use store_api::refusal::{ConfigDiagnostic, config_refused, diagnostics_of};
    use store_api::verdict::with_reason;
    use store_api::write_id;
    use store_mvcc::CommandError;

    use super::*;
    use crate::forward::client::outcome_from_reply;
    use crate::request::response::command_error;

    /// The error that a follower returns, unless it looks for another leader.
    fn at_follower(failure: pb::Failure) -> Option<Status> {
        let reply = pb::ProposeReply {
            result: Some(Reply::Failure(failure)),
            ..Default::default()
        };
        match outcome_from_reply(reply).unwrap_err() {
            WriteError::Final(status) => Some(status),
            WriteError::NotLeader(_) => None,
        }
    }

    #[test]
    fn a_reason_reaches_the_follower_whatever_its_text() {
        let forward = |status| at_follower(failure_of(WriteError::Final(status)));
        let unavailable = || Proposed::No.mark(Status::unavailable("reworded"));
        for reason in [Reason::Importing, Reason::ClusterVersion] {
            let status = forward(with_reason(reason, unavailable())).unwrap();
            assert_eq!(reason_code(&status), reason.code());
        }
        assert!(forward(unavailable()).is_none());
    }

    #[test]
    fn the_diagnostics_of_a_refused_config_reach_the_follower() {
        let sent = [ConfigDiagnostic {
            text: "reworded".to_owned(),
            referrer: Some("VirtualHost/a: filters[0]".to_owned()),
        }];
        let status = config_refused(Reason::InvalidConfig, &sent, usize::MAX);
        let forwarded = at_follower(failure_of(WriteError::Final(status))).unwrap();
        assert_eq!(diagnostics_of(&forwarded), sent);
    }

    #[test]
    fn the_sentences_that_0_6_reads_give_the_same_reasons_without_a_code() {
        for (status, reason) in [
            (command_error(&CommandError::Importing), Reason::Importing),
            (command_error(&CommandError::RepeatedId), Reason::IdRepeated),
            (command_error(&CommandError::ExpiredId), Reason::IdExpired),
            (write_id::cancelled(), Reason::WriteCancelled),
            (
                crate::write::key_policies::author_required(),
                Reason::AuthorRequired,
            ),
        ] {
            let mut failure = failure_of(WriteError::Final(status));
            assert_eq!(std::mem::take(&mut failure.reason), reason.code());
            assert_eq!(reason_code(&at_follower(failure).unwrap()), reason.code());
        }
    }

    #[test]
    fn an_oversized_reply_fails_only_its_own_proposal() {
        let response = pb::ProposeReply {
            revision: 7,
            result: Some(Reply::Put(store_api::etcdserverpb::PutResponse::default())),
            ..Default::default()
        };
        let bytes = response.encoded_len();
        assert_eq!(limit_size(response.clone(), bytes), response);
        let limited = limit_size(response, bytes - 1);
        let Some(Reply::Failure(failure)) = limited.result else {
            panic!("{limited:?}");
        };
        // The command was applied, so it must not be retried.
        assert_eq!(failure.proposed(), failure::Proposed::Unknown);
        assert!(failure.message.contains("read less"), "{}", failure.message);
    }
}
