//! The leader's task that keeps the stored cells in line with the mesh's agents.

use std::sync::Arc;
use std::time::Duration;

use mesh_identity::Role;
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_trust::identity::authority::Authority;
use node_trust::identity::registry::Registry;
use node_trust::records::Change;
use store_mvcc::Image;
use tokio::time::{sleep, timeout};

use crate::cells::assignments::Assignments;
use crate::cells::plan::{self, Census};

/// How often the task checks that its term continues.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a change, in which further joins are collected.
const BATCH_DELAY: Duration = Duration::from_millis(100);

/// Runs on every server, and acts only on the leader. Never returns.
pub async fn run(authority: Authority, cell_size: usize) {
    let task = |term| assign(term, &authority, cell_size);
    while_leader(authority.server.store(), task).await;
}

async fn assign(term: Term, authority: &Authority, cell_size: usize) {
    let (records, mut registries) = (&authority.records, authority.registry.clone());
    // The registry that the stored cells were last found to match.
    let mut settled: Option<Arc<Registry>> = None;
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
        if (settled.as_ref()).is_some_and(|settled| Arc::ptr_eq(settled, &registry)) {
            continue;
        }
        settled = Some(Arc::clone(&registry));
        let image = records.local_image();
        let step = move || next_step(&image, &census(&registry, cell_size));
        let change = blocking::run(step).await;
        if change.is_empty() {
            continue;
        }
        settled = None;
        if let Err(status) = records.commit(change).await {
            tracing::debug!(
                reason = status.message(),
                "failed to store the gossip cells"
            );
        }
        sleep(BATCH_DELAY).await;
    }
}

fn next_step(image: &Image, census: &Census) -> Change {
    let stored = Assignments::of(image);
    stored.change_towards(&plan::plan(&stored.cells, census))
}

fn census(registry: &Registry, cell_size: usize) -> Census {
    // An agent has no node id until it first runs.
    let agents = registry.nodes().filter(|it| it.role == Role::Agent);
    let agents = agents.filter_map(|it| Some((it.node_id?, it.labels.get("zone").cloned())));
    Census {
        agents: agents.collect(),
        servers: registry.trust.servers.len(),
        cell_size,
    }
}
