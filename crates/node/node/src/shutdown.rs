//! The steps of a graceful shutdown, in the order in which they run.

use std::time::Duration;

use lifecycle::{ShutdownTrigger, TerminateSignals, supervisor, terminate_signal};
use node_api::ports::Servers;
use node_base::state::phase::Phase;
use proxy_server::ProxyServer;
use store_raft::{Role, Store};

use crate::node::Node;

/// How long a leadership transfer may take. If it fails, the other members hold an election.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for a new leader: somewhat longer than an election after a leader goes silent.
const ELECTION_WAIT: Duration = Duration::from_secs(2);
/// How long the proxy's workers get to exit after the drain time.
const WORKER_EXIT_TIMEOUT: Duration = Duration::from_secs(1);

/// Listens for the signal to stop from now on, and returns a future of its name. A second signal
/// exits the process immediately, even if that future is not being polled.
pub(crate) fn first_signal() -> std::io::Result<impl Future<Output = &'static str>> {
    // One listener for both: a new one would miss a signal that came before it was created.
    let mut signals = TerminateSignals::listen()?;
    let first = tokio::spawn(async move {
        let name = signals.recv().await;
        tokio::spawn(async move {
            signals.recv().await;
            std::process::exit(1);
        });
        name
    });
    Ok(async { first.await.expect("the runtime outlives the node") })
}

/// Waits for `signal`, then fails `/ready` for the drain delay while everything else keeps running.
pub(crate) async fn signal_and_drain_delay(
    node: &Node,
    signal: impl Future<Output = &'static str>,
) -> &'static str {
    let signal = signal.await;
    supervisor::stopping();
    let configs = node.data_plane.supervisor.clone();
    tokio::task::spawn_blocking(move || configs.stop());
    let delay = node.info.options.drain_delay;
    if !delay.is_zero() {
        node.phase.send_replace(Phase::LameDuck);
        tracing::info!(signal, ?delay, "stopping after the drain delay");
        tokio::time::sleep(delay).await;
    }
    signal
}

/// Exits the process immediately on a signal, for a node that is already stopping.
pub(crate) async fn exit_on_next_signal() {
    if terminate_signal().await.is_ok() {
        std::process::exit(1);
    }
}

/// Transfers leadership if this node leads other voters. Returns whether it did lead them.
pub(crate) async fn transfer_leadership(node: &Node) -> bool {
    let leads_others = |store: &Store| {
        let status = store.status();
        status.role == Role::Leader && status.voters.len() > 1 && status.quorum
    };
    let Some(store) = node.store().filter(leads_others) else {
        return false;
    };
    let limit = TRANSFER_TIMEOUT.max(node.info.options.timings.election_min);
    let result = tokio::time::timeout(limit, store.transfer_leadership(None)).await;
    if !matches!(result, Ok(Ok(()))) {
        tracing::warn!("failed to transfer leadership; the other members will hold an election");
    }
    true
}

/// Announces this node's departure while `stopping` runs, so that new calls go to other nodes. If
/// that would leave some calls without an instance, it is announced afterwards.
pub(crate) async fn leave_during(node: &Node, stopping: impl Future<Output = ()>) {
    if node.data_plane.services.hosts_whole_subset() {
        stopping.await;
        node.gossip.leave().await;
    } else {
        tokio::join!(node.gossip.leave(), stopping);
    }
}

/// Gives requests in flight `drain_time` to finish.
pub(crate) async fn drain(proxy: &ProxyServer, drain_time: Duration) {
    let limit = drain_time + ProxyServer::DRAIN_OVERTIME + WORKER_EXIT_TIMEOUT;
    let drained = tokio::time::timeout(limit, proxy.drain(drain_time));
    if drained.await.is_err() {
        tracing::warn!("a proxy worker did not exit in time");
    }
}

/// Closes the client port, then the peer port. Client calls in flight still need Raft, to learn who
/// the new leader is or that their entries have committed.
pub(crate) async fn close_ports(
    node: &Node,
    stop: &ShutdownTrigger,
    mut servers: Servers,
    was_leader: bool,
) {
    let options = &node.info.options;
    stop.request();
    servers
        .wait_for_clients(options.limits.request_deadline)
        .await;
    if let Some(store) = node.store() {
        if was_leader {
            // Until there is a new leader, other nodes keep forwarding writes to this one.
            let mut status = store.status_watch();
            let replaced = status.wait_for(|it| it.role != Role::Leader && it.leader.is_some());
            let limit = ELECTION_WAIT.max(2 * options.timings.election_min);
            if tokio::time::timeout(limit, replaced).await.is_err() {
                tracing::warn!("no new leader has been elected yet");
            }
        }
        store.close_streams();
    }
    servers.close_peers().await;
}
