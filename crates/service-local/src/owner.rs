//! Asks the kernel who owns a local TCP socket, through `sock_diag(7)`. This needs no privilege.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage, TCP_LISTEN};
use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use socket2::{Socket, Type};

/// `INET_DIAG_NOCOOKIE`: the addresses alone select the socket.
const ANY_COOKIE: [u8; 8] = [0xff; 8];
/// The response for one socket without extensions has about 130 bytes.
const RESPONSE_BYTES: usize = 1024;

/// The owner of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The user that created the socket.
    pub uid: u32,
    /// The number that `/proc/PID/fd` shows for the socket.
    pub inode: u32,
}

/// The owner of the socket that is connected from `client` to `server`. Returns `None` if that
/// socket is not in this network namespace, or if its process has closed it.
pub fn of_client(client: SocketAddr, server: SocketAddr) -> io::Result<Option<Owner>> {
    let found = look_up(canonical(client), canonical(server))?;
    // Without such a connection, the kernel returns a listener on the client's port.
    Ok(found.filter(|it| it.state != TCP_LISTEN).and_then(owner))
}

/// The owner of the listener that would accept a connection to `address`.
pub fn of_listener(address: SocketAddr) -> io::Result<Option<Owner>> {
    let address = canonical(address);
    let unspecified: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let found = look_up(address, SocketAddr::new(unspecified, 0))?;
    Ok(found.filter(|it| it.state == TCP_LISTEN).and_then(owner))
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A closed socket has no inode, and its uid may read as 0, which must not be taken for root.
fn owner(socket: InetResponseHeader) -> Option<Owner> {
    (socket.inode != 0).then_some(Owner {
        uid: socket.uid,
        inode: socket.inode,
    })
}

/// Looks up one socket in the kernel's hash table. The kernel responds before `send` returns, so
/// this never blocks.
fn look_up(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<InetResponseHeader>> {
    let kind = Type::DGRAM.nonblocking();
    let mut netlink = Socket::new(AF_NETLINK.into(), kind, Some(NETLINK_SOCK_DIAG.into()))?;
    netlink.send(&encode_request(source, destination))?;
    let mut response = [0; RESPONSE_BYTES];
    let length = netlink.read(&mut response)?;
    let response = NetlinkMessage::<SockDiagMessage>::deserialize(&response[..length])
        .map_err(|error| io::Error::other(error.to_string()))?;
    match response.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(it)) => Ok(Some(it.header)),
        NetlinkPayload::Error(error) => match error.to_io() {
            error if error.kind() == io::ErrorKind::NotFound => Ok(None),
            error => Err(error),
        },
        _ => Err(io::Error::other("unexpected sock_diag response")),
    }
}

fn encode_request(source: SocketAddr, destination: SocketAddr) -> Vec<u8> {
    let request = InetRequest {
        family: if source.is_ipv4() { AF_INET } else { AF_INET6 },
        protocol: IPPROTO_TCP,
        extensions: ExtensionFlags::empty(),
        states: StateFlags::all(),
        socket_id: SocketId {
            source_port: source.port(),
            destination_port: destination.port(),
            source_address: source.ip(),
            destination_address: destination.ip(),
            interface_id: 0,
            cookie: ANY_COOKIE,
        },
    };
    let mut header = NetlinkHeader::default();
    header.flags = NLM_F_REQUEST;
    let mut message = NetlinkMessage::new(header, SockDiagMessage::InetRequest(request).into());
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

#[cfg(test)]
mod tests {
    use std::net::{Shutdown, TcpListener, TcpStream};
    use std::os::fd::AsFd;

    use super::*;

    fn expected(socket: impl AsFd) -> Option<Owner> {
        Some(Owner {
            uid: rustix::process::geteuid().as_raw(),
            inode: rustix::fs::fstat(socket)
                .unwrap()
                .st_ino
                .try_into()
                .unwrap(),
        })
    }

    #[test]
    fn a_client_has_an_owner_until_it_closes_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let socket = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        assert_eq!(of_client(client, server).unwrap(), expected(&socket));
        socket.shutdown(Shutdown::Write).unwrap();
        assert_eq!(of_client(client, server).unwrap(), expected(&socket));

        let open = expected(&socket);
        drop(socket);
        // A process that another test is starting may hold a copy of the socket for a moment.
        let mut owners = (0..100_000).map(|_| of_client(client, server).unwrap());
        assert_eq!(owners.find(|owner| *owner != open), Some(None));
    }

    #[test]
    fn a_listener_is_not_taken_for_a_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(of_listener(address).unwrap(), expected(&listener));
        let peer = SocketAddr::from(([127, 0, 0, 2], 1));
        assert_eq!(of_client(address, peer).unwrap(), None);
        assert_eq!(of_listener(peer).unwrap(), None);
    }
}
