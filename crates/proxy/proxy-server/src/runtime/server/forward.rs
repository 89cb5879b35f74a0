//! Passes the connections of `skein forward` to a worker.

use std::sync::Arc;

use proxy_config::compiled::Cluster;

use super::ProxyServer;
use crate::downstream::tcp::forwarded::{ForwardRelay, ForwardedConnection};
use crate::runtime::command::Command;

impl ProxyServer {
    /// Starts connecting to an instance in `cluster`, the outbound one of a Service's port. The
    /// instance's node applies no policy, so the caller must have authorized the login.
    pub async fn forward(&self, cluster: Arc<Cluster>) -> ForwardedConnection {
        let (relay, connection) = ForwardRelay::new(cluster);
        // Always the same worker, so that bulk transfers cannot occupy all of them.
        if let Some(worker) = self.workers.last() {
            // If it has stopped, the connection is closed.
            let _ = worker.send(Command::Forward(relay)).await;
        }
        connection
    }
}
