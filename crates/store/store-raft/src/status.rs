//! The status that a store reports: role, leader, members, progress and errors.

pub(crate) mod counters;
pub(crate) mod integrity;
pub(crate) mod stall;
pub(crate) mod voter_problem;

use std::collections::BTreeMap;
use std::sync::Arc;

use model::{MeshId, NodeId};
use openraft::RaftMetrics;

use self::voter_problem::VoterProblem;
use crate::recovery::{Recovery, RecoverySource};
use crate::status::stall::Stall;
use crate::types::{MemberInfo, StoredMembership, Types};

/// A member of the store cluster, as recorded in the membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// The node id, generated with its data directory.
    pub id: NodeId,
    /// The human-readable name.
    pub name: String,
    /// `HOST:PORT` of its peer port.
    pub peer_addr: String,
    /// `HOST:PORT` of its client port.
    pub client_addr: String,
}

/// The leader's id and address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leader {
    /// The leader's node id.
    pub id: NodeId,
    /// `HOST:PORT` of its peer port.
    pub peer_addr: String,
}

/// A node's current Raft role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Proposes and replicates.
    Leader,
    /// Votes, and follows a leader or waits for one.
    Follower,
    /// Is campaigning for votes.
    Candidate,
    /// Receives the log but does not vote. Also the role of a node that is not a member yet.
    Learner,
    /// Stopped, by request or by an error (see [`RaftStatus::fatal`]).
    Stopped,
}

/// The Raft status of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RaftStatus {
    /// This node's id.
    pub id: NodeId,
    /// The mesh id, once the node has joined one.
    pub mesh_id: Option<MeshId>,
    /// This node's role.
    pub role: Role,
    /// The leader, if it was heard from within the last election timeout.
    pub leader: Option<Leader>,
    /// Whether writes can be expected to succeed: this node is a leader with a quorum, or follows a
    /// leader that does not report the loss of its quorum.
    pub quorum: bool,
    /// The current term.
    pub term: u64,
    /// The last entry in the log; 0 for none.
    pub last_log: u64,
    /// The last entry known to be committed; 0 for none.
    pub committed: u64,
    /// What a member must have to be current: the commit index of a moment ago, and the membership.
    pub due: u64,
    /// The last entry applied to the image; 0 for none.
    pub applied: u64,
    /// The last entry in the newest snapshot; 0 for none.
    pub snapshot: u64,
    /// The last entry purged from the log; 0 for none.
    pub purged: u64,
    /// The voters, ordered by id.
    pub voters: Arc<[Member]>,
    /// Whether the membership is in a joint configuration. `voters` then holds both the old and the
    /// new voters, and a quorum of each is required.
    pub joint: bool,
    /// The learners, ordered by id.
    pub learners: Arc<[Member]>,
    /// The match index of each other member. Empty unless this node is the leader.
    pub matched: Vec<(NodeId, u64)>,
    /// The other members that responded within the last election timeout. Empty unless this node is
    /// the leader.
    pub responsive: Vec<NodeId>,
    /// The voters that do not count towards the failure tolerance. Every member knows them.
    pub unhealthy: BTreeMap<NodeId, VoterProblem>,
    /// The voters that this leader cannot reach, but a healthy voter can.
    pub cut_off: Vec<NodeId>,
    /// Set while this member fails to make entries durable or to apply them.
    pub stall: Option<Stall>,
    /// Set while this member has stalled or counts as lagging, but has received every committed entry.
    pub misses_nothing: bool,
    /// The error that stopped the store, if any.
    pub fatal: Option<String>,
    /// Where the state came from at startup, and any corruption that was found.
    pub recovery: Recovery,
}

impl RaftStatus {
    /// The status of a store that is not open: only the ids are known.
    pub fn not_open(id: NodeId, mesh_id: Option<MeshId>) -> Self {
        Self {
            id,
            mesh_id,
            role: Role::Stopped,
            leader: None,
            quorum: false,
            term: 0,
            last_log: 0,
            committed: 0,
            due: 0,
            applied: 0,
            snapshot: 0,
            purged: 0,
            voters: Arc::default(),
            joint: false,
            learners: Arc::default(),
            matched: Vec::new(),
            responsive: Vec::new(),
            unhealthy: BTreeMap::new(),
            cut_off: Vec::new(),
            stall: None,
            misses_nothing: false,
            fatal: None,
            recovery: Recovery {
                source: RecoverySource::Empty,
                index: 0,
                corruption: Vec::new(),
            },
        }
    }

    /// Voters, then learners.
    pub fn members(&self) -> impl Iterator<Item = &Member> {
        self.voters.iter().chain(self.learners.iter())
    }

    /// The voter or learner `id`.
    pub fn member(&self, id: NodeId) -> Option<&Member> {
        self.members().find(|member| member.id == id)
    }

    /// Whether this node is a voter or a learner.
    pub fn is_member(&self) -> bool {
        self.member(self.id).is_some()
    }

    /// Whether `id` is a member that a crash cannot drop. A membership takes effect before it is
    /// committed, but only a committed learner becomes a voter.
    pub fn is_committed_member(&self, id: NodeId) -> bool {
        self.voters.iter().any(|voter| voter.id == id)
            || (self.member(id).is_some() && self.committed >= self.due)
    }

    /// Whether this node receives and applies new writes. When all disks stall it does, as far as
    /// there are any, so its clients would gain nothing by moving.
    pub fn is_progressing(&self) -> bool {
        self.leader.is_some() && self.quorum && (!self.is_slow() || self.misses_nothing)
    }

    /// What keeps writes through this member from completing, although heartbeats get responses.
    pub fn write_stall(&self) -> Option<Stall> {
        let lagging = self
            .unhealthy
            .values()
            .filter(|it| **it == VoterProblem::Lagging)
            .count();
        self.stall
            .or_else(|| (lagging > 0 && lagging * 2 >= self.voters.len()).then_some(Stall::Quorum))
    }

    pub(crate) fn is_slow(&self) -> bool {
        self.stall.is_some() || self.unhealthy.get(&self.id) == Some(&VoterProblem::Lagging)
    }

    /// On the leader, the best other voter to take over.
    pub(crate) fn successor(&self) -> Option<NodeId> {
        let votes = |id: &NodeId| self.voters.iter().any(|voter| voter.id == *id);
        let voters = self.matched.iter().filter(|(id, _)| votes(id));
        // A voter that is dead or stalled may have a complete log.
        let best = voters.max_by_key(|(id, index)| {
            (
                self.responsive.contains(id),
                !self.unhealthy.contains_key(id),
                *index,
            )
        });
        best.map(|(id, _)| *id)
    }

    /// Updates the log progress from openraft's metrics.
    pub(crate) fn progress(&mut self, metrics: &RaftMetrics<Types>) {
        let index = |id: &Option<crate::types::LogId>| id.map_or(0, |id| id.index);
        let matched = metrics.replication.iter().flatten();
        let matched = matched.filter(|(id, _)| **id != metrics.id);
        self.last_log = metrics.last_log_index.unwrap_or(0);
        self.committed = index(&metrics.local_committed);
        self.applied = index(&metrics.last_applied);
        self.snapshot = index(&metrics.snapshot);
        self.purged = index(&metrics.purged);
        self.matched = matched.map(|(id, log_id)| (*id, index(log_id))).collect();
    }

    /// Whether this equals `last` apart from log progress.
    pub(crate) fn differs_only_in_progress(&self, last: &Self) -> bool {
        let Self {
            id,
            mesh_id,
            role,
            leader,
            quorum,
            term,
            last_log,
            committed: _,
            due: _,
            applied: _,
            snapshot: _,
            purged: _,
            voters,
            joint,
            learners,
            matched: _,
            responsive,
            unhealthy,
            cut_off,
            stall,
            misses_nothing,
            fatal,
            recovery,
        } = last;
        (self.id, self.mesh_id, self.role, self.quorum, self.term)
            == (*id, *mesh_id, *role, *quorum, *term)
            && (self.last_log == 0) == (*last_log == 0)
            && self.joint == *joint
            && self.leader == *leader
            && self.voters == *voters
            && self.learners == *learners
            && self.responsive == *responsive
            && self.unhealthy == *unhealthy
            && self.cut_off == *cut_off
            && self.stall == *stall
            && self.misses_nothing == *misses_nothing
            && self.fatal == *fatal
            && self.recovery == *recovery
    }
}

/// The voters and the learners, each ordered by id.
pub(crate) fn members(membership: &StoredMembership) -> (Arc<[Member]>, Arc<[Member]>) {
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let all = membership.nodes().map(|(id, info)| member(*id, info));
    let (voters, learners): (Vec<_>, Vec<_>) = all.partition(|node| voters.contains(&node.id));
    (voters.into(), learners.into())
}

fn member(id: NodeId, info: &MemberInfo) -> Member {
    Member {
        id,
        name: info.name.clone(),
        peer_addr: info.peer_addr.clone(),
        client_addr: info.client_addr.clone(),
    }
}
