//! Finds this machine's address in its routing table. Nothing is sent.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::sync::mpsc;
use std::time::{Duration, Instant};

use model::HostPort;

/// Addresses that no network has a route of its own for (RFC 5737, RFC 6666).
const UNROUTED: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(203, 0, 113, 1)),
    IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 1)),
];
/// A node must start while DNS is down.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The address from which this machine reaches others by its default route, IPv4 first.
pub fn default_route_ip() -> Option<IpAddr> {
    UNROUTED.into_iter().find_map(source_ip)
}

/// Whether `ip` is the address of the default route; `None` if its IP version has no such route.
pub fn is_on_default_route(ip: IpAddr) -> Option<bool> {
    source_ip(UNROUTED[usize::from(ip.is_ipv6())]).map(|source| source == ip)
}

/// Whether this machine has `ip`. Binding it would also succeed with `ip_nonlocal_bind`. A lack of
/// descriptors does not show that the address is gone.
pub fn is_local_ip(ip: IpAddr) -> bool {
    let is_local = match ip {
        // The route to a secondary IPv4 address starts at the primary one.
        IpAddr::V4(_) => UdpSocket::bind((ip, 0))
            .and_then(|it| it.connect((ip, 9)))
            .map(|()| true),
        IpAddr::V6(_) => try_source_ip(ip).map(|source| source == Some(ip)),
    };
    is_local.unwrap_or_else(|error| lifecycle::is_exhausted(&error))
}

/// The addresses of all of this machine's interfaces. Blocks.
pub fn machine_addresses() -> Vec<IpAddr> {
    let interfaces = nix::ifaddrs::getifaddrs().into_iter().flatten();
    let ips = interfaces.filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
        ipv4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
    });
    ips.collect()
}

/// The address from which this machine reaches `servers`, other than over loopback. Blocks.
///
/// A specific route is preferred, because the default route also leads to addresses that are no
/// longer in use.
pub fn ip_towards(servers: &[HostPort]) -> Option<IpAddr> {
    let deadline = Instant::now() + LOOKUP_TIMEOUT;
    let sources = servers.iter().filter_map(|server| {
        let addresses = resolve(server, deadline).into_iter();
        addresses
            .filter_map(|address| source_ip(address.ip()))
            .min_by_key(IpAddr::is_ipv6)
    });
    sources.min_by_key(|source| is_on_default_route(*source) == Some(true))
}

fn resolve(server: &HostPort, deadline: Instant) -> Vec<SocketAddr> {
    if let Some(address) = server.socket_addr() {
        return vec![address];
    }
    let ((sender, receiver), name) = (mpsc::channel(), server.to_string());
    std::thread::spawn(move || sender.send(name.to_socket_addrs().into_iter().flatten().collect()));
    let found = receiver.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    found.unwrap_or_default()
}

fn source_ip(target: IpAddr) -> Option<IpAddr> {
    try_source_ip(target).ok()?
}

fn try_source_ip(target: IpAddr) -> io::Result<Option<IpAddr>> {
    let any: IpAddr = match target {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    // Connecting a UDP socket only selects a route.
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect((target, 9))?;
    let source = socket.local_addr()?.ip();
    let is_link_local = matches!(source, IpAddr::V6(ip) if ip.is_unicast_link_local());
    Ok((!source.is_loopback() && !source.is_unspecified() && !is_link_local).then_some(source))
}
