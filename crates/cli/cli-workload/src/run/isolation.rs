//! `--isolate`: the order in which the command's namespace is set up.

use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;

use cli_base::error::CommandError;
use cli_base::output::Format;
use nix::unistd::geteuid;
use rustix::process::{Resource, getrlimit, setrlimit};
use service_netns::create::{self, Reaper};
use service_netns::{Attachment, Namespace, Network};
use telemetry::LogFormat;

use super::flags::Run;
use super::session::Node;
use super::signals;

/// systemd ignores a longer notification.
const MAX_NOTIFICATION_BYTES: usize = 4096;

/// The namespace in which the command runs.
pub(super) struct Isolation {
    pub(super) namespace: Namespace,
    pub(super) reaper: Reaper,
}

/// Creates and attaches a namespace. Afterwards this process has only the command's privileges.
pub(super) async fn set_up(
    run: &Run,
    domain: String,
    node: &mut Node,
) -> Result<(Isolation, Attachment), CommandError> {
    let created = signals::blocked(create::namespace).map_err(failed)?;
    node.peer_users = created.peer_users.map(Arc::new);
    let namespace = created.namespace;
    let mut ports: Vec<u16> = run.ports.iter().map(|port| port.number).collect();
    ports.sort_unstable();
    ports.dedup();
    let network = Network::Relayed(run.host_ports.clone());
    let attachment = Attachment::attach(namespace.clone(), network, ports).await;
    let attachment = attachment.map_err(failed)?;

    let uid = run.user.as_ref().map_or_else(geteuid, |user| user.uid);
    let mounter = create::confine(&namespace, domain, uid.is_root()).map_err(failed)?;
    run.switch_user()?;
    let reaper = Reaper::start(&namespace).map_err(failed)?;
    relay_notifications(&namespace).map_err(failed)?;
    if run.output != Format::Json {
        // The attachment logs denied connections. A thread started earlier would keep privileges.
        signals::blocked(|| telemetry::init_logging(LogFormat::Text))
            .map_err(|error| CommandError::failed(error.to_string()))?;
    }
    tokio::spawn(mounter.supervise());
    Ok((Isolation { namespace, reaper }, attachment))
}

/// The relay needs two descriptors for each outside connection. Returns the previous limit.
pub(super) fn raise_descriptor_limit() -> Option<u64> {
    let mut limit = getrlimit(Resource::Nofile);
    let previous = std::mem::replace(&mut limit.current, limit.maximum);
    let _ = setrlimit(Resource::Nofile, limit);
    previous
}

/// Makes an abstract `NOTIFY_SOCKET` reachable. Unlike a path, it belongs to a network namespace.
fn relay_notifications(namespace: &Namespace) -> io::Result<()> {
    let variable = std::env::var("NOTIFY_SOCKET").unwrap_or_default();
    let Some(name) = variable.strip_prefix('@') else {
        return Ok(());
    };
    let address = SocketAddr::from_abstract_name(name)?;
    let same_address = address.clone();
    let inside = namespace.run(move || UnixDatagram::bind_addr(&same_address))??;
    let outside = UnixDatagram::unbound()?;
    inside.set_nonblocking(true)?;
    outside.set_nonblocking(true)?;
    let inside = tokio::net::UnixDatagram::from_std(inside)?;
    tokio::spawn(async move {
        let mut message = vec![0; MAX_NOTIFICATION_BYTES];
        while let Ok(length) = inside.recv(&mut message).await {
            if let Err(error) = outside.send_to_addr(&message[..length], &address) {
                tracing::warn!(%error, "failed to notify the service manager");
            }
        }
    });
    Ok(())
}

fn failed(error: io::Error) -> CommandError {
    CommandError::failed(format!("cannot isolate the command: {error}"))
}
