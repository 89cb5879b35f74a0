//! etcd's Cluster service: lists the members, and sends membership changes to the leader.
//!
//! A change is retried only if it was certainly not made. The leader validates it in
//! [`MembershipChanges`].

use std::sync::Arc;

use model::NodeId;
use store_api::errors;
use store_api::etcdserverpb as pb;
use store_api::etcdserverpb::cluster_server::Cluster;
use store_api::skeinpb::ChangedMembers;
use store_api::skeinpb::change_members_request::Change;
use store_api::verdict::Proposed;
use store_raft::{Role, Store};
use tokio::time::{Instant, timeout_at};
use tonic::metadata::MetadataMap;
use tonic::{Request, Response, Status};

use crate::forward::client::LeaderClient;
use crate::limits::Limits;
use crate::membership::changes::{MembershipChanges, list};
use crate::membership::removal::MemberRemoval;
use crate::read::Reader;
use crate::request::deadline::LeaderDeadline;
use crate::request::error::WriteError;
use crate::request::header::HeaderBuilder;

#[derive(Clone)]
pub(crate) struct ClusterService {
    pub(crate) store: Store,
    pub(crate) reader: Reader,
    pub(crate) members: MembershipChanges,
    pub(crate) leader: Arc<LeaderClient>,
    pub(crate) headers: HeaderBuilder,
    pub(crate) limits: Limits,
    pub(crate) removal: Option<Arc<dyn MemberRemoval>>,
}

impl ClusterService {
    /// Membership is not part of the key space, so the header has no revision, as in etcd.
    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(self.headers.at(0))
    }

    /// Makes a change on the current leader, local or remote.
    pub(crate) async fn change(
        &self,
        metadata: &MetadataMap,
        change: Change,
    ) -> Result<ChangedMembers, Status> {
        let leader_deadline = LeaderDeadline::of(metadata, &self.limits);
        let deadline = Instant::now() + self.limits.request_deadline;
        let mut status = self.store.status_watch();
        loop {
            let (role, leader) = {
                let status = status.borrow_and_update();
                (status.role, status.leader.clone())
            };
            let attempt = match (role, &leader) {
                (Role::Stopped, _) => return Err(Proposed::No.mark(errors::stopped())),
                (Role::Leader, _) => self.members.change(change.clone()).await,
                (_, Some(leader)) => {
                    let change = change.clone();
                    self.leader.change_members(leader, change, deadline).await
                }
                (_, None) => Err(WriteError::NotLeader(None)),
            };
            match attempt {
                Ok(changed) => return Ok(changed),
                Err(WriteError::Final(status)) => return Err(status),
                Err(WriteError::NotLeader(_)) if !leader_deadline.is_expired() => {}
                Err(WriteError::NotLeader(_)) if leader.is_none() => {
                    return Err(Proposed::No.mark(errors::no_leader()));
                }
                Err(WriteError::NotLeader(_)) => {
                    return Err(Proposed::No.mark(errors::timeout()));
                }
            }
            let leader_change = status.wait_for(|now| (now.role, &now.leader) != (role, &leader));
            let _ = timeout_at(leader_deadline.next_attempt(), leader_change).await;
        }
    }
}

impl Cluster for ClusterService {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        if request.get_ref().linearizable {
            let leader_deadline = LeaderDeadline::of(request.metadata(), &self.limits);
            self.reader.linearizable(leader_deadline).await?;
        }
        let members = list(&self.store);
        let header = self.header();
        Ok(Response::new(pb::MemberListResponse { header, members }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let changed = self.change(&metadata, Change::Add(request)).await?;
        Ok(Response::new(pb::MemberAddResponse {
            header: self.header(),
            member: changed.added,
            members: changed.members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let members = match &self.removal {
            Some(removal) => {
                removal.remove(NodeId(request.id)).await?;
                // A node that removes itself may never receive that change.
                let mut members = list(&self.store);
                members.retain(|member| member.id != request.id);
                members
            }
            None => {
                self.change(&metadata, Change::Remove(request))
                    .await?
                    .members
            }
        };
        let header = self.header();
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let changed = self.change(&metadata, Change::Update(request)).await?;
        Ok(Response::new(pb::MemberUpdateResponse {
            header: self.header(),
            members: changed.members,
        }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        let (metadata, _, request) = request.into_parts();
        let changed = self.change(&metadata, Change::Promote(request)).await?;
        Ok(Response::new(pb::MemberPromoteResponse {
            header: self.header(),
            members: changed.members,
        }))
    }
}
