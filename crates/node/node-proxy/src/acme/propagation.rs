//! Waits until every live node can respond to a challenge.
//!
//! The CA connects to whichever node the host resolves to, and one wrong response invalidates the
//! order and counts against a rate limit. Nodes acknowledge in gossip, or through the relay.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mesh_gossip::Peers;
use model::{ConfigRevision, NodeName};
use node_base::state::active_config::ActiveConfig;
use proxy_acme::Error;
use tokio::sync::watch;

/// Long enough for a dead node to be detected, and for an agent to reconnect.
const TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The most nodes that an error names.
const NAMES_MAX: usize = 5;

/// How far this node and its peers are.
pub struct Propagation {
    pub name: NodeName,
    pub active: watch::Receiver<Arc<ActiveConfig>>,
    pub challenge_revision: watch::Receiver<i64>,
    pub peers: watch::Receiver<Arc<Peers>>,
}

impl Propagation {
    /// Waits until all live nodes have the challenge that was stored at the revision `challenge`,
    /// and the `config` that opens their listeners.
    pub(super) async fn wait(&self, challenge: i64, config: ConfigRevision) -> Result<(), Error> {
        let start = Instant::now();
        loop {
            let mut lagging = self.lagging(challenge, config);
            if lagging.is_empty() {
                return Ok(());
            }
            if start.elapsed() > TIMEOUT {
                if lagging.len() > NAMES_MAX {
                    let others = lagging.split_off(NAMES_MAX).len();
                    lagging.push(format!("and {others} more"));
                }
                return Err(Error::local(format!(
                    "the challenge has not reached these live nodes: {}; see `skein status`, and \
                     repair, stop or remove them",
                    lagging.join(", ")
                )));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    fn lagging(&self, challenge: i64, config: ConfigRevision) -> Vec<String> {
        let mut names = Vec::new();
        if *self.challenge_revision.borrow() < challenge || self.active.borrow().revision() < config
        {
            names.push(self.name.to_string());
        }
        let peers = self.peers.borrow().clone();
        if peers.is_incomplete {
            names.push("the agents that are still reconnecting".to_owned());
        }
        for node in peers.alive().map(|peer| &peer.metadata) {
            if node.state.challenge_revision < challenge || node.state.config_revision < config {
                names.push(node.identity.name.to_string());
            }
        }
        names
    }
}
