//! Draining, as TCP and UDP listeners share it: the close command, the deadline of each connection,
//! and the wait for the connections' tasks.

use std::cell::Cell;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use proxy_config::compiled::{Cluster, Listener, Protocol, Split};
use tokio::sync::oneshot;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, timeout};

use crate::context::{Worker, WorkerListener};
use crate::net::bind::ListenSocket;
use crate::net::timer::earlier;
use crate::stats::flags::ResponseFlag;

/// How long connections get after the drain deadline to respond, log and close by themselves.
pub(crate) const DRAIN_GRACE: Duration = Duration::from_millis(100);

/// Instructs a listener's task to stop accepting and to drain.
#[derive(Debug)]
pub(crate) struct CloseCommand {
    /// How long in-flight work may take.
    pub(crate) drain_timeout: Duration,
    /// Whether to return the socket instead of closing it, so that a successor can accept from it.
    pub(crate) keep_socket: bool,
    /// Signalled when accepting has stopped, with the socket if it is kept. Connections may still
    /// be draining.
    pub(crate) closed: oneshot::Sender<Option<ListenSocket>>,
}

/// Keeps `deadline` up to date for a connection or UDP session. It is set to the end of the drain
/// when the listener closes or no longer routes to `cluster`, and cleared if that is reverted.
pub(crate) async fn track_drain_deadline(
    worker: &Worker,
    listener: &WorkerListener,
    cluster: &Cluster,
    deadline: &Cell<Option<Instant>>,
) -> Infallible {
    let routes_to_cluster = |to: &Split| to.leads_to(cluster);
    let mut checked: Option<Arc<Listener>> = None;
    loop {
        if let Some(end) = listener.drain_deadline() {
            deadline.set(earlier(deadline.get(), Some(end)));
            // The drain may be cancelled.
            checked = None;
            listener.drain_changed.notified().await;
            continue;
        }
        let config = listener.active().config.clone();
        // Most config changes concern other listeners, and this one may have many routes and
        // connections.
        if checked
            .as_ref()
            .is_some_and(|checked| Arc::ptr_eq(checked, &config))
        {
            tokio::select! {
                () = worker.config_changed.notified() => {}
                () = listener.drain_changed.notified() => {}
            }
            continue;
        }
        let is_routed = match &config.protocol {
            Protocol::Tcp(tcp) => routes_to_cluster(&tcp.to),
            Protocol::TlsPassthrough(tls) => {
                let routes = tls.routes.routes().iter().map(|route| &route.to);
                routes.chain(&tls.to).any(routes_to_cluster)
            }
            Protocol::Udp(udp) => routes_to_cluster(&udp.to),
            Protocol::Http(_) => false,
        };
        deadline.set(match is_routed {
            true => None,
            false => {
                let drain = worker.routing().config.defaults.drain_timeout;
                earlier(deadline.get(), Instant::now().checked_add(drain))
            }
        });
        checked = Some(config);
    }
}

/// Waits for the connections of a draining listener, and closes those left at its deadline.
pub(crate) async fn drain_connections(listener: &WorkerListener, mut connections: JoinSet<()>) {
    if listener.wait_drained(join_all(&mut connections)).await {
        return;
    }
    // Let the remaining connections send a local reply and write their access log lines.
    if timeout(DRAIN_GRACE, join_all(&mut connections))
        .await
        .is_err()
    {
        tracing::info!(
            listener = &*listener.active().label,
            connections = connections.len(),
            "drain timeout expired; closing the remaining connections"
        );
        let counters = &listener.active().counters[listener.worker];
        counters.flags[ResponseFlag::DrainTimeout.index()].add(connections.len() as u64);
        connections.shutdown().await;
    }
}

/// Waits for all connection tasks to end.
pub(crate) async fn join_all(connections: &mut JoinSet<()>) {
    while let Some(ended) = connections.join_next().await {
        log_panic(ended);
    }
}

/// Logs a panic in a connection's task. It is a bug, but affects only that connection.
pub(crate) fn log_panic(ended: Result<(), JoinError>) {
    if let Err(error) = ended
        && error.is_panic()
    {
        tracing::error!(%error, "a connection task panicked; its connection was closed");
    }
}
