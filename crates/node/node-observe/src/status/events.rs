//! Logs changes of peers, leader, quorum and membership, records them as events, and updates the
//! service manager's status line.

use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use lifecycle::supervisor;
use mesh_gossip::{Liveness, Peers};
use mesh_report::event::{self, EventKind};
use mesh_report::view::Severity;
use model::{NodeId, NodeName};
use node_base::state::event_log::{EventLog, now_ms};
use store_raft::RaftStatus;
use tokio::sync::watch;

use crate::status::voters;

/// The Raft status changes with every write, and is read at most this often.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A peer that this node sees for the first time within this long of its own start is not new.
const DISCOVERY_TIME: Duration = Duration::from_secs(10);
/// A leader that stops cleanly has a successor within this time. Only a longer loss of the quorum
/// is an event.
const HANDOVER_TIME: Duration = Duration::from_secs(1);
/// The message of the event that both a node and its peers record when it starts.
pub const STARTED: &str = "started";

/// Logs each peer that comes up, goes down or leaves. `started` is when this node started.
pub async fn log_peers(
    mut peers: watch::Receiver<std::sync::Arc<Peers>>,
    started: SystemTime,
    events: EventLog,
) {
    let discovery_end = Instant::now() + DISCOVERY_TIME;
    let mut known: BTreeMap<NodeId, Sighting> = BTreeMap::new();
    loop {
        let current = peers.borrow_and_update().clone();
        known.retain(|id, _| current.peer(*id).is_some());
        for peer in current.iter().filter(|peer| !peer.foreign) {
            let (name, id) = (&peer.metadata.identity.name, peer.metadata.identity.node_id);
            let (before, liveness) = (known.get(&id).copied(), peer.liveness);
            if before.is_some_and(|it| (it.liveness, it.generation) == (liveness, peer.generation))
            {
                continue;
            }
            let mut seen = Sighting {
                liveness,
                generation: peer.generation,
                is_news: false,
            };
            seen.is_news = seen.is_news_after(before, started)
                && (before.is_some() || Instant::now() > discovery_end);
            known.insert(id, seen);
            if seen.is_news {
                let is_same_process = before.is_some_and(|it| it.generation == peer.generation);
                events.record(peer_event(name, liveness, is_same_process));
            }
            match (before.map(|it| it.liveness), liveness) {
                (Some(Liveness::Alive), Liveness::Alive) if seen.is_news => {
                    tracing::info!(peer = %name, %id, "peer restarted");
                }
                (_, Liveness::Alive) => tracing::info!(peer = %name, %id, "peer is up"),
                (_, Liveness::Down) => tracing::warn!(peer = %name, %id, "peer is down"),
                (_, Liveness::Left) => tracing::info!(peer = %name, %id, "peer left"),
            }
        }
        if peers.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// What gossip has shown of a peer.
#[derive(Clone, Copy)]
struct Sighting {
    liveness: Liveness,
    /// When its process started, in microseconds since the Unix epoch.
    generation: u64,
    /// Whether it was recorded as an event.
    is_news: bool,
}

impl Sighting {
    /// Whether the change happened after this node `started`. Gossip also brings a node that has
    /// just started the earlier states of its peers, and those of their earlier processes.
    fn is_news_after(self, before: Option<Self>, started: SystemTime) -> bool {
        match before.filter(|it| it.generation == self.generation) {
            Some(before) => before.is_news || before.liveness == Liveness::Alive,
            None => {
                let own = started.duration_since(UNIX_EPOCH).unwrap_or_default();
                Duration::from_micros(self.generation) >= own
            }
        }
    }
}

fn peer_event(name: &NodeName, liveness: Liveness, is_same_process: bool) -> event::Event {
    let (message, severity) = match liveness {
        Liveness::Alive if is_same_process => ("is reachable again", Severity::Info),
        Liveness::Alive => (STARTED, Severity::Info),
        Liveness::Down => ("is down", Severity::Warning),
        Liveness::Left => ("stopped", Severity::Info),
    };
    event::Event::new(EventKind::Node, name, message).with_severity(severity)
}

/// Logs elections, the loss and recovery of the quorum, and changes of the members and their health.
pub async fn log_raft(statuses: watch::Receiver<RaftStatus>, events: EventLog) {
    let health = voters::log_changes(statuses.clone(), events.clone());
    tokio::join!(health, log_elections(statuses, events));
}

async fn log_elections(mut statuses: watch::Receiver<RaftStatus>, events: EventLog) {
    let (mut history, mut is_handover) = (History::default(), false);
    loop {
        let status = statuses.borrow_and_update().clone();
        let knew_members = history.members != Default::default();
        for event in history.advance(&status) {
            event.log();
            let entry = event.for_timeline().at(now_ms());
            let is_news = match event {
                Event::Members { .. } => knew_members,
                Event::Elected { .. } => true,
                Event::QuorumLost { .. } => {
                    let mut later = statuses.clone();
                    let has_leader = later.wait_for(|it| it.quorum && it.leader.is_some());
                    let waited = tokio::time::timeout(HANDOVER_TIME, has_leader).await;
                    is_handover = waited.is_ok();
                    !is_handover
                }
                Event::QuorumRegained { .. } => !is_handover,
            };
            if is_news {
                events.record(entry);
            }
        }
        if statuses.changed().await.is_err() {
            return std::future::pending().await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Event {
    Members { voters: String, learners: String },
    Elected { leader: String, term: u64 },
    QuorumLost { last_leader: String },
    QuorumRegained { leader: String },
}

impl Event {
    fn for_timeline(&self) -> event::Event {
        let of_store = |kind, message: String| event::Event::new(kind, "store", message);
        match self {
            Self::Members { voters, learners } => {
                let message = match learners.as_str() {
                    "" => format!("has the voters {voters}"),
                    _ => format!("has the voters {voters} and the learners {learners}"),
                };
                of_store(EventKind::Node, message)
            }
            Self::Elected { leader, term } => {
                let message = format!("was elected leader for term {term}");
                event::Event::new(EventKind::Election, leader, message).unique()
            }
            Self::QuorumLost { last_leader } => {
                let message = format!("lost its quorum; the last leader was {last_leader}");
                of_store(EventKind::Election, message).with_severity(Severity::Warning)
            }
            Self::QuorumRegained { leader } => {
                let message = format!("regained its quorum; the leader is {leader}");
                of_store(EventKind::Election, message)
            }
        }
    }

    fn log(&self) {
        match self {
            Self::Members { voters, learners } => {
                tracing::info!(voters, learners, "store membership");
            }
            Self::Elected { leader, term } => {
                tracing::info!(%leader, term, "leader elected");
                supervisor::status(&format!("quorum, leader {leader}"));
            }
            Self::QuorumLost { last_leader } => {
                tracing::warn!(
                    %last_leader,
                    "quorum lost; the store accepts no writes through this node"
                );
                supervisor::status("no quorum; the proxy keeps serving");
            }
            Self::QuorumRegained { leader } => {
                tracing::info!(%leader, "quorum regained");
                supervisor::status(&format!("quorum, leader {leader}"));
            }
        }
    }
}

/// What has been logged so far.
#[derive(Debug, Default)]
struct History {
    members: (String, String),
    /// The last leader's name and term.
    leader: Option<(String, u64)>,
    is_quorum_lost: bool,
}

impl History {
    fn advance(&mut self, status: &RaftStatus) -> Vec<Event> {
        let mut events = Vec::new();
        let names = |members: &[store_raft::Member]| {
            let mut names: Vec<&str> = members.iter().map(|it| &*it.name).collect();
            names.sort_unstable();
            names.join(",")
        };
        let members = (names(&status.voters), names(&status.learners));
        if members != self.members {
            let (voters, learners) = members.clone();
            events.push(Event::Members { voters, learners });
            self.members = members;
        }
        let leader = status.leader.as_ref().filter(|_| status.quorum);
        match (leader, &self.leader) {
            (Some(leader), _) => {
                // A joining node learns the leader's id before it learns the members.
                let Some(member) = status.member(leader.id) else {
                    return events;
                };
                let (leader, term) = (member.name.clone(), status.term);
                let current = Some((leader.clone(), term));
                if self.leader != current {
                    let leader = leader.clone();
                    events.push(Event::Elected { leader, term });
                    self.leader = current;
                }
                if std::mem::take(&mut self.is_quorum_lost) {
                    events.push(Event::QuorumRegained { leader });
                }
            }
            (None, Some((last_leader, _))) if !self.is_quorum_lost => {
                let last_leader = last_leader.clone();
                events.push(Event::QuorumLost { last_leader });
                self.is_quorum_lost = true;
            }
            (None, _) => {}
        }
        events
    }
}

#[cfg(test)]
mod tests {
    use store_raft::{Leader, Member};

    use super::*;

    fn status(leader: Option<u64>, term: u64) -> RaftStatus {
        let member = |id| Member {
            id: NodeId(id),
            name: format!("n{id}"),
            peer_addr: String::new(),
            client_addr: String::new(),
        };
        RaftStatus {
            leader: leader.map(|id| Leader {
                id: NodeId(id),
                peer_addr: String::new(),
            }),
            quorum: leader.is_some(),
            term,
            voters: [1, 2, 3].map(member).into(),
            ..RaftStatus::not_open(NodeId(1), None)
        }
    }

    #[test]
    fn what_precedes_the_start_of_this_node_is_no_event() {
        use Liveness::{Alive, Down, Left};
        let started = UNIX_EPOCH + Duration::from_micros(100);
        let news = |states: [(Liveness, u64); 4]| {
            let mut before = None;
            states.map(|(liveness, generation)| {
                let mut seen = Sighting {
                    liveness,
                    generation,
                    is_news: false,
                };
                seen.is_news = seen.is_news_after(before, started);
                before = Some(seen);
                seen.is_news
            })
        };
        let restarts = [(Left, 10), (Alive, 90), (Left, 90), (Alive, 110)];
        assert_eq!(news(restarts), [false, false, true, true]);
        let outages = [(Down, 90), (Alive, 90), (Down, 90), (Alive, 90)];
        assert_eq!(news(outages), [false, false, true, true]);
    }

    #[test]
    fn each_change_is_logged_once_with_names() {
        let mut history = History::default();
        let elected = |leader: &str, term| Event::Elected {
            leader: leader.into(),
            term,
        };
        let members = Event::Members {
            voters: "n1,n2,n3".into(),
            learners: String::new(),
        };
        assert_eq!(history.advance(&status(None, 0)), [members]);
        assert_eq!(history.advance(&status(Some(1), 1)), [elected("n1", 1)]);
        assert_eq!(history.advance(&status(Some(1), 1)), []);
        let last_leader = "n1".into();
        let lost = Event::QuorumLost { last_leader };
        assert_eq!(history.advance(&status(None, 1)), [lost]);
        assert_eq!(history.advance(&status(None, 2)), []);
        let leader = "n3".into();
        let regained = [elected("n3", 2), Event::QuorumRegained { leader }];
        assert_eq!(history.advance(&status(Some(3), 2)), regained);
    }
}
