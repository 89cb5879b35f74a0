//! UDP I/O that responds from the address that the client sent to.
//!
//! On a wildcard socket (`0.0.0.0`) the kernel would choose the source address by its routing
//! table, and clients ignore responses from an unexpected address. `IP_PKTINFO` control messages
//! (RFC 3542, 6) set it explicitly. Nothing here blocks.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{AsFd, AsRawFd as _};

use nix::libc::{in_addr, in_pktinfo, in6_addr, in6_pktinfo};
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, cmsg_space, recvmsg, sendmsg,
    setsockopt, sockopt,
};
use tokio::io::Interest;
use tokio::net::UdpSocket;

/// A client's address and the local address that it sends to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Flow {
    pub(crate) client: SocketAddr,
    /// `None` if the kernel chooses the right source address by itself.
    destination: Option<IpAddr>,
}

impl Flow {
    /// The address that the client sends to, on a socket that is bound to `bound`.
    pub(crate) fn local_address(self, bound: SocketAddr) -> SocketAddr {
        SocketAddr::new(self.destination.unwrap_or_else(|| bound.ip()), bound.port())
    }
}

/// A buffer for the larger of the two control messages, aligned for their headers.
#[repr(align(8))]
struct Control([u8; cmsg_space::<in6_pktinfo>()]);

/// Makes a socket report each datagram's destination, if it is to be bound to a wildcard address.
pub(crate) fn enable_packet_info(socket: &impl AsFd, address: IpAddr) -> io::Result<()> {
    match address {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => setsockopt(socket, sockopt::Ipv4PacketInfo, &true)?,
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => {
            setsockopt(socket, sockopt::Ipv6RecvPacketInfo, &true)?
        }
        _ => {}
    }
    Ok(())
}

/// Receives the next datagram into `buffer`. Returns its length and its flow.
pub(crate) fn receive(socket: &UdpSocket, buffer: &mut [u8]) -> io::Result<(usize, Flow)> {
    socket.try_io(Interest::READABLE, || {
        let (mut slices, mut control) = ([IoSliceMut::new(buffer)], Control([0; _]));
        let (fd, control) = (socket.as_raw_fd(), Some(&mut control.0[..]));
        let message = recvmsg::<SockaddrStorage>(fd, &mut slices, control, MsgFlags::empty())?;
        let client = message.address.as_ref().and_then(address_of);
        let flow = Flow {
            client: client.ok_or(io::ErrorKind::InvalidData)?,
            destination: message.cmsgs()?.find_map(destination),
        };
        Ok((message.bytes, flow))
    })
}

/// Sends a datagram to the flow's client. Tokio's `try_send_to` would fail until the runtime has
/// seen the socket become writable.
pub(crate) fn send(socket: &UdpSocket, datagram: &[u8], flow: Flow) -> io::Result<()> {
    let send = |control: &[ControlMessage<'_>]| {
        let (datagram, to) = ([IoSlice::new(datagram)], SockaddrStorage::from(flow.client));
        sendmsg(
            socket.as_raw_fd(),
            &datagram,
            control,
            MsgFlags::empty(),
            Some(&to),
        )
    };
    match flow.destination {
        None => send(&[]),
        Some(IpAddr::V4(from)) => send(&[ControlMessage::Ipv4PacketInfo(&in_pktinfo {
            ipi_ifindex: 0,
            ipi_spec_dst: in_addr {
                s_addr: from.to_bits().to_be(),
            },
            ipi_addr: in_addr { s_addr: 0 },
        })]),
        Some(IpAddr::V6(from)) => send(&[ControlMessage::Ipv6PacketInfo(&in6_pktinfo {
            ipi6_addr: in6_addr {
                s6_addr: from.octets(),
            },
            ipi6_ifindex: 0,
        })]),
    }?;
    Ok(())
}

fn address_of(address: &SockaddrStorage) -> Option<SocketAddr> {
    let v4 = address.as_sockaddr_in().map(|&address| address.into());
    v4.or_else(|| address.as_sockaddr_in6().map(|&address| address.into()))
}

fn destination(message: ControlMessageOwned) -> Option<IpAddr> {
    match message {
        // For a broadcast this is the interface's own address.
        ControlMessageOwned::Ipv4PacketInfo(info) => {
            Some(Ipv4Addr::from_bits(u32::from_be(info.ipi_spec_dst.s_addr)).into())
        }
        ControlMessageOwned::Ipv6PacketInfo(info) => {
            // A multicast address cannot be a source, and for a link-local one the client's scope
            // id selects the link.
            let destination = Ipv6Addr::from(info.ipi6_addr.s6_addr);
            (!destination.is_multicast() && !destination.is_unicast_link_local())
                .then_some(destination.into())
        }
        _ => None,
    }
}
