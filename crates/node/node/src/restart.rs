//! Restarts the control plane within the process, while the data plane keeps serving.
//!
//! It restarts after a disk failure and to rejoin with a new log. A failed start is retried.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use lifecycle::supervisor;
use node_base::audit::AuditLog;
use node_base::net::sockets::{AddressError, close_stored_ports};
use node_base::options::NodeOptions;

use crate::agent::Agent;
use crate::data_plane::DataPlane;
use crate::error::RunError;
use crate::node::{Exit, Handover, Node, Startup};
use crate::{control_plane, data_dir, shutdown};

/// The delay after the control plane failed to start.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs the control plane, as often as it takes, until the node is stopped.
pub(crate) async fn run(
    options: NodeOptions,
    audit: &AuditLog,
    stop: impl Future<Output = ()>,
) -> Result<(), RunError> {
    // Listen before the proxy starts, so that a signal never ends it without a drain. One future
    // serves all runs, so that a signal between two of them is not lost.
    let mut signal = pin!(signal_or(shutdown::first_signal()?, stop));
    let mut handover: Option<Handover> = None;
    let mut logged = String::new();
    loop {
        let result = match assemble(&options, handover.as_ref(), audit).await {
            Ok((node, startup)) => {
                let exit = match Agent::of(&node) {
                    Some(agent) => agent.run(&node, startup, signal.as_mut()).await,
                    None => Box::pin(control_plane::run(&node, startup, signal.as_mut())).await?,
                };
                let rejoin = match exit {
                    Exit::Stopped => return Ok(()),
                    Exit::Rejoin(cause) => Some(cause),
                    Exit::DiskRecovered => None,
                };
                handover = Some(node.handover());
                drop(node);
                match rejoin {
                    Some(cause) => data_dir::replace(&options.data_dir, cause).await,
                    None => data_dir::wait_until_unlocked(&options.data_dir).await,
                }
            }
            Err(error) => {
                if handover.is_none() {
                    handover = start_proxy_only(&options, &error).await;
                }
                Err(error)
            }
        };
        let Err(error) = result else {
            continue;
        };
        let Some(Handover { data_plane, .. }) = &handover else {
            return Err(error);
        };
        if matches!(error, RunError::Duplicate { .. }) {
            // A later attempt would succeed as soon as the original restarts.
            shutdown::drain(&data_plane.proxy, options.drain_time).await;
            return Err(error);
        }
        close_stored_ports();
        // Exiting would drop client connections, so keep retrying. Log each error once.
        let text = error.to_string();
        if text != logged {
            tracing::error!(
                error = text,
                "the control plane failed to start; the proxy keeps serving; retrying every 5 s"
            );
            supervisor::ready();
            supervisor::status(&format!("only the proxy is running: {text}"));
            logged = text;
        }
        tokio::select! {
            signal = signal.as_mut() => {
                tracing::info!(signal, "stopping");
                supervisor::stopping();
                shutdown::drain(&data_plane.proxy, options.drain_time).await;
                return Err(error);
            }
            () = tokio::time::sleep(RETRY_DELAY) => {}
        }
    }
}

/// Returns the name of the signal, or `none` if `stop` completes first.
async fn signal_or(
    signal: impl Future<Output = &'static str>,
    stop: impl Future<Output = ()>,
) -> &'static str {
    tokio::select! {
        name = signal => name,
        () = stop => "none",
    }
}

/// Assembles the next run. If that fails, the health view is cleared: without health checks, an
/// endpoint that was unhealthy would never get traffic again.
pub(crate) async fn assemble(
    options: &NodeOptions,
    handover: Option<&Handover>,
    audit: &AuditLog,
) -> Result<(Node, Startup), RunError> {
    let result = Node::assemble(options.clone(), handover.cloned(), audit).await;
    if let (Err(_), Some(handover)) = (&result, handover) {
        handover.data_plane.proxy.set_health(Arc::default());
    }
    result
}

/// Starts the proxy from the last-known-good config if `error` affects only the control plane: an
/// unwritable disk, a DNS failure, or a port's certificate. A reboot after such a certificate has
/// expired must not stop the traffic.
async fn start_proxy_only(options: &NodeOptions, error: &RunError) -> Option<Handover> {
    use store_disk::OpenError::{Io, NotWritable};
    let spares_the_proxy = matches!(
        error,
        RunError::DataDir(NotWritable { .. } | Io { .. })
            | RunError::Tls(_)
            | RunError::Unresponsive(_)
            | RunError::Identity(_)
            | RunError::Address(AddressError::Resolve { .. })
    );
    if !spares_the_proxy {
        return None;
    }
    let data_plane = DataPlane::start(options).await.ok()?;
    data_plane.has_config().then_some(Handover {
        data_plane,
        applied: 0,
    })
}
