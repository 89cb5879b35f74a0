//! `skein join`: enrolls this machine with a token, and runs its node.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs, UdpSocket};
use std::process::ExitCode;
use std::time::Duration;

use mesh_identity::client::{Applicant, Enrollment, Grant};
use mesh_identity::{CredentialsDir, Role};
use model::{Host, HostPort};
use node::NodeOptions;

use super::flags::Node;
use super::{Settings, preflight};
use crate::client::enrollment::{enroll, unless_resuming};
use crate::client::options::{OutputFlag, duration};
use crate::client::session::block_on;
use crate::client::token_source::TokenSource;
use crate::error::CommandError;
use crate::output::Output;

/// Join a mesh with a token, and run a server or an agent
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  skein join skein1_…
  skein join --token-file token --data-dir /var/lib/skein --advertise m2.example.com

The token decides whether the node is a server or an agent. All ports are authenticated, and by
default listen on all interfaces, or only on the advertised address if that is loopback. The name
and the advertised host are remembered.

On a data directory that is already set up, it just runs the node, and does not read the token.

For ports, limits, snapshots and more, it also takes the flags in `skein node --help`.")]
pub(crate) struct Join {
    #[command(flatten)]
    token: TokenSource,
    /// How long to keep trying the token's servers
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    format: OutputFlag,
    #[command(flatten)]
    node: Node,
}

impl Join {
    /// Runs the node until it is asked to stop.
    pub(crate) fn run(self) -> ExitCode {
        let mut output = Output::standard(self.format.output);
        super::run(&mut output, |_| self.prepare())
    }

    fn prepare(self) -> Result<Settings, CommandError> {
        let node = self.node.with_config_file()?;
        let dir = node.credentials_dir();
        if !dir.is_set_up() {
            preflight::check_data_dir(&node.data_dir())?;
            let token = self.token.read()?;
            let towards_mesh = || token.servers.iter().find_map(source_ip).map(Host::Ip);
            let host = node
                .advertised_host()
                .or_else(towards_mesh)
                .ok_or_else(|| {
                    CommandError::failed(
                        "this machine has no route to the token's servers; check its network",
                    )
                })?;
            let options = node.clone().resolve_new(&host)?;
            let enrollment = Enrollment::new(token, self.timeout)?;
            block_on(Box::pin(join(enrollment, &dir, &options, host)))?;
        }
        node.resolve()
    }
}

/// The address from which this machine reaches `server`. Nothing is sent.
fn source_ip(server: &HostPort) -> Option<IpAddr> {
    let server = server.to_string().to_socket_addrs().ok()?.next()?;
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect(server).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

async fn join(
    mut enrollment: Enrollment,
    dir: &CredentialsDir,
    options: &NodeOptions,
    host: Host,
) -> Result<(), CommandError> {
    let grant = unless_resuming(enrollment.check(None, None).await, dir)?;
    if let Some(grant) = &grant {
        check(&mut enrollment, dir, options, grant).await?;
    }
    let is_agent = grant.is_some_and(|grant| grant.role == Role::Agent);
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
    hosts.sort();
    hosts.dedup();
    let applicant = Applicant {
        name: options.name.clone(),
        advertise: Some(host),
        hosts,
        addresses: Some(mesh_identity::Addresses {
            client: (!is_agent).then(|| addresses.client.advertise.clone()),
            peer: (!is_agent).then(|| addresses.peer.advertise.clone()),
            gossip: Some(addresses.gossip.advertise.clone()),
        }),
    };
    enroll(&mut enrollment, dir, applicant).await.map(drop)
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
