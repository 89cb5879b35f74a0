//! One attempt to exchange a token for a node's credentials.

use std::net::Ipv4Addr;
use std::time::Duration;

use cli_base::client::enrollment::{enroll, unless_resuming};
use cli_base::client::server_address::ServerAddress;
use cli_base::error::CommandError;
use mesh_identity::client::{Applicant, Enrollment, Error, Grant};
use mesh_identity::{CredentialsDir, Role, Token};
use model::{Host, HostPort};
use node_base::options::NodeOptions;

use super::reachability;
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
    let grant = match enrollment.check(None, None).await {
        // A provisioned token names servers that may not have started yet.
        Err(error @ (Error::Unreachable(_) | Error::Foreign(_)))
            if token.provisioning.is_none() =>
        {
            return Err(reachability::explain(error, &servers(node, token)));
        }
        checked => unless_resuming(checked, dir)?,
    };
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
    preflight::check_common_ports(addresses)?;
    let is_server = role == Role::Server;
    if is_server {
        preflight::check_store_ports(addresses)?;
    }
    reachability::check_own_address(addresses, grant)?;
    let listeners = is_server.then(|| preflight::listen(&addresses.peer));
    let peer = is_server.then_some(&addresses.peer.advertise);
    let checked = match enrollment.check(Some(&options.name), peer).await {
        // The name may be taken by an earlier attempt, whose address need not be this one's.
        Err(Error::Refused(_)) if dir.key_file().exists() => enrollment.check(None, peer).await,
        checked => checked,
    };
    if let (Some(checked), Some(peer), Some(listeners)) =
        (unless_resuming(checked, dir)?, peer, &listeners)
    {
        reachability::check_dial_back(peer, listeners, checked.peer_error).await?;
    }
    reachability::check_server(grant, is_server).await
}
