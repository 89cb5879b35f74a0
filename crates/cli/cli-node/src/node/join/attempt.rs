//! One attempt to exchange a token for a node's credentials.

use std::net::Ipv4Addr;
use std::time::Duration;

use cli_base::client::enrollment::{enroll, unless_resuming};
use cli_base::client::server_address::ServerAddress;
use cli_base::error::CommandError;
use mesh_identity::client::{Applicant, Enrollment, Grant};
use mesh_identity::{CredentialsDir, Role, Token};
use model::{Host, HostPort};
use node_base::options::NodeOptions;

use crate::node::flags::Node;
use crate::node::preflight;

/// Where to reach the token's mesh.
pub(super) fn servers(node: &Node, token: &Token) -> Vec<HostPort> {
    match node.server.is_empty() {
        true => token.servers.clone(),
        false => ServerAddress::all(&node.server),
    }
}

pub(super) fn enrollment(
    node: &Node,
    token: &Token,
    timeout: Duration,
) -> Result<Enrollment, CommandError> {
    let servers = servers(node, token);
    Ok(Enrollment::new(
        Token {
            servers,
            ..token.clone()
        },
        timeout,
    )?)
}

/// The host to advertise to `servers`. Without any route, they can only be on this machine.
pub(super) fn host(node: &Node, servers: &[HostPort]) -> Host {
    node.advertised_host(servers)
        .unwrap_or_else(|| Host::Ip(Ipv4Addr::LOCALHOST.into()))
}

/// Saves the credentials in `dir`, and returns the host that the node advertises.
pub(super) async fn join(
    node: &Node,
    token: &Token,
    dir: &CredentialsDir,
    timeout: Duration,
) -> Result<Host, CommandError> {
    let mut enrollment = enrollment(node, token, timeout)?;
    let grant = unless_resuming(enrollment.check(None, None).await, dir)?;
    // The address that was dialled may be a tunnel or a load balancer.
    let host = match grant.as_ref().and_then(|it| it.server.gossip.clone()) {
        Some(server) => host(node, &[server]),
        None => host(node, &servers(node, token)),
    };
    let options = &node.clone().resolve_new(&host)?.options;
    if let Some(grant) = &grant {
        check(&mut enrollment, dir, options, grant).await?;
    }
    let [is_agent, is_server] =
        [Role::Agent, Role::Server].map(|role| grant.iter().any(|it| it.role == role));
    let addresses = &options.addresses;
    let ports = [
        &addresses.gossip,
        &addresses.admin,
        &addresses.client,
        &addresses.peer,
    ];
    let ports = if is_agent { &ports[..2] } else { &ports[..] };
    let mut hosts: Vec<_> = ports
        .iter()
        .map(|it| it.advertise.host().to_string())
        .collect();
    if is_server {
        hosts.extend_from_slice(&options.fleet.tls_names);
    }
    hosts.sort();
    hosts.dedup();
    let applicant = Applicant {
        name: options.name.clone(),
        advertise: Some(host.clone()),
        servers: Vec::new(),
        hosts,
        addresses: Some(mesh_identity::Addresses {
            client: (!is_agent).then(|| addresses.client.advertise.clone()),
            peer: (!is_agent).then(|| addresses.peer.advertise.clone()),
            gossip: Some(addresses.gossip.advertise.clone()),
        }),
    };
    enroll(&mut enrollment, dir, applicant).await?;
    Ok(host)
}

/// Checks everything that could keep the node from working in the role that it is granted.
async fn check(
    enrollment: &mut Enrollment,
    dir: &CredentialsDir,
    options: &NodeOptions,
    grant: &Grant,
) -> Result<(), CommandError> {
    let (role, addresses) = (grant.role, &options.addresses);
    if !role.is_node() {
        return Err(CommandError::usage(format!(
            "this token has the role {role}; use it with `skein login`, or create one with `skein \
             token create --role server` or `--role agent`"
        )));
    }
    // The server's test of the peer port would reach the server itself, and pass.
    let own = addresses.gossip.advertise.host();
    let is_remote = |server: &HostPort| !server.host().is_loopback();
    if own.is_loopback() && grant.server.gossip.as_ref().is_some_and(is_remote) {
        return Err(CommandError::usage(format!(
            "the other nodes cannot reach this one at {own}; set --advertise to an address of this \
             machine that they can reach"
        )));
    }
    preflight::check_common_ports(addresses)?;
    let peer = (role == Role::Server).then_some(&addresses.peer);
    if peer.is_some() {
        preflight::check_store_ports(addresses)?;
    }
    let _listeners = peer.map(preflight::listen);
    let peer = peer.map(|port| &port.advertise);
    let checked = unless_resuming(enrollment.check(Some(&options.name), peer).await, dir)?;
    if let Some((peer, error)) = peer.zip(checked.and_then(|it| it.peer_error)) {
        return Err(CommandError::failed(format!(
            "the mesh cannot connect to this machine's peer port {peer}: {error}; allow TCP on that \
             port between all servers, or correct --advertise"
        )));
    }
    if let Some(address) = peer.and(grant.server.peer.as_ref()) {
        preflight::probe_peer_port(address).await?;
    }
    match &grant.server.gossip {
        Some(address) => preflight::probe_gossip_port(address).await,
        None => Ok(()),
    }
}
