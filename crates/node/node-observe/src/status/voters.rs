//! Which voters work, for the mesh status, the failure tolerance and `doctor --can-stop`.
//!
//! Servers add what they know about processes and client ports to the store's judgement. Those
//! additions never reach Raft, so they move no leadership and remove no member. Agents learn the
//! result from gossip.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use control_api::{VOTER_WARNING, v1};
use mesh_gossip::{Peers, QuorumInfo, VoterInfo};
use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use model::NodeId;
use node_base::state::event_log::EventLog;
use store_raft::{Leader, Member, RaftStatus, Role, VoterProblem};
use tokio::sync::watch;

/// A problem is logged when two checks this far apart find it.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// What a server knows about the voters.
pub(super) struct Evidence<'a> {
    /// The store's judgement. For a few seconds it may rest on a voter's previous process.
    pub(super) raft: &'a RaftStatus,
    /// The servers whose current process is not in Raft yet, each with its own reason.
    pub(super) starting: BTreeMap<NodeId, &'a str>,
    /// The names of the servers whose client ports are blocked.
    pub(super) blocked: &'a BTreeSet<String>,
}

/// Why each voter does not work, if it does not.
pub(super) fn judge(evidence: &Evidence<'_>) -> QuorumInfo {
    let raft = evidence.raft;
    let voter = |voter: &Member| {
        let problem = match raft.stall {
            // A server knows of its own stall even if that keeps it from following a leader.
            Some(_) if voter.id == raft.id && !raft.quorum => Some(VoterProblem::Lagging),
            _ => raft.unhealthy.get(&voter.id).copied(),
        };
        let replicates = match problem {
            // A store that has stopped collects no evidence.
            _ if raft.role == Role::Stopped => None,
            Some(VoterProblem::Unconfirmed) => None,
            Some(VoterProblem::Silent | VoterProblem::Lagging) => Some(false),
            _ => Some(true),
        };
        // Without a quorum every voter is unconfirmed, which adds nothing.
        let problem = problem.filter(|_| raft.quorum || replicates.is_some());
        let startup = evidence.starting.get(&voter.id).map(|it| (*it).to_owned());
        let is_blocked = evidence.blocked.contains(&voter.name);
        VoterInfo {
            id: voter.id,
            replicates,
            problem: startup
                .or_else(|| problem.map(|it| explain(raft, it)))
                .or_else(|| is_blocked.then(|| "no node reaches its client port".to_owned())),
        }
    };
    QuorumInfo {
        term: raft.term,
        voters: raft.voters.iter().map(voter).collect(),
    }
}

fn explain(raft: &RaftStatus, problem: VoterProblem) -> String {
    let name = |id| {
        raft.member(id)
            .map_or("another voter", |it| it.name.as_str())
    };
    match problem {
        VoterProblem::Unconfirmed => "its health is not confirmed yet".to_owned(),
        VoterProblem::Silent => "the leader cannot replicate to it".to_owned(),
        VoterProblem::Lagging => "its log is far behind the leader's, or has stalled".to_owned(),
        VoterProblem::Corrupt => "its state is corrupt".to_owned(),
        VoterProblem::CannotReach(peer) => {
            format!("it cannot reach the peer port of {}", name(peer))
        }
        VoterProblem::UnreachableFrom(peer) => format!("{} cannot reach its peer port", name(peer)),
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

/// Corrects what gossip suggests about a voter that has not announced its departure.
pub(super) fn apply(voter: &VoterInfo, node: &mut v1::NodeStatus) {
    let warning = |about: &str, fault: &str| v1::Warning {
        about: about.to_owned(),
        fault: fault.to_owned(),
    };
    node.warnings.retain(|it| it.about != VOTER_WARNING);
    match (node.state(), voter.replicates) {
        (v1::ConfigState::Down, Some(true)) => {
            node.set_state(v1::ConfigState::Unspecified);
            let problem =
                "it takes part in Raft, but its gossip does not arrive; run `skein doctor`";
            node.warnings.insert(0, warning("gossip", problem));
        }
        (v1::ConfigState::Down, _) => return,
        // It will miss the next change, even if it is current now.
        (v1::ConfigState::Synced, Some(false)) => node.set_state(v1::ConfigState::Stale),
        _ => {}
    }
    if let Some(problem) = &voter.problem {
        node.warnings.insert(0, warning(VOTER_WARNING, problem));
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
                    let reason = explain(&raft, problem);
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
            let judged = judge(&Evidence {
                raft: &raft,
                starting: BTreeMap::new(),
                blocked: &BTreeSet::new(),
            });
            let blamed = Vec::from_iter(judged.voters.iter().map(|it| it.problem.is_some()));
            assert_eq!(blamed, [stall.is_some(), false, false]);
        }
    }

    #[test]
    fn a_voter_works_only_if_no_evidence_is_against_it() {
        for case in 0..8 {
            let [is_silent, is_starting, is_blocked] = [1, 2, 4].map(|bit| case & bit != 0);
            let silent = is_silent.then_some((NodeId(2), VoterProblem::Silent));
            let raft = RaftStatus {
                role: Role::Leader,
                quorum: true,
                voters: (1..=3).map(member).collect(),
                unhealthy: silent.into_iter().collect(),
                ..RaftStatus::not_open(NodeId(1), None)
            };
            let judged = judge(&Evidence {
                raft: &raft,
                starting: BTreeMap::from_iter(is_starting.then_some((NodeId(2), "it loads"))),
                blocked: &BTreeSet::from_iter(is_blocked.then(|| "n2".to_owned())),
            });
            let works = Vec::from_iter(judged.voters.iter().map(|it| it.problem.is_none()));
            assert_eq!(works, [true, case == 0, true], "case {case}");
            assert_eq!(judged.voters[1].replicates, Some(!is_silent), "case {case}");
        }
    }
}
