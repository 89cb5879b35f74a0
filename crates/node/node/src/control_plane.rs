//! One run of the control plane: starts the ports, the tasks and the store, and stops them in
//! order.

use std::convert::Infallible;
use std::pin::Pin;

use lifecycle::{ShutdownTrigger, supervisor};
use mesh_gossip::WrongKeyError;
use node_base::state::phase::Phase;
use node_base::state::store::StoreState;
use node_config::persist;
use node_mesh::membership::rejoin;

use crate::data_dir::RejoinCause;
use crate::error::RunError;
use crate::node::{Exit, Node, Startup};
use crate::{shutdown, store, tasks, xds};

/// Runs the control plane until `signal` arrives, it fails, or it needs a restart. The proxy is
/// drained unless a restart follows.
pub(crate) async fn run(
    node: &Node,
    mut startup: Startup,
    signal: Pin<&mut impl Future<Output = &'static str>>,
) -> Result<Exit, RunError> {
    let (stop, stopped) = ShutdownTrigger::new();
    let _xds_threads = xds::start(node, &mut startup, &stopped)?;
    let Startup {
        sockets,
        api,
        status,
        outputs,
    } = startup;
    let monitor = api
        .admin_pages
        .views
        .monitor(node.data_plane.events.clone());
    let (ports, servers) = api.serve(sockets, &node.tasks, &node.mesh_executor, &stopped);
    let membership = outputs.membership.subscribe();
    tasks::start(node, status, outputs);
    node.tasks.spawn("problem monitor", monitor);

    let mut result = tokio::select! {
        never = report_readiness(node) => match never {},
        signal = shutdown::signal_and_drain_delay(node, signal) => exit_on_signal(node, signal),
        error = wrong_gossip_key(node) => Err(RunError::WrongKey(error)),
        () = rejoin::prepare_return(&node.info, membership) => {
            Ok(Exit::Rejoin(RejoinCause::LongAbsence))
        }
        result = store::run(node, &ports, &stopped) => result,
    };
    // A node that has been asked to stop does not restart.
    if result.is_ok() && *node.phase.borrow() != Phase::Running {
        result = Ok(Exit::Stopped);
    }
    let is_final = !matches!(result, Ok(Exit::Rejoin(_) | Exit::DiskRecovered));
    if is_final {
        tokio::spawn(shutdown::exit_on_next_signal());
        node.phase.send_replace(Phase::Stopping);
    }
    let was_leader = is_final && shutdown::transfer_leadership(node).await;
    let stopping = async {
        if is_final {
            shutdown::drain(&node.data_plane.proxy, node.info.options.drain_time).await;
        }
        node.tasks.expect_exits();
        shutdown::close_ports(node, &stop, servers, was_leader).await;
    };
    shutdown::leave_during(node, stopping).await;
    node.tasks.stop();
    persist::compact(node.config_writer.clone()).await;
    if let Some(store) = node.store() {
        store.shutdown().await;
    }
    result
}

/// Reports readiness to the service manager once the store is open, with or without a quorum. A
/// store that fails to open counts too, because a start timeout would end the proxy.
async fn report_readiness(node: &Node) -> Infallible {
    let mut states = node.store.subscribe();
    let loaded = states.wait_for(|state| !matches!(state, StoreState::Opening));
    supervisor::extend_start(async { drop(loaded.await) }).await;
    supervisor::ready();
    std::future::pending().await
}

fn exit_on_signal(node: &Node, signal: &str) -> Result<Exit, RunError> {
    tracing::info!(signal, "stopping");
    match &*node.store.borrow() {
        StoreState::Failed(error) => Err(RunError::NoStore(error.clone())),
        StoreState::Opening | StoreState::Open(_) => Ok(Exit::Stopped),
    }
}

/// Returns if a seed rejects the gossip key of a node that has never joined a mesh. For a member
/// this is only logged, because the seed may be the one with the wrong key.
async fn wrong_gossip_key(node: &Node) -> WrongKeyError {
    let error = node.gossip.wrong_key().await;
    if node.info.mesh_id().is_none() {
        return error;
    }
    tracing::error!(%error, "gossip cannot reach the other nodes");
    std::future::pending().await
}
