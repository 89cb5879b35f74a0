//! How long each node has been silent towards this server.
//!
//! A node is silent while it neither gossips nor has a connection to this server. Agents can forge
//! gossip, and a firewall can block it, but every node keeps a connection to every server.

use std::collections::{BTreeSet, HashMap};
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_identity::{IdentityId, IdentityRecord};
use model::NodeId;
use parking_lot::{Mutex, MutexGuard};

/// What one server has noticed. Clones share it.
#[derive(Clone, Default)]
pub struct Presence(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    connections: HashMap<IdentityId, Weak<()>>,
    silences: HashMap<IdentityId, Duration>,
}

impl Presence {
    /// Counts `id` as connected until the result is dropped.
    pub(super) fn connect(&self, id: IdentityId) -> Arc<()> {
        let mut state = self.state();
        state.silences.remove(&id);
        let shared = state.connections.entry(id).or_default();
        let connection = shared.upgrade().unwrap_or_default();
        *shared = Arc::downgrade(&connection);
        connection
    }

    pub(super) fn silence(&self, id: IdentityId) -> Duration {
        self.state().silences.get(&id).copied().unwrap_or_default()
    }

    /// Adds `elapsed` to the silence of each of `nodes`, or ends it.
    pub(super) fn advance<'a>(
        &self,
        nodes: impl Iterator<Item = &'a IdentityRecord>,
        gossiping: &BTreeSet<NodeId>,
        elapsed: Duration,
    ) {
        let state = &mut *self.state();
        state.connections.retain(|_, it| it.strong_count() > 0);
        let silent = nodes.filter(|node| {
            !state.connections.contains_key(&node.id)
                && node.node_id.is_none_or(|id| !gossiping.contains(&id))
        });
        let longer = |id| {
            state
                .silences
                .get(&id)
                .map_or(Duration::ZERO, |so_far| *so_far + elapsed)
        };
        state.silences = silent.map(|node| (node.id, longer(node.id))).collect();
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}
