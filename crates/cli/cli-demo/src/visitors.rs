//! Light traffic through every node, so that the dashboard has something to show and a roll-out
//! something to judge.
//!
//! As behind a load balancer, a request that gets no response is sent to the next node. An error
//! response is not retried.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinSet;

use super::layout::Layout;
use super::traffic::status_of;

/// The pause between two requests of a visitor.
const PAUSE: Duration = Duration::from_millis(50);

/// The outcomes of the requests so far.
#[derive(Debug, Clone)]
pub(crate) struct RequestCounts {
    /// The 2xx responses of each node.
    pub(crate) served: Vec<u64>,
    /// Requests with another response, or with none from any node.
    pub(crate) failed: u64,
}

/// One visitor per node; they stop when this is dropped.
pub(crate) struct Visitors {
    counts: Arc<Mutex<RequestCounts>>,
    _tasks: JoinSet<()>,
}

impl Visitors {
    /// Starts sending requests. `/limited` is left to the user.
    pub(crate) fn start(layout: &Layout) -> Self {
        let counts = Arc::new(Mutex::new(RequestCounts {
            served: vec![0; layout.nodes.len()],
            failed: 0,
        }));
        let nodes = 0..layout.nodes.len();
        let tasks = nodes.map(|node| visit(layout.clone(), node, Arc::clone(&counts)));
        Self {
            _tasks: tasks.collect(),
            counts,
        }
    }

    pub(crate) fn counts(&self) -> RequestCounts {
        self.counts.lock().clone()
    }
}

async fn visit(layout: Layout, first: usize, counts: Arc<Mutex<RequestCounts>>) {
    let nodes = 0..layout.nodes.len();
    let web: Vec<_> = nodes.clone().map(|node| layout.web(node)).collect();
    let raw: Vec<_> = nodes.map(|node| layout.raw(node)).collect();
    let round = [
        (&web, "/"),
        (&web, "/products"),
        (&web, "/green"),
        (&web, "/cart"),
        (&web, "/"),
        (&raw, "/"),
    ];
    for (addresses, path) in round.into_iter().cycle() {
        match served_by(addresses, first, path).await {
            Some(node) => counts.lock().served[node] += 1,
            None => counts.lock().failed += 1,
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends one request, starting at the node `first`. Returns the node that served it, if any did.
async fn served_by(addresses: &[SocketAddr], first: usize, path: &str) -> Option<usize> {
    for node in (first..addresses.len()).chain(0..first) {
        if let Ok(status) = status_of(addresses[node], path).await {
            return status.is_success().then_some(node);
        }
    }
    None
}
