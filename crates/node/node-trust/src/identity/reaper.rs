//! Measures how long nodes have been silent, and has the leader remove agents that stay so.

use std::sync::Arc;
use std::time::Duration;

use mesh_gossip::Peers;
use mesh_identity::Role;
use tokio::sync::watch;

use crate::identity::authority::Authority;
use crate::identity::removal;

/// Silence is counted in ticks, because a paused process hears nothing.
const TICK: Duration = Duration::from_secs(1);
const REMOVALS_PER_TICK_MAX: usize = 16;

/// Runs on every server, so that a new leader continues the count. Never returns.
pub async fn run(
    authority: Authority,
    peers: watch::Receiver<Arc<Peers>>,
    remove_after: Option<Duration>,
) {
    let (presence, store) = (&authority.presence, authority.server.store());
    loop {
        tokio::time::sleep(TICK).await;
        let Ok(registry) = authority.registry() else {
            continue;
        };
        let mut gossiping = peers.borrow().alive_ids();
        gossiping.insert(store.id());
        // Without a quorum, this server may be the one that is cut off.
        let elapsed = if store.status().quorum {
            TICK
        } else {
            Duration::ZERO
        };
        presence.advance(registry.nodes(), &gossiping, elapsed);

        let Some(limit) = remove_after.filter(|_| authority.records.is_leader()) else {
            continue;
        };
        let dead = registry
            .nodes()
            .filter(|it| it.role == Role::Agent && presence.silence(it.id) >= limit);
        for agent in Vec::from_iter(dead.take(REMOVALS_PER_TICK_MAX)) {
            let name = &agent.name;
            match removal::remove(&authority, agent).await {
                Ok(()) => {
                    authority.record_removal("RemoveDeadAgent", agent);
                    tracing::warn!(%name, "removed an agent that was down for {limit:?}");
                }
                Err(status) => {
                    tracing::warn!(%name, error = status.message(), "failed to remove a dead agent")
                }
            }
        }
    }
}
