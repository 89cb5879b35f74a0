//! Light traffic through every node, so that the dashboard has something to show and a roll-out
//! something to judge.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::task::JoinSet;

use super::layout::Layout;
use super::traffic::status_of;

/// The pause between two requests to a node.
const PAUSE: Duration = Duration::from_millis(50);

/// Sends requests until the result is dropped. `/limited` is left to the user.
pub(crate) fn start(layout: &Layout) -> JoinSet<()> {
    let nodes = 0..layout.nodes.len();
    nodes
        .map(|node| visit(layout.web(node), layout.raw(node)))
        .collect()
}

async fn visit(web: SocketAddr, raw: SocketAddr) {
    let round = [
        (web, "/"),
        (web, "/products"),
        (web, "/green"),
        (web, "/cart"),
        (web, "/"),
        (raw, "/"),
    ];
    for (address, path) in round.into_iter().cycle() {
        // The user kills nodes and breaks routes on purpose.
        let _ = status_of(address, path).await;
        tokio::time::sleep(PAUSE).await;
    }
}
