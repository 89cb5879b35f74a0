//! Membership changes that an operator requests, validated and made by the leader.
//!
//! As in etcd, a change that would lose the quorum is rejected. Unlike in etcd, a node must be
//! running before it is added, because its id comes from its data directory.

use std::sync::Arc;
use std::time::Duration;

use model::{HostPort, MeshId, NodeId, Version};
use store_api::errors;
use store_api::etcdserverpb as etcd;
use store_api::skeinpb as pb;
use store_api::skeinpb::change_members_request::Change;
use store_api::verdict::Proposed;
use store_raft::{Member, MembershipError, RaftStatus, Role, Store, VoterProblem, convert};
use tls::Dialer;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::Status;

use crate::forward::client::{RESPONSE_TIMEOUT, client, connect};
use crate::membership::autopilot::{
    Liveness, MemberState, caught_up, is_healthy, is_responsive, keeps_quorum_without,
};
use crate::membership::cluster_version::ClusterVersion;
use crate::membership::join_handler::check_unique;
use crate::request::error::WriteError;

/// How long to wait for voters to respond before a change is validated. A new leader has not heard
/// from them yet.
const VOTER_RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// How much longer to wait while a voter is unconfirmed, which takes an fsync after an election.
const VERDICT_TIMEOUT: Duration = Duration::from_secs(2);

/// Makes membership changes on the leader. Cheap to clone.
#[derive(Clone)]
pub(crate) struct MembershipChanges {
    store: Store,
    liveness: Arc<dyn Liveness>,
    versions: ClusterVersion,
    /// Serializes changes: two that are each safe can lose the quorum together.
    serial: Arc<Mutex<()>>,
}

impl MembershipChanges {
    pub(crate) fn new(store: Store, liveness: Arc<dyn Liveness>) -> Self {
        let versions = ClusterVersion::new(store.clone(), liveness.clone());
        Self {
            store,
            liveness,
            versions,
            serial: Arc::default(),
        }
    }

    /// Makes the change if this node is the leader, and returns once it is committed.
    pub(crate) async fn change(&self, change: Change) -> Result<pb::ChangedMembers, WriteError> {
        let _guard = self.serial.lock().await;
        let status = self.settled_status().await;
        match status.role {
            Role::Leader if status.quorum => {}
            Role::Leader => return Err(not_proposed(errors::unhealthy())),
            _ => return Err(WriteError::NotLeader(status.leader)),
        }
        let added = match change {
            Change::Add(add) => Some(self.add(&status, &add).await?),
            Change::Remove(remove) => {
                self.remove(&status, NodeId(remove.id)).await?;
                None
            }
            Change::Update(update) => {
                self.update(&status, &update).await?;
                None
            }
            Change::Promote(promote) => {
                self.promote(&status, NodeId(promote.id)).await?;
                None
            }
        };
        let members = list(&self.store);
        let is_tls = self.store.peer_tls().is_some();
        let added = added.map(|added| to_etcd(&added, true, is_tls));
        Ok(pb::ChangedMembers { added, members })
    }

    /// The Raft status once all voters that are not known to be dead are healthy, or after a
    /// timeout.
    async fn settled_status(&self) -> RaftStatus {
        let mut statuses = self.store.status_watch();
        let is_settled = |status: &RaftStatus| {
            let is_known =
                |id| is_healthy(status, id) || self.liveness.state(id) == MemberState::Dead;
            let all = || status.voters.iter().all(|voter| is_known(voter.id));
            status.role != Role::Leader || (status.quorum && all())
        };
        // The validation reports unresponsive voters and a stopped store.
        let _ = timeout(VOTER_RESPONSE_TIMEOUT, statuses.wait_for(is_settled)).await;
        let is_judged = |status: &RaftStatus| {
            let is_pending = status
                .unhealthy
                .values()
                .any(|it| *it == VoterProblem::Unconfirmed);
            is_settled(status) || !status.quorum || !is_pending
        };
        let _ = timeout(VERDICT_TIMEOUT, statuses.wait_for(is_judged)).await;
        self.store.status()
    }

    /// Adds the node that is running at the address. A member that is only announced would count
    /// towards the quorum before it can respond, and its id is not known yet. The node starts as a
    /// learner, and the autopilot promotes it once it has caught up and is alive in gossip.
    async fn add(
        &self,
        status: &RaftStatus,
        request: &etcd::MemberAddRequest,
    ) -> Result<Member, WriteError> {
        let peer_addr = peer_address(&request.peer_ur_ls).map_err(not_proposed)?;
        if status.members().any(|member| member.peer_addr == peer_addr) {
            return Err(not_proposed(errors::peer_url_exists()));
        }
        let node = describe_node(self.store.peer_tls(), &peer_addr)
            .await
            .map_err(not_proposed)?;
        let version = node.version.map(convert::version_from_pb).transpose();
        let version = version.map_err(|error| rejected(&error.to_string()))?;
        let own_mesh = status.mesh_id.unwrap_or_default();
        let member = joinable(node, &peer_addr, own_mesh).map_err(not_proposed)?;
        if status.member(member.id).is_some() {
            return Err(not_proposed(errors::member_exists()));
        }
        check_unique(status, &member, |id| self.liveness.state(id))
            .map_err(|reason| rejected(&reason))?;
        let compatible = self.versions.check_node(version.unwrap_or(Version::FIRST));
        compatible.map_err(|reason| rejected(&reason))?;
        self.store
            .add_learner(member.clone())
            .await
            .map_err(failed)?;
        Ok(member)
    }

    async fn remove(&self, status: &RaftStatus, id: NodeId) -> Result<(), WriteError> {
        check_remove(status, id).map_err(not_proposed)?;
        if id == status.id {
            // The next leader removes this member, so the cluster keeps serving.
            self.store.transfer_leadership(None).await.map_err(failed)?;
            return Err(WriteError::NotLeader(self.store.status().leader));
        }
        self.store.remove(id).await.map_err(failed)
    }

    async fn promote(&self, status: &RaftStatus, id: NodeId) -> Result<(), WriteError> {
        let changed = match check_promote(status, id).map_err(not_proposed)? {
            Some(predecessor) => self.store.replace_voter(predecessor, id).await,
            None => self.store.promote(id).await,
        };
        changed.map_err(failed)
    }

    async fn update(
        &self,
        status: &RaftStatus,
        request: &etcd::MemberUpdateRequest,
    ) -> Result<(), WriteError> {
        let Some(member) = status.member(NodeId(request.id)) else {
            return Err(not_proposed(errors::member_not_found()));
        };
        let peer_addr = peer_address(&request.peer_ur_ls).map_err(not_proposed)?;
        let mut others = status.members().filter(|other| other.id != member.id);
        if others.any(|other| other.peer_addr == peer_addr) {
            return Err(not_proposed(errors::peer_url_exists()));
        }
        let member = Member {
            peer_addr,
            ..member.clone()
        };
        self.store.update_member(member).await.map_err(failed)
    }
}

fn not_proposed(status: Status) -> WriteError {
    WriteError::Final(Proposed::No.mark(status))
}

fn rejected(reason: &str) -> WriteError {
    not_proposed(Status::failed_precondition(format!("skein: {reason}")))
}

fn failed(error: MembershipError) -> WriteError {
    match error {
        MembershipError::NotLeader { leader } => WriteError::NotLeader(leader),
        MembershipError::AlreadyFormed(text) | MembershipError::Rejected(text) => rejected(&text),
        MembershipError::TimedOut(_) => {
            WriteError::Final(Proposed::Unknown.mark(errors::timeout()))
        }
        MembershipError::Stopped => not_proposed(errors::stopped()),
    }
}

/// Parses the single peer URL of a request, `http://HOST:PORT` or `https://HOST:PORT`.
pub(crate) fn peer_address(urls: &[String]) -> Result<String, Status> {
    let [url] = urls else {
        return Err(errors::member_bad_urls());
    };
    let address = url
        .strip_prefix("http://")
        .or_else(|| url.strip_prefix("https://"))
        .and_then(|address| address.parse::<HostPort>().ok())
        .filter(|address| !address.host().is_wildcard() && address.port() != 0);
    address
        .map(|address| address.to_string())
        .ok_or_else(errors::member_bad_urls)
}

/// Requests the identity of the node at `peer_addr`.
async fn describe_node(
    tls: Option<&Dialer>,
    peer_addr: &str,
) -> Result<pb::IntroduceReply, Status> {
    let unreachable = |reason: &str| {
        Status::failed_precondition(format!(
            "skein: no node that could become a member responds at {peer_addr} ({reason}); start \
             it with `skein node --join …`, which also adds it"
        ))
    };
    let mut forward = client(connect(peer_addr, tls)?);
    let reply = timeout(RESPONSE_TIMEOUT, forward.introduce(pb::IntroduceRequest {})).await;
    let reply = reply.map_err(|_| unreachable("no response"))?;
    let reply = reply.map_err(|status| unreachable(status.message()))?;
    Ok(reply.into_inner())
}

/// Checks that the node can join, and returns its member record.
pub(crate) fn joinable(
    reply: pb::IntroduceReply,
    peer_addr: &str,
    own_mesh: MeshId,
) -> Result<Member, Status> {
    let node = reply.node.unwrap_or_default();
    let rejected = |reason: String| {
        let text = format!("skein: the node at {peer_addr} {reason}");
        Err(Status::failed_precondition(text))
    };
    if node.mesh_id == own_mesh.0 {
        return rejected(
            "is a former member of this mesh, and ids are never reused; move its data directory \
             aside, and start it with `skein node --join …`"
                .to_owned(),
        );
    }
    if node.mesh_id != 0 {
        let mesh = MeshId(node.mesh_id);
        return rejected(format!(
            "belongs to mesh {mesh}, and meshes never merge; move its data directory aside first"
        ));
    }
    if reply.promised {
        return rejected(
            "is bootstrapping a mesh with other nodes; start it with an empty data directory and \
             without --bootstrap-expect"
                .to_owned(),
        );
    }
    if node.peer_addr != peer_addr {
        let advertised = node.peer_addr;
        return rejected(format!(
            "advertises the address {advertised}; add it with that address"
        ));
    }
    Ok(Member {
        id: NodeId(node.node_id),
        name: node.name,
        peer_addr: node.peer_addr,
        client_addr: node.client_addr,
    })
}

/// Checks that a quorum of the remaining voters is healthy.
fn check_remove(status: &RaftStatus, id: NodeId) -> Result<(), Status> {
    if status.member(id).is_none() {
        return Err(errors::member_not_found());
    }
    if !status.voters.iter().any(|voter| voter.id == id) {
        return Ok(());
    }
    if !keeps_quorum_without(status, id) {
        return Err(errors::member_not_enough_started());
    }
    Ok(())
}

/// Checks that the learner can be promoted, and returns the voter that it replaces, if any. A voter
/// of the same name is the same node before it lost its disk. Keeping both would raise the quorum
/// without adding a node.
fn check_promote(status: &RaftStatus, id: NodeId) -> Result<Option<NodeId>, Status> {
    let learner = status.member(id).ok_or_else(errors::member_not_found)?;
    if status.voters.iter().any(|voter| voter.id == id) {
        return Err(errors::member_not_learner());
    }
    if !caught_up(status, id) {
        return Err(errors::learner_not_ready());
    }
    let name = &learner.name;
    match status.voters.iter().find(|voter| voter.name == *name) {
        Some(voter) if is_responsive(status, voter.id) => {
            Err(Status::failed_precondition(format!(
                "skein: the voter {} is also named {name} and is responding; stop or remove one \
                 of the two",
                voter.id
            )))
        }
        predecessor => Ok(predecessor.map(|voter| voter.id)),
    }
}

/// All members in etcd's form: voters, then learners.
pub(crate) fn list(store: &Store) -> Vec<etcd::Member> {
    let (status, is_tls) = (store.status(), store.peer_tls().is_some());
    let voters = status.voters.iter();
    let voters = voters.map(|voter| to_etcd(voter, false, is_tls));
    let learners = status.learners.iter();
    let learners = learners.map(|learner| to_etcd(learner, true, is_tls));
    voters.chain(learners).collect()
}

/// Either all members use TLS on the peer port or none does, so this node's setting applies.
fn to_etcd(member: &Member, is_learner: bool, is_tls: bool) -> etcd::Member {
    let scheme = if is_tls { "https" } else { "http" };
    etcd::Member {
        id: member.id.0,
        name: member.name.clone(),
        peer_ur_ls: vec![format!("{scheme}://{}", member.peer_addr)],
        client_ur_ls: vec![client_url(&member.client_addr)],
        is_learner,
    }
}

/// The URL for a client address. A TLS address already has its scheme.
fn client_url(address: &str) -> String {
    if address.contains("://") {
        address.to_owned()
    } else {
        format!("http://{address}")
    }
}

#[cfg(test)]
mod tests;
