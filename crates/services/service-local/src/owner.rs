//! Asks the kernel who owns a local TCP socket, through `sock_diag(7)`. This needs no privilege.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::OnceLock;
use std::time::Duration;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage, TCP_FIN_WAIT1, TCP_LISTEN,
};
use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use socket2::{Socket, Type};

/// `INET_DIAG_NOCOOKIE`: the addresses alone select the socket.
const ANY_COOKIE: [u8; 8] = [0xff; 8];
/// The response for one socket without extensions has about 130 bytes.
const RESPONSE_BYTES: usize = 1024;
/// A loopback connection is established at once, unless a firewall drops it.
const SELF_TEST_TIMEOUT: Duration = Duration::from_millis(1);

/// The owner of a socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Owner {
    /// The user that created the socket.
    pub uid: u32,
    /// The number that `/proc/PID/fd` shows for the socket.
    pub inode: u32,
    /// The address that it is bound to, which for a listener may be a wildcard.
    pub address: SocketAddr,
}

/// The client's end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// A process holds it.
    Open(Owner),
    /// It is closed, or not in this network namespace.
    Closed {
        /// The user that created it. Recent kernels know that until its FIN is acknowledged.
        uid: Option<u32>,
    },
}

/// The socket that is connected from `client` to `server`.
pub fn of_client(client: SocketAddr, server: SocketAddr) -> io::Result<Client> {
    let Some(socket) = connected(client, server)? else {
        return Ok(Client::Closed { uid: None });
    };
    let closing = closing_uid(&socket);
    let uid = closing.filter(|uid| *uid != 0 || closed_sockets_keep_their_user());
    Ok(owner(socket).map_or(Client::Closed { uid }, Client::Open))
}

/// Whether a client that has closed its socket sent data that `server` has not read.
pub fn has_unread_data(client: SocketAddr, server: SocketAddr) -> io::Result<bool> {
    // The FIN counts as one byte.
    Ok(connected(server, client)?.is_some_and(|it| it.recv_queue > 1))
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

/// Like [`of_listener`], for an address that may be another machine's, which a wildcard listener
/// would also match.
pub fn of_local_listener(address: SocketAddr) -> io::Result<Option<Owner>> {
    match std::net::UdpSocket::bind((address.ip(), 0)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(None),
        _ => of_listener(address),
    }
}

fn connected(local: SocketAddr, peer: SocketAddr) -> io::Result<Option<InetResponseHeader>> {
    let found = look_up(canonical(local), canonical(peer))?;
    // Without such a connection, the kernel returns a listener on the local port.
    Ok(found.filter(|it| it.state != TCP_LISTEN))
}

/// In later states, the kernel keeps only a remnant of the socket, whose uid is always 0.
fn closing_uid(socket: &InetResponseHeader) -> Option<u32> {
    (socket.inode == 0 && socket.state == TCP_FIN_WAIT1).then_some(socket.uid)
}

/// Older kernels report uid 0 for every closed socket. A process of root cannot see the difference.
fn closed_sockets_keep_their_user() -> bool {
    static RESULT: OnceLock<bool> = OnceLock::new();
    let test = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
        let server = listener.local_addr().ok()?;
        let socket = TcpStream::connect_timeout(&server, SELF_TEST_TIMEOUT).ok()?;
        let client = socket.local_addr().ok()?;
        drop(socket);
        let uid = closing_uid(&connected(client, server).ok()??)?;
        Some(RESULT.get_or_init(|| uid != 0))
    };
    RESULT.get().or_else(test) == Some(&true)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// A closed socket has no inode, and its uid may read as 0, which must not be taken for root.
fn owner(socket: InetResponseHeader) -> Option<Owner> {
    let id = socket.socket_id;
    let address = canonical(SocketAddr::new(id.source_address, id.source_port));
    (socket.inode != 0).then_some(Owner {
        uid: socket.uid,
        inode: socket.inode,
        address,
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
    use std::io::Write;
    use std::net::Shutdown;
    use std::os::fd::AsFd;

    use super::*;

    fn expected(socket: impl AsFd, address: SocketAddr) -> Owner {
        let inode = rustix::fs::fstat(socket).unwrap().st_ino;
        Owner {
            uid: rustix::process::geteuid().as_raw(),
            inode: inode.try_into().unwrap(),
            address,
        }
    }

    #[test]
    fn a_client_has_an_owner_until_it_closes_its_socket() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        let socket = TcpStream::connect(server).unwrap();
        let (_accepted, client) = listener.accept().unwrap();
        let owner = expected(&socket, client);
        assert_eq!(of_client(client, server).unwrap(), Client::Open(owner));
        socket.shutdown(Shutdown::Write).unwrap();
        assert_eq!(of_client(client, server).unwrap(), Client::Open(owner));

        drop(socket);
        // A process that another test is starting may hold a copy of the socket for a moment.
        let mut states = (0..100_000).map(|_| of_client(client, server).unwrap());
        let Some(Client::Closed { uid }) = states.find(|it| *it != Client::Open(owner)) else {
            panic!("the socket is still open");
        };
        assert!(uid.is_none_or(|uid| uid == owner.uid && uid != 0));
    }

    #[test]
    fn the_end_of_a_stream_is_not_unread_data() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let server = listener.local_addr().unwrap();
        for data in ["", "line"] {
            TcpStream::connect(server)
                .unwrap()
                .write_all(data.as_bytes())
                .unwrap();
            let (accepted, client) = listener.accept().unwrap();
            accepted.peek(&mut [0]).unwrap();
            assert_eq!(has_unread_data(client, server).unwrap(), !data.is_empty());
        }
    }

    #[test]
    fn a_listener_is_not_taken_for_a_client() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        assert_eq!(
            of_listener(address).unwrap(),
            Some(expected(&listener, address))
        );
        let peer = SocketAddr::from(([127, 0, 0, 2], 1));
        assert_eq!(
            of_client(address, peer).unwrap(),
            Client::Closed { uid: None }
        );
        assert_eq!(of_listener(peer).unwrap(), None);
    }
}
