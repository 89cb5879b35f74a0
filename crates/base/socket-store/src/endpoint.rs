//! What a socket is bound to.

use std::fmt;
use std::net::SocketAddr;

use socket2::{Socket, Type};

/// A transport protocol. TCP and UDP have separate port spaces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Transport {
    /// TCP.
    Tcp,
    /// UDP.
    Udp,
}

/// A transport and a local address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Endpoint {
    /// The transport protocol.
    pub transport: Transport,
    /// The local address.
    pub address: SocketAddr,
}

impl Endpoint {
    /// Whether the two cannot be bound at the same time, given that `[::]` means IPv6 only.
    pub fn overlaps(self, other: Self) -> bool {
        let (ours, theirs) = (self.address, other.address);
        let same_ip = ours.ip() == theirs.ip();
        self.shares_port(other)
            && ours.is_ipv4() == theirs.is_ipv4()
            && (same_ip || ours.ip().is_unspecified() || theirs.ip().is_unspecified())
    }

    pub(crate) fn shares_port(self, other: Self) -> bool {
        self.transport == other.transport && self.address.port() == other.address.port()
    }

    /// The endpoint of a UDP socket, or of a TCP socket that is listening.
    pub(crate) fn of(socket: &Socket) -> Option<Self> {
        let transport = match socket.r#type().ok()? {
            Type::STREAM if socket.is_listener().ok()? => Transport::Tcp,
            Type::DGRAM => Transport::Udp,
            _ => return None,
        };
        let address = socket.local_addr().ok()?.as_socket()?;
        Some(Self { transport, address })
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.transport {
            Transport::Tcp => self.address.fmt(f),
            Transport::Udp => write!(f, "{}/udp", self.address),
        }
    }
}
