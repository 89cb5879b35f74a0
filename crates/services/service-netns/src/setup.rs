//! Sets up the sockets, rules and routes of each kind of workload.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use proxy_dns::server::forward::{Upstreams, system_servers};
use tokio::net::UdpSocket;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::Instrument as _;

use crate::addresses::{DOCKER_RESOLVER, is_outside};
use crate::dns::OutsideResolver;
use crate::dns::bypass::{ServiceNames, heartbeat_socket, send_heartbeats};
use crate::egress::{Egress, icmp_sockets};
use crate::host_port::HostPort;
use crate::namespace::{Namespace, failed_to};
use crate::relay::{Dialer, Flusher, Link, Relay};
use crate::rules::{self, OpenPorts};
use crate::socket_table;
use crate::sockets::Listeners;

/// How long a container's new `egress` list waits for the addresses of its names.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
const RETRY_DELAY: Duration = Duration::from_secs(5);
const OPEN_RAW_SOCKETS: &str = "open raw sockets in the network namespace, which needs CAP_NET_RAW";

/// How a workload reaches outside hosts.
#[derive(Debug)]
pub enum Network {
    /// The namespace is empty, and the holder relays to the machine's network and these ports.
    Relayed(Vec<HostPort>),
    /// The namespace keeps its engine's network.
    Container(Container),
}

/// What the engine and the labels specify for a container.
#[derive(Debug, Default)]
pub struct Container {
    /// The path of its `resolv.conf` on the machine.
    pub resolv_conf: PathBuf,
    /// The servers to which Docker's resolver forwards, if they are not the machine's.
    pub dns_servers: Vec<IpAddr>,
    /// The TCP ports that stay reachable from the engine's network.
    pub open_tcp: Vec<u16>,
    /// The UDP ports that stay reachable from the engine's network.
    pub open_udp: Vec<u16>,
    /// The descriptors of an earlier holder, if the node still had them.
    pub reclaimed: Vec<OwnedFd>,
}

/// A workload whose rules are loaded.
#[derive(Debug)]
pub(crate) struct Workload {
    pub(crate) listeners: Arc<Listeners>,
    pub(crate) egress: Arc<Egress>,
    pub(crate) resolver: Arc<OutsideResolver>,
    pub(crate) relay: Option<Flusher>,
    /// Only a container outlives its holder, and so needs them.
    pub(crate) service_names: Option<ServiceNames>,
    pub(crate) tasks: JoinSet<()>,
}

/// Blocks inbound connections to a namespace that cannot be attached, also established ones.
pub async fn seal(namespace: &Namespace) -> io::Result<()> {
    namespace.nft(rules::input(OpenPorts::default())).await?;
    cut_inbound(namespace).await
}

/// Must follow the input rules, so that no connection arrives after the listing.
async fn cut_inbound(namespace: &Namespace) -> io::Result<()> {
    let connections = namespace.call(socket_table::connections).await;
    let connections = connections.map_err(failed_to("list the workload's connections"))?;
    if connections.is_empty() {
        return Ok(());
    }
    namespace
        .nft(rules::earlier_connections(&connections))
        .await
}

pub(crate) async fn relayed(
    namespace: &Namespace,
    host_ports: Vec<HostPort>,
    mut ports: Vec<u16>,
) -> io::Result<Workload> {
    ports.extend(host_ports.iter().map(|it| it.number()));
    namespace.ip(rules::interfaces()).await?;
    let listeners = open_listeners(namespace, Vec::new(), ports.clone()).await?;
    let routes = rules::default_routes(listeners.has_ipv6(), machine_has_ipv6()?);
    namespace
        .ip(routes + &rules::service_routes(listeners.has_ipv6()))
        .await?;
    let link = namespace.call(move || Link::open(&ports)).await;
    let link = link.map_err(failed_to(OPEN_RAW_SOCKETS))?;

    let egress = Arc::<Egress>::default();
    let resolver = OutsideResolver::new(
        "/etc/resolv.conf".into(),
        Upstreams::default(),
        Arc::clone(&egress),
    );
    let (servers, resolver) = (ips(&resolver.settings().servers), Arc::new(resolver));
    let script = rules::relayed(&listeners, &servers, &link.addresses(), &host_ports);
    namespace.nft(script).await?;

    let dialer = Dialer {
        egress: Arc::clone(&egress),
        resolver: Arc::clone(&resolver),
        namespace: namespace.clone(),
        host_ports,
    };
    let (relay, flusher) = Relay::new(link, dialer)?;
    let mut tasks = JoinSet::new();
    tasks.spawn(relay.run().in_current_span());
    Ok(Workload {
        listeners,
        egress,
        resolver,
        relay: Some(flusher),
        service_names: None,
        tasks,
    })
}

pub(crate) async fn container(
    namespace: &Namespace,
    container: Container,
    ports: Vec<u16>,
) -> io::Result<Workload> {
    let open = OpenPorts {
        tcp: &container.open_tcp,
        udp: &container.open_udp,
    };
    let avoided = [&ports, open.tcp, open.udp].concat();
    let listeners = open_listeners(namespace, container.reclaimed, avoided).await?;
    let egress = Arc::new(Egress::of_container(namespace.clone()));
    let upstreams = Upstreams::with_sockets(Arc::new(namespace.clone()));
    let resolver = Arc::new(OutsideResolver::new(
        container.resolv_conf,
        upstreams,
        Arc::clone(&egress),
    ));

    let servers = ips(&resolver.settings().servers);
    let mut forwarders = container.dns_servers;
    if forwarders.is_empty() {
        forwarders = ips(&system_servers());
    }
    if !servers.contains(&DOCKER_RESOLVER) {
        forwarders.clear();
    }
    let script = rules::input(open) + &rules::container(&listeners, &servers, &forwarders);
    namespace.nft(script).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(send_heartbeats(namespace.call(heartbeat_socket).await?));
    cut_inbound(namespace).await?;
    route_resolvers(namespace, servers).await?;

    let service_names = ServiceNames::default();
    let loading = service_names.load_changes(namespace.clone(), Arc::clone(&resolver));
    tasks.spawn(loading.in_current_span());
    let icmp = namespace.call(icmp_sockets).await;
    for socket in icmp.map_err(failed_to(OPEN_RAW_SOCKETS))? {
        tasks.spawn(
            Arc::clone(&egress)
                .log_denials(UdpSocket::from_std(socket.into())?)
                .in_current_span(),
        );
    }
    tasks.spawn(apply_lists(Arc::clone(&egress), Arc::clone(&resolver)).in_current_span());
    namespace
        .ip(rules::service_routes(listeners.has_ipv6()))
        .await?;
    Ok(Workload {
        listeners,
        egress,
        resolver,
        relay: None,
        service_names: Some(service_names),
        tasks,
    })
}

/// Without a route, as with `network_mode: none`, a query fails before any rule can redirect it.
async fn route_resolvers(namespace: &Namespace, servers: Vec<IpAddr>) -> io::Result<()> {
    for server in servers.into_iter().filter(IpAddr::is_ipv4) {
        // This sends nothing.
        let connect = move || std::net::UdpSocket::bind("0.0.0.0:0")?.connect((server, 53));
        let result = namespace.call(connect).await;
        if result.is_err_and(|error| error.kind() == io::ErrorKind::NetworkUnreachable) {
            let route = format!("route replace local {server} dev lo\n");
            namespace.ip(route).await?;
        }
    }
    Ok(())
}

async fn open_listeners(
    namespace: &Namespace,
    reclaimed: Vec<OwnedFd>,
    avoided: Vec<u16>,
) -> io::Result<Arc<Listeners>> {
    let opened = namespace
        .call(move || Listeners::open(reclaimed, &avoided))
        .await;
    opened
        .map(Arc::new)
        .map_err(failed_to("listen in the network namespace"))
}

/// Loads each new `egress` list of a container.
async fn apply_lists(egress: Arc<Egress>, resolver: Arc<OutsideResolver>) {
    loop {
        let changed = egress.changed();
        // A slower name is learned when the container resolves it.
        let _ = timeout(LOOKUP_TIMEOUT, resolver.learn_listed_names()).await;
        while let Err(error) = egress.apply().await {
            tracing::warn!("failed to apply the egress list: {error}");
            sleep(RETRY_DELAY).await;
        }
        changed.await;
    }
}

fn ips(servers: &[SocketAddr]) -> Vec<IpAddr> {
    servers.iter().map(SocketAddr::ip).collect()
}

fn machine_has_ipv6() -> io::Result<bool> {
    let interfaces =
        nix::ifaddrs::getifaddrs().map_err(failed_to("list the machine's addresses"))?;
    let mut addresses = interfaces.filter_map(|it| Some(it.address?.as_sockaddr_in6()?.ip()));
    Ok(addresses.any(|ip| is_outside(ip.into())))
}
