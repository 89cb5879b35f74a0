//! Gathers a server's evidence about the voters for [`mesh_report::voter::judge`], and puts the
//! result into the status. Agents learn it from the leader's gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control_api::{VOTER_WARNING, v1};
use mesh_gossip::{Liveness, Peers, QuorumInfo, VoterInfo};
use mesh_report::event::{Event, EventKind};
use mesh_report::report::Crashes;
use mesh_report::view::Severity;
use mesh_report::voter::{self, Evidence, VoterState};
use model::NodeId;
use node_base::state::event_log::EventLog;
use store_raft::{Leader, Member, RaftStatus, Role, VoterProblem};
use tokio::sync::watch;

/// A problem is logged when two checks this far apart find it.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What the latest surveys have found, by the nodes' names.
#[derive(Debug, Default)]
pub(crate) struct Surveyed {
    /// The servers whose client ports were blocked when they were last dialed.
    pub(crate) blocked: BTreeSet<String>,
    /// The nodes whose data directories are full.
    pub(crate) full: BTreeSet<String>,
    pub(crate) crashes: BTreeMap<String, Crashes>,
}

/// The evidence about each of `raft.voters`. `own_startup` is why this process is not in Raft yet.
pub(super) fn gather(
    raft: &RaftStatus,
    own_startup: Option<&str>,
    peers: &Peers,
    surveyed: &Surveyed,
) -> Vec<Evidence> {
    let evidence = |voter: &Member| {
        let (name, is_own) = (&voter.name, voter.id == raft.id);
        let peer = peers.peer(voter.id).filter(|it| !it.foreign && !is_own);
        let has_left = peer.is_some_and(|it| it.liveness == Liveness::Left);
        let gossiped = peer.filter(|it| it.liveness == Liveness::Alive);
        let gossiped = gossiped.map(|it| &it.metadata.state);
        let has_no_store = gossiped.is_some_and(|it| it.store_stopped);
        let startup = gossiped.map_or_else(
            || own_startup.filter(|_| is_own),
            |it| it.startup.as_deref(),
        );
        let is_seen = is_own || gossiped.is_some() || replicates(raft, voter.id) == Some(true);
        Evidence {
            name: name.clone(),
            is_down: has_left || !is_seen,
            is_absent: has_left || has_no_store,
            // Without a leader it cannot catch up, which adds nothing.
            startup: startup
                .filter(|_| raft.quorum || has_no_store)
                .map(str::to_owned),
            raft: match problem(raft, voter.id) {
                // Without a quorum every voter is unconfirmed, which adds nothing either.
                Some(problem) if raft.quorum || replicates(raft, voter.id).is_some() => {
                    translate(raft, problem)
                }
                _ if raft.quorum => VoterState::Working,
                _ => VoterState::NoQuorum,
            },
            is_client_port_blocked: surveyed.blocked.contains(name),
            is_disk_full: surveyed.full.contains(name),
            crashes: surveyed.crashes.get(name).copied(),
            fresh: None,
        }
    };
    raft.voters.iter().map(evidence).collect()
}

/// The judgement of the result of [`gather`], as it is gossiped.
pub(super) fn judge(raft: &RaftStatus, evidence: &[Evidence]) -> QuorumInfo {
    let judged = raft.voters.iter().zip(voter::judge(evidence));
    let info = |(voter, state): (&Member, VoterState)| VoterInfo {
        id: voter.id,
        replicates: replicates(raft, voter.id),
        state: code(&state).into(),
        problem: state.is_faulty().then(|| state.to_string()),
    };
    QuorumInfo {
        term: raft.term,
        voters: judged.map(info).collect(),
    }
}

fn problem(raft: &RaftStatus, voter: NodeId) -> Option<VoterProblem> {
    match raft.stall {
        // A server knows of its own stall even if that keeps it from following a leader.
        Some(_) if voter == raft.id && !raft.quorum => Some(VoterProblem::Lagging),
        _ => raft.unhealthy.get(&voter).copied(),
    }
}

/// See [`VoterInfo::replicates`].
fn replicates(raft: &RaftStatus, voter: NodeId) -> Option<bool> {
    match problem(raft, voter) {
        // A store that has stopped collects no evidence.
        _ if raft.role == Role::Stopped => None,
        Some(VoterProblem::Unconfirmed) => None,
        Some(VoterProblem::Silent | VoterProblem::Lagging) => Some(false),
        _ => Some(true),
    }
}

fn translate(raft: &RaftStatus, problem: VoterProblem) -> VoterState {
    let name = |id| {
        raft.member(id)
            .map_or("another voter", |it| it.name.as_str())
            .to_owned()
    };
    match problem {
        VoterProblem::Unconfirmed => VoterState::Unconfirmed,
        VoterProblem::Silent => VoterState::Silent,
        VoterProblem::Lagging => VoterState::Lagging,
        VoterProblem::Corrupt => VoterState::Corrupt,
        VoterProblem::CannotReach(peer) => VoterState::CannotReach(name(peer)),
        VoterProblem::UnreachableFrom(peer) => VoterState::UnreachableFrom(name(peer)),
    }
}

fn code(state: &VoterState) -> v1::VoterState {
    match state {
        VoterState::Working => v1::VoterState::Working,
        VoterState::Down => v1::VoterState::Down,
        VoterState::NoQuorum => v1::VoterState::NoQuorum,
        VoterState::Absent => v1::VoterState::Absent,
        VoterState::Starting(_) => v1::VoterState::Starting,
        VoterState::Unconfirmed => v1::VoterState::Unconfirmed,
        VoterState::Silent => v1::VoterState::Silent,
        VoterState::Lagging => v1::VoterState::Lagging,
        VoterState::Corrupt => v1::VoterState::Corrupt,
        VoterState::CannotReach(_) | VoterState::UnreachableFrom(_) => v1::VoterState::Disconnected,
        VoterState::ClientPortBlocked => v1::VoterState::ClientPortBlocked,
        VoterState::DiskFull => v1::VoterState::DiskFull,
        VoterState::Crashing { .. } => v1::VoterState::Crashing,
        VoterState::Unresponsive(_) => v1::VoterState::Unresponsive,
    }
}

/// Fills in an agent's `raft` from what the newest live leader gossips, and returns that.
pub(super) fn adopt_gossiped(peers: &Peers, raft: &mut RaftStatus) -> Option<QuorumInfo> {
    let live = peers.alive().map(|peer| &peer.metadata);
    let leaders = live.filter_map(|it| Some((it.identity.node_id, it.state.quorum.as_ref()?)));
    let (id, quorum) = leaders.max_by_key(|(_, quorum)| quorum.term)?;
    let member = |voter: &VoterInfo| Member {
        id: voter.id,
        // Shown only for a voter that gossip has not seen.
        name: voter.id.to_string(),
        peer_addr: String::new(),
        client_addr: String::new(),
    };
    raft.voters = quorum.voters.iter().map(member).collect();
    raft.leader = Some(Leader {
        id,
        peer_addr: String::new(),
    });
    raft.quorum = true;
    Some(quorum.clone())
}

/// Adds the judgement to a voter's status. Unless the voter has announced its departure, that also
/// corrects what gossip suggests.
pub(super) fn apply(voter: &VoterInfo, has_left: bool, node: &mut v1::NodeStatus) {
    let mut problem = voter.problem.as_deref();
    match (node.state(), voter.replicates) {
        (v1::ConfigState::Down, Some(true)) if !has_left => {
            node.set_state(v1::ConfigState::Unspecified);
            let fault = "it takes part in Raft, but its gossip does not arrive; run `skein doctor`";
            node.warnings.insert(0, warning("gossip", fault));
        }
        (v1::ConfigState::Down, _) => problem = None,
        // It will miss the next change, even if it is current now.
        (v1::ConfigState::Synced, Some(false)) => node.set_state(v1::ConfigState::Stale),
        _ => {}
    }
    set_state(node, voter.state, problem);
}

/// `state` is the number of a [`v1::VoterState`].
pub(super) fn set_state(node: &mut v1::NodeStatus, state: i32, problem: Option<&str>) {
    node.voter_state = state;
    problem
        .unwrap_or_default()
        .clone_into(&mut node.voter_problem);
    node.warnings.retain(|it| it.about != VOTER_WARNING);
    if let Some(problem) = problem {
        node.warnings.insert(0, warning(VOTER_WARNING, problem));
    }
}

fn warning(about: &str, fault: &str) -> v1::Warning {
    v1::Warning {
        about: about.to_owned(),
        fault: fault.to_owned(),
    }
}

/// On the leader, logs each voter that stops counting or counts again. Never returns.
pub(super) async fn log_changes(statuses: watch::Receiver<RaftStatus>, events: EventLog) {
    let mut previous = BTreeMap::new();
    let mut logged: BTreeMap<NodeId, VoterProblem> = BTreeMap::new();
    loop {
        tokio::time::sleep(LOG_INTERVAL).await;
        let raft = statuses.borrow().clone();
        let is_leader = raft.role == Role::Leader;
        logged.retain(|id, _| is_leader && raft.member(*id).is_some());
        let is_steady = |it: &&Member| previous.get(&it.id) == raft.unhealthy.get(&it.id);
        for voter in raft
            .voters
            .iter()
            .filter(|_| is_leader && raft.quorum)
            .filter(is_steady)
        {
            let (name, peer_addr) = (&voter.name, &voter.peer_addr);
            match raft.unhealthy.get(&voter.id).copied() {
                // It turns into a verdict within seconds.
                Some(VoterProblem::Unconfirmed) => {}
                Some(problem) if logged.insert(voter.id, problem) != Some(problem) => {
                    let reason = translate(&raft, problem).to_string();
                    tracing::warn!(voter = %name, %peer_addr, reason, "voter is unhealthy; run `skein doctor`");
                    let event = Event::new(
                        EventKind::Node,
                        name,
                        format!("does not count as a voter: {reason}"),
                    );
                    events.record(event.with_severity(Severity::Warning));
                }
                None if logged.remove(&voter.id).is_some() => {
                    tracing::info!(voter = %name, "voter is healthy again");
                    events.record(Event::new(EventKind::Node, name, "counts as a voter again"));
                }
                _ => {}
            }
        }
        previous = raft.unhealthy;
    }
}

#[cfg(test)]
mod tests {
    use store_raft::Stall;

    use super::*;

    fn member(id: u64) -> Member {
        Member {
            id: NodeId(id),
            name: format!("n{id}"),
            peer_addr: String::new(),
            client_addr: String::new(),
        }
    }

    #[test]
    fn without_a_quorum_a_stalled_server_blames_only_itself() {
        for stall in [None, Some(Stall::Disk)] {
            let unconfirmed = |id| (NodeId(id), VoterProblem::Unconfirmed);
            let raft = RaftStatus {
                role: Role::Follower,
                voters: (1..=3).map(member).collect(),
                unhealthy: (1..=3).map(unconfirmed).collect(),
                stall,
                ..RaftStatus::not_open(NodeId(1), None)
            };
            let mut evidence = gather(&raft, None, &Peers::default(), &Surveyed::default());
            // As if gossip had the others.
            evidence.iter_mut().for_each(|it| it.is_down = false);
            let judged = judge(&raft, &evidence);
            let blamed = Vec::from_iter(judged.voters.iter().map(|it| it.problem.is_some()));
            assert_eq!(blamed, [stall.is_some(), false, false]);
        }
    }

    #[test]
    fn a_voter_works_only_if_no_evidence_is_against_it() {
        for case in 0..16 {
            let [is_silent, is_starting, is_blocked, is_full] =
                [1, 2, 4, 8].map(|bit| case & bit != 0);
            let silent = is_silent.then_some((NodeId(2), VoterProblem::Silent));
            let raft = RaftStatus {
                role: Role::Follower,
                quorum: true,
                voters: (1..=3).map(member).collect(),
                unhealthy: silent.into_iter().collect(),
                ..RaftStatus::not_open(NodeId(2), None)
            };
            let surveyed = Surveyed {
                blocked: BTreeSet::from_iter(is_blocked.then(|| "n2".to_owned())),
                full: BTreeSet::from_iter(is_full.then(|| "n2".to_owned())),
                ..Surveyed::default()
            };
            let startup = is_starting.then_some("it loads");
            let judged = judge(&raft, &gather(&raft, startup, &Peers::default(), &surveyed));
            let works = Vec::from_iter(judged.voters.iter().map(|it| it.problem.is_none()));
            assert_eq!(works, [true, case == 0, true], "case {case}");
            assert_eq!(judged.voters[1].replicates, Some(!is_silent), "case {case}");

            // A 0.6 command reads only the warning.
            let mut node = v1::NodeStatus {
                role: v1::Role::Follower.into(),
                ..v1::NodeStatus::default()
            };
            apply(&judged.voters[1], false, &mut node);
            assert_eq!(control_api::is_working_voter(&node), case == 0);
            node.voter_state = 0;
            assert_eq!(control_api::is_working_voter(&node), case == 0);
        }
    }
}
