//! Starts, wires and stops a node. This is the only crate that sees all of its parts.
//!
//! Startup order: the proxy, from the last-known-good config; then the ports; then the store. So
//! traffic never waits for Raft or gossip, and continues if the store fails to open. At shutdown
//! the proxy drains before the store stops.

mod agent;
mod control_plane;
mod data_dir;
mod data_plane;
pub(crate) mod error;
mod events;
mod file_limit;
mod identity;
mod key_files;
mod node;
mod restart;
mod shutdown;
mod store;
mod tasks;
mod xds;

use std::pin::Pin;
use std::time::Duration;

use lifecycle::supervisor;
use mesh_identity::CredentialsDir;
use node_base::audit::AuditLog;
use node_base::net::certificates::Certificates;
use node_base::options::NodeOptions;
use tokio::runtime::Runtime;

use crate::error::RunError;

/// How long the process waits at exit for blocking work, such as a write to a slow disk.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs a node until SIGTERM, SIGINT or SIGQUIT, or until `stop` completes, and returns once it has
/// drained. `stop` is first polled after the node has started, and is dropped at a signal.
///
/// # Errors
/// The node failed to start, or could not continue.
pub fn run(
    mut options: NodeOptions,
    stop: Pin<Box<dyn Future<Output = ()> + '_>>,
) -> Result<(), RunError> {
    options.has_builtin_ca |= CredentialsDir::of_node(&options.data_dir).is_set_up();
    agent::adjust_options(&mut options);
    file_limit::raise();
    if !proxy_server::detect_tcp_info() {
        tracing::warn!(
            "the kernel does not report the state of TCP connections, as under emulation; the proxy \
             will notice a silent endpoint only by its probes, new connections and timeouts"
        );
    }
    let runtime = control_runtime(options.control_threads)?;
    runtime.spawn(supervisor::feed_watchdog());
    let audit = AuditLog::start(options.audit_log.as_deref(), options.name.as_str())?;
    let result = runtime.block_on(async {
        lifecycle::ignore_reload_signals()?;
        Box::pin(restart::run(options, &audit, stop)).await
    });
    runtime.shutdown_timeout(EXIT_TIMEOUT);
    // Last, so that it includes the calls that the shutdown has cut off.
    audit.close();
    result
}

/// Loads the certificate files that `options` name, without starting anything.
///
/// # Errors
/// The node would fail to start.
pub fn check(options: &NodeOptions) -> Result<(), RunError> {
    Certificates::load(options)?;
    Ok(())
}

/// The runtime for Raft and the store's ports.
fn control_runtime(threads: usize) -> std::io::Result<Runtime> {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(threads)
        .thread_name("control")
        .thread_keep_alive(lifecycle::THREAD_KEEP_ALIVE)
        .enable_all()
        .build()
}

#[cfg(test)]
mod tests;
