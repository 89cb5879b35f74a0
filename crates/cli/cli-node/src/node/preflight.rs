//! The checks that `init` and `join` make before they create anything.
//!
//! The node would find the same problems, but only after a token has been used.

use std::io::{self, ErrorKind};
use std::net::{SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::path::Path;
use std::time::Duration;

use cli_base::error::{self, CommandError};
use model::HostPort;
use node_base::options::addresses::{Addresses, PortAddresses};
use tokio::net::TcpStream;

use super::flags::Node;

/// The timeout of each probe of another node's port.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether `data_dir` holds a store that has been part of a mesh.
pub(super) fn has_mesh(data_dir: &Path) -> bool {
    data_dir.join("mesh").exists()
}

/// Refuses the data directory of a mesh without the built-in CA.
pub(super) fn check_data_dir(data_dir: &Path) -> Result<(), CommandError> {
    if !has_mesh(data_dir) {
        return Ok(());
    }
    Err(CommandError::new(
        error::ErrorKind::Refused,
        format!(
            "{} belongs to a mesh without the built-in CA; run it with `skein node` and see `skein \
             ca adopt --help`, or use an empty --data-dir; if it had the built-in CA and its \
             credentials/ was deleted, instead restore that directory, remove the node and join \
             again, or use `skein snapshot restore`",
            data_dir.display()
        ),
    ))
}

/// Refuses the flags that form a mesh by gossip, where tokens form it.
pub(super) fn check_flags(flags: &Node) -> Result<(), CommandError> {
    let conflicts = [
        ("--bootstrap-expect", flags.bootstrap_expect > Some(1)),
        ("--gossip-key-file", flags.gossip_key_file.is_some()),
    ];
    match conflicts.iter().find(|(_, is_set)| *is_set) {
        Some((flag, _)) => Err(CommandError::usage(format!(
            "{flag} does not apply to a mesh made by `init` and `join`; remove it"
        ))),
        None => Ok(()),
    }
}

/// Checks that the ports which every node has are free.
pub(super) fn check_common_ports(addresses: &Addresses) -> Result<(), CommandError> {
    resolve(&addresses.gossip.advertise)?;
    check_port("--gossip-addr", &addresses.gossip, UdpSocket::bind)?;
    check_port("--admin-addr", &addresses.admin, TcpListener::bind)
}

/// Checks that the ports of the store are free.
pub(super) fn check_store_ports(addresses: &Addresses) -> Result<(), CommandError> {
    check_port("--client-addr", &addresses.client, TcpListener::bind)?;
    check_port("--peer-addr", &addresses.peer, TcpListener::bind)
}

fn check_port<S>(
    flag: &str,
    port: &PortAddresses,
    bind: fn(String) -> io::Result<S>,
) -> Result<(), CommandError> {
    for address in &port.listen {
        bind(address.to_string()).map_err(|error| {
            let remedy = match error.kind() {
                ErrorKind::AddrInUse => "stop the process that uses it (`ss -ltunp`) or ",
                _ => "",
            };
            CommandError::failed(format!(
                "{flag} {address}: {error}; {remedy}choose another address"
            ))
        })?;
    }
    Ok(())
}

/// Listens on `port` until the result is dropped. The kernel completes connections to it.
pub(super) fn listen(port: &PortAddresses) -> Vec<TcpListener> {
    let addresses = port
        .listen
        .iter()
        .filter_map(|it| it.to_string().to_socket_addrs().ok());
    // One address may cover another, as `[::]` covers `0.0.0.0`.
    let bind = |address: SocketAddr| TcpListener::bind(address).ok();
    addresses.flatten().filter_map(bind).collect()
}

/// Listens on the gossip address for `time`, and names the nodes that expect one of their own there.
pub(super) async fn callers(
    gossip: &HostPort,
    time: Duration,
) -> Result<Option<String>, CommandError> {
    let callers = mesh_gossip::overhear(&gossip.to_string(), time).await;
    let callers = callers
        .map_err(|error| CommandError::failed(format!("--gossip-addr {gossip}: {error}")))?;
    let callers = Vec::from_iter(callers.iter().map(ToString::to_string));
    Ok((!callers.is_empty()).then(|| callers.join(", ")))
}

/// Checks that a server's peer port accepts connections from this machine.
pub(super) async fn probe_peer_port(address: &HostPort) -> Result<(), CommandError> {
    let connect = tokio::time::timeout(PROBE_TIMEOUT, TcpStream::connect(address.to_string()));
    let connected = connect
        .await
        .unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    connected.map(drop).map_err(|error| {
        CommandError::failed(format!(
            "failed to connect to the peer port {address}: {error}; allow TCP on that port between \
             all servers"
        ))
    })
}

/// Checks that a server's gossip port responds to this machine.
pub(super) async fn probe_gossip_port(address: &HostPort) -> Result<(), CommandError> {
    let probed = mesh_gossip::probe(resolve(address)?, PROBE_TIMEOUT).await;
    probed.map_err(|error| CommandError::failed(error.to_string()))
}

/// Resolves `address`, preferring IPv4 as the node does.
fn resolve(address: &HostPort) -> Result<SocketAddr, CommandError> {
    let first = address.to_string().to_socket_addrs().and_then(|found| {
        let first = found.min_by_key(SocketAddr::is_ipv6);
        first.ok_or_else(|| ErrorKind::NotFound.into())
    });
    first.map_err(|error| {
        CommandError::failed(format!(
            "failed to resolve {}: {error}; a host given to --advertise must resolve on every node",
            address.host()
        ))
    })
}
