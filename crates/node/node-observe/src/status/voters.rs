//! The health of voters in the mesh status. The store judges it; agents learn it from gossip.

use std::collections::BTreeMap;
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

/// The store's judgement, in words.
pub(super) fn describe(raft: &RaftStatus) -> QuorumInfo {
    let voter = |voter: &Member| {
        let problem = raft.unhealthy.get(&voter.id).copied();
        let replicates = match problem {
            // A store that has stopped collects no evidence.
            _ if raft.role == Role::Stopped => None,
            Some(VoterProblem::Unconfirmed) => None,
            Some(VoterProblem::Silent | VoterProblem::Lagging) => Some(false),
            _ => Some(true),
        };
        // Without a quorum every voter is unconfirmed, which adds nothing.
        let problem = problem.filter(|_| raft.quorum || replicates.is_some());
        VoterInfo {
            id: voter.id,
            replicates,
            problem: problem.map(|it| explain(raft, it)),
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
