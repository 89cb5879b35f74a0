//! Reads the TCP sockets of the calling thread's network namespace, through `sock_diag(7)`.

use std::collections::BTreeSet;
use std::io::{self, Read as _};
use std::net::{Ipv6Addr, SocketAddr};

use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload,
};
use netlink_packet_sock_diag::inet::{ExtensionFlags, InetRequest, SocketId, StateFlags};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage};
use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use service_local::owner;
use socket2::{Socket, Type};

use crate::addresses::{WORKLOAD_ADDRESS, is_link_local};

/// The kernel's largest datagram of a dump.
const DATAGRAM_BYTES: usize = 32 * 1024;

/// A connection with another host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Connection {
    pub(crate) local_port: u16,
    pub(crate) remote_port: u16,
    pub(crate) is_inbound: bool,
}

/// The address to dial for each of `ports` that has a listener.
pub(crate) fn listening(ports: &[u16]) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    for &port in ports {
        // The kernel's own lookup knows whether a listener on `::` accepts IPv4.
        let own = SocketAddr::from((WORKLOAD_ADDRESS, port));
        if owner::of_listener(own)?.is_some() {
            addresses.push(own);
            continue;
        }
        let listeners = dump(StateFlags::LISTEN)?;
        let on_port = listeners.iter().filter(|it| it.source_port == port);
        let bound = on_port.map(|it| it.source_address.to_canonical());
        let usable = bound.filter(|ip| ip.is_ipv4() || !is_link_local(*ip));
        let best = usable.min_by_key(|ip| (ip.is_loopback(), *ip));
        addresses.extend(best.map(|ip| match ip.is_unspecified() {
            true if ip.is_ipv4() => own,
            true => (Ipv6Addr::LOCALHOST, port).into(),
            false => (ip, port).into(),
        }));
    }
    Ok(addresses)
}

pub(crate) fn connections() -> io::Result<BTreeSet<Connection>> {
    let listeners = dump(StateFlags::LISTEN)?;
    let served: BTreeSet<u16> = listeners.iter().map(|it| it.source_port).collect();
    let idle = StateFlags::LISTEN | StateFlags::TIME_WAIT | StateFlags::CLOSE;
    let mut sockets = dump(StateFlags::all().difference(idle))?;
    sockets.retain(|it| {
        let own = it.source_address.to_canonical();
        !own.is_loopback() && own != WORKLOAD_ADDRESS
    });
    let connection = |it: &SocketId| Connection {
        local_port: it.source_port,
        remote_port: it.destination_port,
        is_inbound: served.contains(&it.source_port),
    };
    Ok(sockets.iter().map(connection).collect())
}

fn dump(states: StateFlags) -> io::Result<Vec<SocketId>> {
    let mut netlink = Socket::new(
        AF_NETLINK.into(),
        Type::DGRAM,
        Some(NETLINK_SOCK_DIAG.into()),
    )?;
    let (mut sockets, mut buffer) = (Vec::new(), vec![0; DATAGRAM_BYTES]);
    for family in [AF_INET, AF_INET6] {
        netlink.send(&encode_request(family, &states))?;
        let mut unread = 0..0;
        loop {
            if unread.is_empty() {
                unread = 0..netlink.read(&mut buffer)?;
            }
            let message = NetlinkMessage::<SockDiagMessage>::deserialize(&buffer[unread.clone()])
                .map_err(|error| io::Error::other(error.to_string()))?;
            unread.start += (message.header.length as usize).next_multiple_of(4);
            match message.payload {
                NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(it)) => {
                    sockets.push(it.header.socket_id);
                }
                NetlinkPayload::Error(error) => return Err(error.to_io()),
                NetlinkPayload::Done(done) if done.code < 0 => {
                    return Err(io::Error::from_raw_os_error(-done.code));
                }
                _ => break,
            }
        }
    }
    Ok(sockets)
}

fn encode_request(family: u8, states: &StateFlags) -> Vec<u8> {
    let request = InetRequest {
        family,
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: states.clone(),
        socket_id: SocketId::new_v4(),
    };
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    #[test]
    fn a_listener_is_dialled_where_it_is_bound() {
        let listeners = ["0.0.0.0:0", "127.0.0.1:0"].map(|it| TcpListener::bind(it).unwrap());
        let [wildcard, loopback] = listeners.each_ref().map(|it| it.local_addr().unwrap());
        let found = listening(&[wildcard.port(), 0, loopback.port()]).unwrap();
        assert_eq!(
            found,
            [(WORKLOAD_ADDRESS, wildcard.port()).into(), loopback]
        );
    }
}
