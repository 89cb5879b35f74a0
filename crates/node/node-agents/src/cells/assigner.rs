//! The leader's task that keeps the stored cells in line with the mesh's agents.

use std::sync::Arc;
use std::time::Duration;

use mesh_gossip::Peers;
use mesh_identity::Role;
use model::Version;
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_trust::identity::authority::Authority;
use node_trust::identity::registry::Registry;
use node_trust::records::Change;
use store_mvcc::Image;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cells::assignments::Assignments;
use crate::cells::plan::{self, Census, Support};

/// The first version with cells.
const SINCE: Version = Version { major: 0, minor: 3 };
/// How long a new server waits for gossip to show it any older agents.
const START_DELAY: Duration = Duration::from_secs(2);
/// How often the nodes' versions are checked.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a change, in which further joins are collected.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Runs on every server, and acts only on the leader. Never returns.
pub async fn run(authority: Authority, peers: watch::Receiver<Arc<Peers>>, cell_size: usize) {
    sleep(START_DELAY).await;
    let task = |term| assign(term, &authority, &peers, cell_size);
    while_leader(authority.server.store(), task).await;
}

async fn assign(
    term: Term,
    authority: &Authority,
    peers: &watch::Receiver<Arc<Peers>>,
    cell_size: usize,
) {
    let (records, mut registries) = (&authority.records, authority.registry.clone());
    // The inputs that the stored cells were last found to match.
    let mut settled: Option<(Arc<Registry>, Support)> = None;
    while term.is_current() {
        if settled.is_some() {
            // The authority keeps the sender alive.
            let _ = timeout(POLL_INTERVAL, registries.changed()).await;
        }
        let registry = registries.borrow_and_update().clone();
        let Some(registry) = registry.filter(|_| term.is_current()) else {
            settled = None;
            term.sleep(POLL_INTERVAL).await;
            continue;
        };
        let (image, current) = (records.local_image(), peers.borrow().clone());
        let support = support(&image, &current);
        if (settled.as_ref()).is_some_and(|it| Arc::ptr_eq(&it.0, &registry) && it.1 == support) {
            continue;
        }
        settled = Some((Arc::clone(&registry), support));
        let step = move || next_step(&image, &census(&registry, cell_size, support));
        let change = blocking::run(step).await;
        if change.is_empty() {
            continue;
        }
        settled = None;
        if let Err(status) = records.commit(change).await {
            tracing::debug!(why = status.message(), "failed to store the gossip cells");
        }
        sleep(BATCH_DELAY).await;
    }
}

fn next_step(image: &Image, census: &Census) -> Change {
    let stored = Assignments::of(image);
    stored.change_towards(&plan::plan(&stored.cells, census))
}

fn support(image: &Image, peers: &Peers) -> Support {
    let mut versions = peers.members().map(|it| &it.metadata.identity.version);
    if image.cluster_version() < SINCE {
        Support::None
    } else if versions.any(|it| it.parse().is_ok_and(|version: Version| version < SINCE)) {
        Support::Servers
    } else {
        Support::All
    }
}

fn census(registry: &Registry, cell_size: usize, support: Support) -> Census {
    // An agent has no node id until it first runs.
    let agents = registry.nodes().filter(|it| it.role == Role::Agent);
    let agents = agents.filter_map(|it| Some((it.node_id?, it.labels.get("zone").cloned())));
    Census {
        agents: agents.collect(),
        servers: registry.trust.servers.len(),
        cell_size,
        support,
    }
}
