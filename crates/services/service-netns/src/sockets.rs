//! The sockets inside a workload. They must be made on the namespace's thread.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::Range;
use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{Domain, Socket, TcpKeepalive, Type};

use crate::addresses::{NODE_SOURCE, NODE_SOURCE_V6};

/// The holder's ports. Ephemeral ones include ports that an application may bind later, such as 50051.
const PORTS: Range<u16> = 64_900..65_400;
const BACKLOG: i32 = 4096;
/// Connection tracking forgets a half-closed connection, and so its redirect, after a silent minute.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// A listening or UDP socket on the workload's loopback.
#[derive(Debug)]
pub(crate) struct Bound {
    pub(crate) socket: Socket,
    pub(crate) address: SocketAddr,
}

/// The DNS server's sockets of one address family.
#[derive(Debug)]
pub(crate) struct DnsSockets {
    pub(crate) udp: Bound,
    pub(crate) tcp: Bound,
}

/// The targets of the redirects. Each list has IPv4, and then IPv6 if that is enabled.
#[derive(Debug)]
pub(crate) struct Listeners {
    pub(crate) calls: Bound,
    pub(crate) dns: Vec<DnsSockets>,
}

impl Listeners {
    /// Reuses `reclaimed`, an earlier holder's [`Self::descriptors`], and binds what is missing.
    pub(crate) fn open(reclaimed: Vec<OwnedFd>, avoided: &[u16]) -> io::Result<Self> {
        let mut reclaimed = reclaimed.into_iter();
        let mut open = |ip, kind| {
            let reused = reclaimed.next().and_then(|it| reuse(it.into(), ip, kind));
            reused.map_or_else(|| bind(ip, kind, avoided), Ok)
        };
        let calls = open(Ipv4Addr::LOCALHOST.into(), Type::STREAM)?;
        let mut dns = Vec::new();
        for ip in loopback_addresses() {
            let (udp, tcp) = (open(ip, Type::DGRAM)?, open(ip, Type::STREAM)?);
            dns.push(DnsSockets { udp, tcp });
        }
        Ok(Self { calls, dns })
    }

    pub(crate) fn has_ipv6(&self) -> bool {
        self.dns.iter().any(|it| it.udp.address.is_ipv6())
    }

    pub(crate) fn descriptors(&self) -> io::Result<Vec<OwnedFd>> {
        let dns = self.dns.iter().flat_map(|it| [&it.udp, &it.tcp]);
        let all = std::iter::once(&self.calls).chain(dns);
        all.map(|it| Ok(it.socket.try_clone()?.into())).collect()
    }
}

/// One for each enabled address family.
pub(crate) fn loopback_addresses() -> Vec<IpAddr> {
    let mut addresses = vec![Ipv4Addr::LOCALHOST.into()];
    if UdpSocket::bind((Ipv6Addr::LOCALHOST, 0)).is_ok() {
        addresses.push(Ipv6Addr::LOCALHOST.into());
    }
    addresses
}

pub(crate) fn domain_of(ip: IpAddr) -> Domain {
    Domain::for_address((ip, 0).into())
}

pub(crate) fn unbound(family: IpAddr, kind: Type) -> io::Result<Socket> {
    Socket::new(domain_of(family), kind.nonblocking(), None)
}

fn reuse(socket: Socket, ip: IpAddr, kind: Type) -> Option<Bound> {
    let address = socket.local_addr().ok()?.as_socket()?;
    let fits = address.ip() == ip && PORTS.contains(&address.port());
    socket.set_nonblocking(true).ok()?;
    (fits && socket.r#type().ok()? == kind).then_some(Bound { socket, address })
}

pub(crate) fn bind(ip: IpAddr, kind: Type, avoided: &[u16]) -> io::Result<Bound> {
    let socket = unbound(ip, kind)?;
    socket.set_reuse_address(kind == Type::STREAM)?;
    for port in PORTS.filter(|port| !avoided.contains(port)) {
        let address = SocketAddr::new(ip, port);
        match socket.bind(&address.into()) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => continue,
            result => result?,
        }
        if kind == Type::STREAM {
            let keepalive = TcpKeepalive::new().with_time(KEEPALIVE);
            socket.set_tcp_keepalive(&keepalive.with_interval(KEEPALIVE))?;
            socket.listen(BACKLOG)?;
        }
        return Ok(Bound { socket, address });
    }
    Err(io::Error::other(format!(
        "the workload uses all of the ports {PORTS:?}"
    )))
}

/// An unconnected socket with which the node dials the application.
pub(crate) fn for_node(ipv6: bool) -> io::Result<OwnedFd> {
    let source: IpAddr = if ipv6 {
        NODE_SOURCE_V6.into()
    } else {
        NODE_SOURCE.into()
    };
    let socket = unbound(source, Type::STREAM)?;
    // Both options also apply to IPv6. A port that `connect` chooses may be in TIME_WAIT.
    socket.set_freebind_v4(true)?;
    setsockopt(&socket, sockopt::IpBindAddressNoPort, &true)?;
    socket.bind(&SocketAddr::new(source, 0).into())?;
    Ok(socket.into())
}

/// Whether the socket has one of `events`, or an error, at this moment.
pub(crate) fn is_ready(socket: impl AsFd, events: PollFlags) -> bool {
    let mut sockets = [PollFd::new(&socket, events)];
    rustix::io::retry_on_intr(|| poll(&mut sockets, Some(&Timespec::default()))) != Ok(0)
}
