//! The relay's sockets inside the workload. Only opening them needs privileges.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsRawFd as _;

use nix::libc::{ETH_P_ALL, IPPROTO_RAW};
use rustix::net::sockopt::set_socket_recv_buffer_size_force;
use socket2::{Domain, Socket, Type};

use crate::addresses::{HOLDER_MARK, RELAY_INTERFACE};
use crate::packet::{Packet, Rejection};
use crate::sockets::{self, Bound};

/// Packets beyond this are dropped. Without root, `net.core.rmem_max` lowers it.
const QUEUE_BYTES: usize = 8 * 1024 * 1024;

#[derive(Debug)]
pub(crate) struct Link {
    /// Receives what the workload sends through `eth0`.
    pub(super) packets: Socket,
    pub(super) listeners: Vec<Bound>,
    pub(super) injector: Injector,
}

/// Sends packets with any source address.
#[derive(Debug)]
pub(super) struct Injector {
    /// For IPv4, and for IPv6 if that is enabled.
    sockets: Vec<Socket>,
}

impl Link {
    pub(crate) fn open(avoided_ports: &[u16]) -> io::Result<Self> {
        let mut named =
            nix::ifaddrs::getifaddrs()?.filter(|it| it.interface_name == RELAY_INTERFACE);
        let interface = named.find_map(|it| it.address?.as_link_addr().copied());
        let every_protocol = i32::from((ETH_P_ALL as u16).to_be()).into();
        let packets = Socket::new(
            Domain::PACKET,
            Type::DGRAM.nonblocking(),
            Some(every_protocol),
        )?;
        nix::sys::socket::bind(
            packets.as_raw_fd(),
            &interface.ok_or(io::ErrorKind::NotFound)?,
        )?;
        if set_socket_recv_buffer_size_force(&packets, QUEUE_BYTES).is_err() {
            packets.set_recv_buffer_size(QUEUE_BYTES)?;
        }
        let (mut listeners, mut sockets) = (Vec::new(), Vec::new());
        for ip in sockets::loopback_addresses() {
            listeners.push(sockets::bind(ip, Type::STREAM, avoided_ports)?);
            let raw = Socket::new(
                sockets::domain_of(ip),
                Type::RAW.nonblocking(),
                Some(IPPROTO_RAW.into()),
            )?;
            raw.set_mark(HOLDER_MARK)?;
            sockets.push(raw);
        }
        Ok(Self {
            packets,
            listeners,
            injector: Injector { sockets },
        })
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.listeners.iter().map(|it| it.address).collect()
    }
}

impl Injector {
    pub(super) fn send(&self, packet: &Packet) {
        self.send_to(&packet.encode(), packet.flow.destination.ip());
    }

    /// Gives the sender of `packet` the error that the relay got in its place.
    pub(super) fn reject(&self, packet: &Packet, error: &io::Error) {
        let reason = match error.kind() {
            io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset => Rejection::Refused,
            io::ErrorKind::NetworkUnreachable | io::ErrorKind::AddrNotAvailable => {
                Rejection::NoRoute
            }
            io::ErrorKind::PermissionDenied => Rejection::Prohibited,
            // The sender's own attempt times out at the same time.
            io::ErrorKind::TimedOut => return,
            _ => Rejection::HostUnreachable,
        };
        self.send_to(&packet.rejection(reason), packet.flow.source.ip());
    }

    fn send_to(&self, bytes: &[u8], destination: IpAddr) {
        if let Some(socket) = self.sockets.get(usize::from(destination.is_ipv6()))
            && let Err(error) = socket.send_to(bytes, &SocketAddr::new(destination, 0).into())
        {
            tracing::debug!(%error, "the relay dropped a packet");
        }
    }
}
