//! Marks the sockets with which config makes the proxy connect to its own machine.
//!
//! The node identifies a local caller that has already closed its socket by that socket's user. Its
//! own sockets may carry the data of any edge client, so they must not pass for a command's.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use tokio::net::TcpSocket;

/// The TOS byte of these sockets: a code point for local use (RFC 2474, 6).
pub const OWN_SOCKET_TOS: u8 = 3 << 2;

/// A socket for a connection to `address`, which is marked if that may be the address of a Service.
///
/// # Errors
/// The system refuses the socket.
pub fn socket_for(address: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    if let IpAddr::V4(ip) = address.ip().to_canonical()
        && ip.is_loopback()
        && ip != Ipv4Addr::LOCALHOST
    {
        socket.set_tos_v4(OWN_SOCKET_TOS.into())?;
    }
    Ok(socket)
}
