//! Binds listeners: one socket per worker on one address, and nobody else's.
//!
//! Owns the guard against silent sharing. SO_REUSEPORT lets any process of the same user join an
//! address; so the first socket binds without it, which fails if anybody is there, and is opened to
//! its siblings only then. Never accepts.

use std::fmt;
use std::io;
use std::net::{SocketAddr, TcpListener, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use socket2::{Domain, Protocol, Socket, Type};

/// Connections that the kernel holds per socket until they are accepted; more are not answered.
const BACKLOG: i32 = 1024;
/// What a socket for datagrams may hold.
const UDP_BUFFER_BYTES: usize = 1 << 20;

/// What carries a listener's bytes: each has addresses of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Transport {
    Tcp,
    Udp,
}

/// Where a listener is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BindAddress {
    pub(crate) transport: Transport,
    pub(crate) address: SocketAddr,
}

impl BindAddress {
    /// Whether the two cannot be bound at the same time.
    pub(crate) fn overlaps(self, other: Self) -> bool {
        let (ours, theirs) = (self.address, other.address);
        let same_ip = ours.ip() == theirs.ip();
        self.transport == other.transport
            && ours.port() == theirs.port()
            && ours.is_ipv4() == theirs.is_ipv4()
            && (same_ip || ours.ip().is_unspecified() || theirs.ip().is_unspecified())
    }
}

impl fmt::Display for BindAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.transport {
            Transport::Tcp => self.address.fmt(f),
            Transport::Udp => write!(f, "{}/udp", self.address),
        }
    }
}

/// One worker's socket of a listener.
#[derive(Debug)]
pub(crate) enum ListenSocket {
    Tcp(TcpListener),
    /// With what counts the sessions of all its siblings.
    Udp(UdpSocket, Arc<AtomicUsize>),
}

/// Why a listener cannot be opened as it should be.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindError {
    /// Another socket, of this process or another one, has the address.
    #[error(
        "{0} is in use; stop the process that listens there (`ss -ltnp`) or bind another address"
    )]
    InUse(SocketAddr),
    /// No interface has the address.
    #[error("{0} is not an address of this machine; bind one that is, or `:port` for all")]
    NotAvailable(SocketAddr),
    /// A port below 1024 without the right to it.
    #[error(
        "{0} needs a privilege; run with CAP_NET_BIND_SERVICE or bind a port of 1024 or higher"
    )]
    Denied(SocketAddr),
    /// Another listener of the same config binds it.
    #[error(
        "{address} is bound by listener {other_listener} too; give one of them another address"
    )]
    Conflict {
        /// The address.
        address: SocketAddr,
        /// The other listener.
        other_listener: String,
    },
    /// Its certificates cannot be used. What was served before, is still.
    #[error("{0}")]
    Tls(tls::LoadError),
    /// Anything else that the system says.
    #[error("{address} cannot be bound: {error}; check the address and the system's limits")]
    Other {
        /// The address.
        address: SocketAddr,
        /// The system's words.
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

/// So many sockets on `place`, and the place with its port if that was 0.
pub(crate) fn bind(
    place: BindAddress,
    sockets: usize,
) -> Result<(BindAddress, Vec<ListenSocket>), BindError> {
    bind_all(place, sockets).map_err(|error| BindError::new(place.address, &error))
}

/// Whether nobody but this process, and others of its user that share, has a socket in the way.
pub(crate) fn is_shareable(place: BindAddress) -> bool {
    let bind_shared = || -> io::Result<()> {
        let socket = open(place)?;
        socket.set_reuse_port(true)?;
        socket.bind(&place.address.into())
    };
    bind_shared().is_ok()
}

fn bind_all(place: BindAddress, count: usize) -> io::Result<(BindAddress, Vec<ListenSocket>)> {
    let first = open(place)?;
    first.bind(&place.address.into())?;
    first.set_reuse_port(true)?;
    let address = first.local_addr()?.as_socket().unwrap_or(place.address);
    let bound = BindAddress { address, ..place };
    let sessions = Arc::default();
    let mut sockets = vec![finish(first, place.transport, &sessions)?];
    while sockets.len() < count {
        let sibling = open(bound)?;
        sibling.set_reuse_port(true)?;
        sibling.bind(&bound.address.into())?;
        sockets.push(finish(sibling, place.transport, &sessions)?);
    }
    Ok((bound, sockets))
}

fn finish(
    socket: Socket,
    transport: Transport,
    sessions: &Arc<AtomicUsize>,
) -> io::Result<ListenSocket> {
    Ok(match transport {
        Transport::Tcp => {
            socket.listen(BACKLOG)?;
            ListenSocket::Tcp(socket.into())
        }
        Transport::Udp => {
            // Bursts are held while others have their turn; the kernel gives what its limit allows.
            let _ = socket.set_recv_buffer_size(UDP_BUFFER_BYTES);
            ListenSocket::Udp(socket.into(), sessions.clone())
        }
    })
}

fn open(BindAddress { transport, address }: BindAddress) -> io::Result<Socket> {
    let (kind, protocol) = match transport {
        Transport::Tcp => (Type::STREAM, Protocol::TCP),
        Transport::Udp => (Type::DGRAM, Protocol::UDP),
    };
    let socket = Socket::new(Domain::for_address(address), kind, Some(protocol))?;
    if transport == Transport::Tcp {
        // Connections of an earlier process that linger must not keep us from the address. (Of UDP,
        // this would let others take it.)
        socket.set_reuse_address(true)?;
    } else {
        crate::downstream::udp::enable_packet_info(&socket, address.ip())?;
    }
    if address.is_ipv6() {
        // `[::]` means IPv6; IPv4 has listeners of its own.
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

    fn local(socket: &ListenSocket) -> SocketAddr {
        match socket {
            ListenSocket::Tcp(socket) => socket.local_addr().unwrap(),
            ListenSocket::Udp(socket, _) => socket.local_addr().unwrap(),
        }
    }

    #[test]
    fn siblings_share_and_strangers_are_refused() {
        for transport in BOTH {
            let (bound, sockets) = bind(bind_address(transport, "127.0.0.1:0"), 3).unwrap();
            assert_eq!(sockets.len(), 3);
            for socket in &sockets {
                assert_eq!(local(socket), bound.address);
            }
            let refused = bind(bound, 1).unwrap_err();
            assert_eq!(refused, BindError::InUse(bound.address));
            let everywhere = SocketAddr::from(([0, 0, 0, 0], bound.address.port()));
            let all = BindAddress {
                address: everywhere,
                ..bound
            };
            assert_eq!(bind(all, 1).unwrap_err(), BindError::InUse(everywhere));
            assert!(all.overlaps(bound));
            drop(sockets);
            assert!(bind(bound, 2).is_ok());
        }
    }

    #[test]
    fn a_sharing_stranger_is_noticed_too() {
        for transport in BOTH {
            let any = bind_address(transport, "127.0.0.1:0");
            let other = open(any).unwrap();
            other.set_reuse_port(true).unwrap();
            other.bind(&any.address.into()).unwrap();
            let other = finish(other, transport, &Arc::default()).unwrap();
            let address = local(&other);
            let error = bind(BindAddress { address, ..any }, 1).unwrap_err();
            assert_eq!(error, BindError::InUse(address));
            assert!(error.to_string().contains("in use; stop the process"));
        }
    }

    #[test]
    fn the_transports_have_their_own_ports() {
        let (tcp, _sockets) = bind(bind_address(Transport::Tcp, "127.0.0.1:0"), 1).unwrap();
        let udp = BindAddress {
            transport: Transport::Udp,
            ..tcp
        };
        assert!(!udp.overlaps(tcp));
        // Somebody else's may be there; ours is not in its way.
        let _ = bind(udp, 1);
    }

    #[test]
    fn foreign_addresses_are_named() {
        for transport in BOTH {
            let foreign = bind_address(transport, "192.0.2.1:0");
            let error = BindError::NotAvailable(foreign.address);
            assert_eq!(bind(foreign, 1).unwrap_err(), error);
        }
    }
}
