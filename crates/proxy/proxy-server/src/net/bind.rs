//! Binds a listener's address exclusively, with one socket per worker.
//!
//! `SO_REUSEPORT` lets any process of the same user silently share an address. The first socket
//! therefore binds without it, which fails if the address is in use, and enables it only afterwards
//! for the other workers' sockets. The exception is a port that a listener on `0.0.0.0` shares with
//! the loopback addresses of services. The kernel then prefers the more specific address.
//!
//! Under systemd the sockets are also stored for the next process, which uses them instead of
//! binding.

use std::collections::BTreeSet;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use rustix::io::Errno;
pub(crate) use socket_store::{Endpoint as BindAddress, Transport};
use socket2::{Domain, Protocol, Socket, TcpKeepalive, Type};
use tokio::time::{Instant, sleep};

use super::reserved::ReservedPorts;

/// The kernel's accept queue length, per socket.
const BACKLOG: i32 = 1024;
/// How long a client connection is silent before the kernel probes it.
const KEEPALIVE_TIME: Duration = Duration::from_secs(300);
/// The requested receive buffer size of a UDP socket.
const UDP_BUFFER_BYTES: usize = 1 << 20;
/// Listeners leave this many file descriptors, or a quarter of a low limit, to the rest of the node.
const RESERVED_FDS: u64 = 256;
/// How long systemd may take to close its copy of a socket.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// One worker's socket of a listener.
#[derive(Debug)]
pub(crate) enum ListenSocket {
    Tcp(TcpListener),
    /// The counter holds the number of sessions on all workers' sockets at this address.
    Udp(UdpSocket, Arc<AtomicUsize>),
    Quic(UdpSocket, proxy_http3::Shard),
}

/// How an address is bound.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Binding {
    pub(crate) owner: Owner,
    pub(crate) sockets: Sockets,
    /// Another listener of this proxy has the same port, on an address that overlaps this one.
    pub(crate) shares_port: bool,
}

/// Whose sockets they are in the descriptor store.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Owner {
    Listeners,
    Services,
}

impl Owner {
    fn as_str(self) -> &'static str {
        match self {
            Self::Listeners => "listener",
            Self::Services => "service",
        }
    }
}

/// The sockets for this number of workers.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Sockets {
    PerWorker(usize),
    /// A descriptor each of one socket, for addresses that are too numerous to have more.
    OneForAll(usize),
}

/// The TCP ports on which this proxy listens at the loopback addresses of services.
#[derive(Debug, Default)]
pub(crate) struct SharedPorts {
    ports: BTreeSet<u16>,
    /// A loopback address on which nothing listens.
    unused: Option<Ipv4Addr>,
    /// What no declared listener may bind at all.
    pub(crate) reserved: ReservedPorts,
}

impl SharedPorts {
    pub(crate) fn new(ports: BTreeSet<u16>, unused: Ipv4Addr) -> Self {
        Self {
            ports,
            unused: Some(unused),
            reserved: ReservedPorts::default(),
        }
    }

    /// Binds a declared listener, which may be on `0.0.0.0` and one of these ports.
    pub(crate) fn bind(
        &self,
        requested: BindAddress,
        workers: usize,
    ) -> Result<(BindAddress, Vec<ListenSocket>), BindError> {
        if self.reserved.contains(requested) {
            return Err(BindError::Reserved(requested.address));
        }
        let port = requested.address.port();
        // Only another socket on `0.0.0.0` can block the unused address, and its port must not be
        // shared.
        let is_free = |ip: Ipv4Addr| {
            let probe = || open(requested)?.bind(&SocketAddr::from((ip, port)).into());
            probe().is_ok()
        };
        let binding = Binding {
            owner: Owner::Listeners,
            sockets: Sockets::PerWorker(workers),
            shares_port: requested.transport == Transport::Tcp
                && requested.address.ip() == Ipv4Addr::UNSPECIFIED
                && self.ports.contains(&port)
                && self.unused.is_some_and(is_free),
        };
        bind_as(requested, binding)
    }
}

/// Why a listener could not be opened as configured.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindError {
    /// Another socket, in this or another process, is bound to the address.
    #[error(
        "{0} is in use; stop the process that listens there (`ss -ltnp`) or bind another address"
    )]
    InUse(SocketAddr),
    /// Another socket has the UDP port of a listener with `http3`. Its TCP port is served.
    #[error(
        "UDP {0} is in use, so HTTP/3 is not served there; stop the process that has it \
         (`ss -lunp`) or remove `http3`"
    )]
    Http3InUse(SocketAddr),
    /// The address overlaps one of the node's own.
    #[error("{0} is one of this node's own ports; bind another address")]
    Reserved(SocketAddr),
    /// No interface has the address.
    #[error("{0} is not an address of this machine; bind one that is, or `:port` for all")]
    NotAvailable(SocketAddr),
    /// The port is below 1024 and the process lacks the privilege to bind it.
    #[error(
        "permission denied to bind {0}; run with CAP_NET_BIND_SERVICE or bind a port of 1024 or \
         higher"
    )]
    Denied(SocketAddr),
    /// Another listener in the same config has the same address.
    #[error(
        "{address} is already bound by listener {other_listener}; give one of them another \
         address"
    )]
    Conflict {
        /// The address.
        address: SocketAddr,
        /// The other listener.
        other_listener: String,
    },
    /// The listener's certificates cannot be loaded. Its previous config, if any, stays active.
    #[error("{0}")]
    Tls(tls::LoadError),
    /// Any other operating system error.
    #[error("failed to bind {address}: {error}; check the address and the system's limits")]
    Other {
        /// The address.
        address: SocketAddr,
        /// The operating system's message.
        error: String,
    },
}

impl BindError {
    fn new(address: SocketAddr, error: &io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::AddrInUse => Self::InUse(address),
            io::ErrorKind::AddrNotAvailable => Self::NotAvailable(address),
            io::ErrorKind::PermissionDenied => Self::Denied(address),
            _ => Self::Other {
                address,
                error: error.to_string(),
            },
        }
    }
}

/// Binds an address, and returns a socket for each worker. The returned address has the actual port
/// if port 0 was requested. There are more sockets if the previous process had more workers:
/// closing one would reset the connections in its queue.
pub(crate) fn bind_as(
    requested: BindAddress,
    binding: Binding,
) -> Result<(BindAddress, Vec<ListenSocket>), BindError> {
    bind_all(requested, binding).map_err(|error| BindError::new(requested.address, &error))
}

/// Whether every socket that conflicts with this address has `SO_REUSEPORT` set and belongs to this
/// user. If so, it may be one of our own that is about to close.
pub(crate) fn is_shareable(requested: BindAddress) -> bool {
    let bind_shared = || -> io::Result<()> {
        let socket = open(requested)?;
        socket.set_reuse_port(true)?;
        socket.bind(&requested.address.into())
    };
    bind_shared().is_ok()
}

/// Whether this process can have sockets of the address's IP family. A wildcard address can then
/// be bound even if no interface has an address of that family.
pub(crate) fn has_family(address: SocketAddr) -> bool {
    let error = Socket::new(Domain::for_address(address), Type::DGRAM, None).err();
    error.as_ref().and_then(Errno::from_io_error) != Some(Errno::AFNOSUPPORT)
}

/// Closes the stored sockets of `owner` that are not at one of these addresses.
pub(crate) fn retain_stored(owner: Owner, is_served: impl Fn(BindAddress) -> bool) {
    socket_store::retain(owner.as_str(), is_served);
}

/// Gives systemd time to close the UDP sockets that block these addresses.
pub(crate) async fn wait_for_release(awaited: &[BindAddress]) {
    let is_blocked = |awaited: &BindAddress| {
        let probe = || open(*awaited)?.bind(&awaited.address.into());
        awaited.transport == Transport::Udp && probe().is_err()
    };
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while socket_store::is_enabled() && awaited.iter().any(is_blocked) && Instant::now() < deadline
    {
        sleep(RELEASE_POLL_INTERVAL).await;
    }
}

fn bind_all(
    requested: BindAddress,
    binding: Binding,
) -> io::Result<(BindAddress, Vec<ListenSocket>)> {
    let owner = binding.owner.as_str();
    let mut sockets = socket_store::take(owner, requested);
    let stored = sockets.len();
    if stored == 0 {
        let first = open(requested)?;
        first.set_reuse_port(binding.shares_port)?;
        first.bind(&requested.address.into())?;
        first.set_reuse_port(true)?;
        sockets.push(start(first, requested.transport)?);
    }
    let address = sockets[0]
        .local_addr()?
        .as_socket()
        .unwrap_or(requested.address);
    let bound = BindAddress {
        address,
        ..requested
    };
    while matches!(binding.sockets, Sockets::PerWorker(count) if sockets.len() < count) {
        let sibling = open(bound)?;
        sibling.set_reuse_port(true)?;
        sibling.bind(&bound.address.into())?;
        sockets.push(start(sibling, requested.transport)?);
    }
    let new: Vec<_> = sockets[stored..].iter().map(AsFd::as_fd).collect();
    socket_store::add(owner, requested, &new);
    if let Sockets::OneForAll(workers) = binding.sockets {
        while sockets.len() < workers {
            sockets.push(sockets[0].try_clone()?);
        }
    }
    let sessions = Arc::<AtomicUsize>::default();
    let sockets = sockets.into_iter().map(|socket| match requested.transport {
        Transport::Tcp => ListenSocket::Tcp(socket.into()),
        Transport::Udp => ListenSocket::Udp(socket.into(), sessions.clone()),
    });
    Ok((bound, sockets.collect()))
}

/// Makes a bound socket ready to receive.
fn start(socket: Socket, transport: Transport) -> io::Result<Socket> {
    match transport {
        Transport::Tcp => {
            // Accepted sockets inherit this, so a quiet stream ends when its client has vanished.
            socket.set_tcp_keepalive(&TcpKeepalive::new().with_time(KEEPALIVE_TIME))?;
            socket.listen(BACKLOG)?;
        }
        // Absorbs bursts while the worker is busy. The kernel caps the size at its own limit.
        Transport::Udp => drop(socket.set_recv_buffer_size(UDP_BUFFER_BYTES)),
    }
    Ok(socket)
}

fn open(BindAddress { transport, address }: BindAddress) -> io::Result<Socket> {
    let (kind, protocol) = match transport {
        Transport::Tcp => (Type::STREAM, Protocol::TCP),
        Transport::Udp => (Type::DGRAM, Protocol::UDP),
    };
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    lifecycle::leave_descriptors(&socket, RESERVED_FDS)?;
    if transport == Transport::Tcp {
        // A previous process's connections in TIME_WAIT must not block the address. On a UDP socket
        // this option would let other processes take the address.
        socket.set_reuse_address(true)?;
    } else {
        crate::net::udp::enable_packet_info(&socket, address.ip())?;
    }
    if address.is_ipv6() {
        // `[::]` means IPv6 only. IPv4 has its own socket.
        socket.set_only_v6(true)?;
    }
    socket.set_nonblocking(true)?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BOTH: [Transport; 2] = [Transport::Tcp, Transport::Udp];

    fn bind_address(transport: Transport, address: &str) -> BindAddress {
        let address = address.parse().unwrap();
        BindAddress { transport, address }
    }

    fn bind(
        requested: BindAddress,
        workers: usize,
    ) -> Result<(BindAddress, Vec<ListenSocket>), BindError> {
        SharedPorts::default().bind(requested, workers)
    }

    fn local(socket: &ListenSocket) -> SocketAddr {
        match socket {
            ListenSocket::Tcp(socket) => socket.local_addr().unwrap(),
            ListenSocket::Udp(socket, _) | ListenSocket::Quic(socket, _) => {
                socket.local_addr().unwrap()
            }
        }
    }

    #[test]
    fn workers_share_an_address_and_other_binds_fail() {
        for transport in BOTH {
            let (bound, sockets) = bind(bind_address(transport, "127.0.0.1:0"), 3).unwrap();
            assert_eq!(sockets.len(), 3);
            for socket in &sockets {
                assert_eq!(local(socket), bound.address);
            }
            let refused = bind(bound, 1).unwrap_err();
            assert_eq!(refused, BindError::InUse(bound.address));
            let everywhere = SocketAddr::from(([0, 0, 0, 0], bound.address.port()));
            let wildcard = BindAddress {
                address: everywhere,
                ..bound
            };
            assert_eq!(bind(wildcard, 1).unwrap_err(), BindError::InUse(everywhere));
            assert!(wildcard.overlaps(bound));
            drop(sockets);
            assert!(bind(bound, 2).is_ok());
        }
    }

    #[test]
    fn detects_another_socket_that_uses_reuseport() {
        for transport in BOTH {
            let any = bind_address(transport, "127.0.0.1:0");
            let other = open(any).unwrap();
            other.set_reuse_port(true).unwrap();
            other.bind(&any.address.into()).unwrap();
            let other = start(other, transport).unwrap();
            let address = other.local_addr().unwrap().as_socket().unwrap();
            let error = bind(BindAddress { address, ..any }, 1).unwrap_err();
            assert_eq!(error, BindError::InUse(address));
            assert!(error.to_string().contains("in use; stop the process"));
        }
    }

    #[test]
    fn tcp_and_udp_have_separate_ports() {
        let (tcp, _sockets) = bind(bind_address(Transport::Tcp, "127.0.0.1:0"), 1).unwrap();
        let udp = BindAddress {
            transport: Transport::Udp,
            ..tcp
        };
        assert!(!udp.overlaps(tcp));
        // This may fail if another process has the UDP port, but never because of the TCP socket.
        let _ = bind(udp, 1);
    }

    #[test]
    fn reports_an_address_that_is_not_local() {
        for transport in BOTH {
            let foreign = bind_address(transport, "192.0.2.1:0");
            let error = BindError::NotAvailable(foreign.address);
            assert_eq!(bind(foreign, 1).unwrap_err(), error);
        }
    }
}
