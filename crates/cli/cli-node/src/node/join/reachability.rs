//! Checks that a joining machine and its mesh reach each other, and names the wrong address if not.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use cli_base::error::CommandError;
use mesh_identity::client::{self, FailureKind, Grant};
use model::HostPort;
use node_base::options::addresses::Addresses;

use crate::node::{machine, preflight};

/// How long a port forwarder may take to pass the server's connection on.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(2);
const ACCEPT_INTERVAL: Duration = Duration::from_millis(20);

const RESTART_SERVER: &str = "restart the server's `skein init` with --advertise and an address that \
                              reaches it from here, and use a new token";

/// The error of a first contact with `servers`. A lone server may advertise the wrong address.
pub(super) fn explain(error: client::Error, servers: &[HostPort]) -> CommandError {
    let kind = error.main_failure().map(|it| it.kind);
    let is_foreign = matches!(error, client::Error::Foreign(_));
    let mut explained = CommandError::from(error);
    let [server] = servers else {
        return explained;
    };
    if machine::is_own(&server.host()) && (is_foreign || kind == Some(FailureKind::Closed)) {
        let other = if is_foreign {
            "another mesh"
        } else {
            "no server"
        };
        explained.message = format!(
            "the token names {server}, which is this machine, and {other} runs there; use a token \
             from a server that runs, or if that has this address too, {RESTART_SERVER}"
        );
    } else if kind == Some(FailureKind::Silent) {
        explained.message += &format!("; if the address is wrong, {RESTART_SERVER}");
    }
    explained
}

/// Refuses an address that cannot be this node's.
pub(super) fn check_own_address(addresses: &Addresses, grant: &Grant) -> Result<(), CommandError> {
    let (own, Some(server)) = (&addresses.gossip.advertise, &grant.server.gossip) else {
        return Ok(());
    };
    let host = own.host();
    if host.is_loopback() && !server.host().is_loopback() {
        return Err(CommandError::usage(format!(
            "the other nodes cannot reach this one at {host}; set --advertise to an address of this \
             machine that they can reach"
        )));
    }
    match (own == server, machine::is_own(&host)) {
        (false, _) => Ok(()),
        (true, true) => Err(shared_address(server)),
        (true, false) => Err(CommandError::usage(format!(
            "--advertise {host} is the server's address; {}",
            correct_advertise(own)
        ))),
    }
}

/// Checks the server's test of the peer port `own`, at which this process has `listeners`.
pub(super) async fn check_dial_back(
    own: &HostPort,
    listeners: &[TcpListener],
    error: Option<String>,
) -> Result<(), CommandError> {
    if let Some(error) = error {
        return Err(CommandError::failed(format!(
            "the mesh cannot connect to this machine's peer port {own}: {error}; allow TCP on that \
             port between all servers, or {}",
            correct_advertise(own)
        )));
    }
    let has_connection =
        |it: &TcpListener| it.set_nonblocking(true).and_then(|()| it.accept()).is_ok();
    // A name or another port may lead to a proxy that waits for the first bytes, which the test lacks.
    let has_port = |it: &TcpListener| it.local_addr().is_ok_and(|it| it.port() == own.port());
    if own.socket_addr().is_none() || !listeners.iter().any(has_port) {
        return Ok(());
    }
    let deadline = Instant::now() + FORWARD_TIMEOUT;
    while !listeners.iter().any(has_connection) {
        if Instant::now() >= deadline {
            return Err(CommandError::failed(format!(
                "the mesh reaches another machine at {own}; {}",
                correct_advertise(own)
            )));
        }
        tokio::time::sleep(ACCEPT_INTERVAL).await;
    }
    Ok(())
}

/// Checks the server's gossip port, and its peer port if `is_server`.
pub(super) async fn check_server(grant: &Grant, is_server: bool) -> Result<(), CommandError> {
    let server = &grant.server;
    let probes = async {
        if let Some(address) = server.peer.as_ref().filter(|_| is_server) {
            preflight::probe_peer_port(address).await?;
        }
        match &server.gossip {
            Some(address) => preflight::probe_gossip_port(address).await,
            None => Ok(()),
        }
    };
    probes.await.map_err(|error| match &server.gossip {
        Some(address) if is_vacant_here(address) => shared_address(address),
        _ => error,
    })
}

/// Whether `gossip` is on this machine, and no node listens there.
fn is_vacant_here(gossip: &HostPort) -> bool {
    machine::is_own(&gossip.host()) && std::net::UdpSocket::bind(gossip.to_string()).is_ok()
}

fn shared_address(server: &HostPort) -> CommandError {
    CommandError::failed(format!(
        "the server advertises {}, which is an address of this machine too; {RESTART_SERVER}",
        server.host()
    ))
}

fn correct_advertise(own: &HostPort) -> String {
    let host = own.host();
    let others = machine::other_addresses(&host);
    match machine::mismatch(&host) {
        Some(mismatch) => format!("correct --advertise: {mismatch}"),
        None if others.is_empty() => "correct --advertise".to_owned(),
        None => format!(
            "correct --advertise: this machine also has {}",
            others.join(", ")
        ),
    }
}
