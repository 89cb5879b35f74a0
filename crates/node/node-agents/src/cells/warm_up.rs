//! A server that has just started knows only the agents that have reconnected.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use mesh_gossip::{Gossip, Peers};
use mesh_identity::IdentityRecord;
use model::{NodeId, NodeName};
use node_base::blocking;
use node_trust::identity::stored;
use store_raft::Store;
use tokio::time::sleep;

/// The wait ends if no further agent reports for this long. Agents retry more often than that.
const QUIET_TIME: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the instances of an agent that never reported count as lost. By then, the registrations
/// of a dead one have expired.
const ABSENCE_TIME: Duration = Duration::from_secs(180);
/// If more agents are missing, this server is probably cut off from them, and none counts as lost.
/// Each that returns would otherwise be sent the names of all others, and avoid their instances.
const ABSENT_MAX: usize = 256;

/// The agents that did not report after the start, and so are presumably down.
pub(super) struct Absent {
    agents: Vec<(NodeId, NodeName)>,
    pub(super) until: Instant,
}

/// Declares the peer list incomplete, until the relay knows whom to expect. Call it before the store
/// opens: from then on, the status lists every agent that has a record.
pub async fn begin(gossip: &Gossip) {
    gossip.set_incomplete(true);
    // It fails only if gossip has stopped, which stops the node.
    let _ = gossip.peers().wait_for(|it| it.is_incomplete).await;
}

/// Waits for the `expected` agents, and then declares the peer list complete.
pub(super) async fn wait(gossip: &Gossip, store: &Store, mut expected: BTreeSet<NodeId>) -> Absent {
    // Counted in polls, because no agent can report while this process stalls.
    let (peers, mut quiet) = (gossip.peers(), Duration::ZERO);
    while !expected.is_empty() && quiet < QUIET_TIME {
        sleep(POLL_INTERVAL).await;
        quiet += POLL_INTERVAL;
        let (current, before) = (peers.borrow().clone(), expected.len());
        expected.retain(|id| current.peer(*id).is_none());
        if expected.len() < before {
            quiet = Duration::ZERO;
        }
    }
    gossip.set_incomplete(false);
    let (image, mut agents) = (store.image(), Vec::new());
    if (1..=ABSENT_MAX).contains(&expected.len()) {
        let identities = blocking::run(move || stored::identities(&image)).await;
        let named = |it: IdentityRecord| Some((it.node_id?, it.name));
        agents.extend(identities.into_iter().filter_map(named));
        agents.retain(|(id, _)| expected.contains(id));
    }
    let until = Instant::now() + ABSENCE_TIME;
    Absent { agents, until }
}

impl Absent {
    /// The names of those that are still absent.
    pub(super) fn names(&mut self, peers: &Peers) -> Vec<NodeName> {
        let is_recent = Instant::now() < self.until;
        (self.agents).retain(|(id, _)| is_recent && peers.peer(*id).is_none());
        self.agents.iter().map(|(_, name)| name.clone()).collect()
    }
}
