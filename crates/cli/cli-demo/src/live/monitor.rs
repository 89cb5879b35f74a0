//! Polls each node for its own state. A node that hangs delays neither the others nor the screen.

use std::sync::Arc;
use std::time::Duration;

use cli_base::client::session::Session;
use cli_base::error::CommandError;
use control_api::v1::{Role, StatusResponse};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::deployment::session;
use crate::layout::Layout;

/// The pause between two polls of a node.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A node that does not respond within this time is down.
const POLL_TIMEOUT: Duration = Duration::from_secs(3);

/// What is known about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NodeState {
    /// It has been started, and has not responded yet.
    Starting,
    Up {
        role: Role,
        has_quorum: bool,
    },
    Down,
}

impl NodeState {
    pub(super) fn is_up(self) -> bool {
        matches!(self, Self::Up { .. })
    }

    /// Whether the node leads a quorum.
    pub(super) fn is_leader(self) -> bool {
        matches!(self, Self::Up { role: Role::Leader, has_quorum } if has_quorum)
    }

    fn of(status: &StatusResponse) -> Self {
        let own = status.nodes.iter().find(|it| it.name == status.answered_by);
        Self::Up {
            role: own.map_or(Role::None, |node| node.role()),
            has_quorum: status.has_quorum,
        }
    }
}

/// The polling of all nodes; stops when dropped.
pub(super) struct Monitor {
    nodes: Vec<Arc<Mutex<Observation>>>,
    _tasks: JoinSet<()>,
}

struct Observation {
    state: NodeState,
    /// Incremented by [`Monitor::reset`], so that a poll in flight at that moment is ignored.
    epoch: u64,
}

impl Monitor {
    pub(super) fn start(layout: &Layout) -> Result<Self, CommandError> {
        let (mut nodes, mut tasks) = (Vec::new(), JoinSet::new());
        for endpoint in layout.endpoints() {
            let node = Arc::new(Mutex::new(Observation {
                state: NodeState::Starting,
                epoch: 0,
            }));
            tasks.spawn(poll_forever(session(vec![endpoint])?, Arc::clone(&node)));
            nodes.push(node);
        }
        Ok(Self {
            nodes,
            _tasks: tasks,
        })
    }

    pub(super) fn states(&self) -> Vec<NodeState> {
        self.nodes.iter().map(|node| node.lock().state).collect()
    }

    /// Records that the process of `node` has just been started, or has exited.
    pub(super) fn reset(&self, node: usize, state: NodeState) {
        let mut node = self.nodes[node].lock();
        node.state = state;
        node.epoch += 1;
    }
}

async fn poll_forever(session: Session, node: Arc<Mutex<Observation>>) {
    loop {
        let epoch = node.lock().epoch;
        let response = tokio::time::timeout(POLL_TIMEOUT, session.status()).await;
        {
            let mut node = node.lock();
            match response {
                _ if node.epoch != epoch => {}
                Ok(Ok(status)) => node.state = NodeState::of(&status),
                _ if node.state == NodeState::Starting => {}
                _ => node.state = NodeState::Down,
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
