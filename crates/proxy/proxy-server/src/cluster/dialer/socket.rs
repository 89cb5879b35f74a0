//! The sockets of connections that stay on this machine.

use std::fmt::Debug;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::os::fd::OwnedFd;

use futures_util::future::BoxFuture;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use proxy_client::socket_for;
use socket2::Socket;
use tokio::net::{TcpSocket, TcpStream};

/// The source of connections to instances on loopback, as in Istio. Many servers trust 127.0.0.1.
const LOOPBACK_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 6);

/// Supplies sockets that were made inside the network namespace of an instance.
pub trait SocketSource: Debug + Send + Sync {
    /// A socket for one connection to `port`. It must fail for a port that the instance's owner has
    /// not offered. The future runs on any thread, and may be cancelled.
    fn socket(&self, port: u16) -> BoxFuture<'_, io::Result<InstanceSocket>>;
}

/// A socket from a [`SocketSource`].
#[derive(Debug)]
pub struct InstanceSocket {
    /// An unconnected TCP socket that is bound to its source address.
    pub socket: OwnedFd,
    /// Where the instance listens inside its namespace.
    pub address: SocketAddr,
}

impl InstanceSocket {
    pub(super) async fn connect(self) -> io::Result<TcpStream> {
        let socket = Socket::from(self.socket);
        socket.set_nonblocking(true)?;
        // A lingering close would block the worker.
        socket.set_linger(None)?;
        TcpSocket::from_std_stream(socket.into())
            .connect(self.address)
            .await
    }
}

/// Connects to an IPv4 loopback address, from one that is not localhost.
pub(super) async fn connect_masked(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = socket_for(address)?;
    // Otherwise all instances would share one range of source ports.
    setsockopt(&socket, IpBindAddressNoPort, &true)?;
    socket.bind((LOOPBACK_SOURCE, 0).into())?;
    socket.connect(address).await
}

/// Whether a connection to `address` stays on this machine. Nothing is sent.
pub fn is_own_address(address: SocketAddr) -> bool {
    let mut source = address;
    source.set_port(0);
    // With `ip_nonlocal_bind`, only the route look-up fails.
    UdpSocket::bind(source).is_ok_and(|socket| socket.connect(address).is_ok())
}

/// Where this machine reaches a port that it advertises as `advertised`. NAT need not lead from
/// inside to the outside address.
///
/// Segments judge a call by its addresses, so this prefers the one that other nodes' calls arrive at.
pub(super) fn behind_nat(advertised: SocketAddr) -> SocketAddr {
    if is_own_address(advertised) {
        return advertised;
    }
    let (any, loopback): (IpAddr, IpAddr) = match advertised {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::LOCALHOST.into()),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::LOCALHOST.into()),
    };
    let source = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(advertised)?;
        socket.local_addr()
    });
    SocketAddr::new(source.map_or(loopback, |it| it.ip()), advertised.port())
}
