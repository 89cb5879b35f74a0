//! Asks the kernel who owns a local TCP socket, through `sock_diag(7)`. This needs no privilege.

use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::OnceLock;
use std::time::Duration;

use netlink_packet_core::{NLM_F_REQUEST, NetlinkHeader, NetlinkMessage, NetlinkPayload};
use netlink_packet_sock_diag::inet::nlas::Nla;
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponse, SocketId, StateFlags,
};
use netlink_packet_sock_diag::{
    AF_INET, AF_INET6, IPPROTO_TCP, SockDiagMessage, TCP_FIN_WAIT1, TCP_LISTEN,
};
use nix::libc::{AF_NETLINK, NETLINK_SOCK_DIAG};
use socket2::{Socket, Type};

/// `INET_DIAG_NOCOOKIE`: the addresses alone select the socket.
const ANY_COOKIE: [u8; 8] = [0xff; 8];
/// The response for one socket has about 140 bytes.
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
    /// The TOS byte of its packets.
    pub tos: u8,
}

/// The client's end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Client {
    /// A process holds it.
    Open(Owner),
    /// No process can read from it any more. Since Linux 6.17, the kernel knows the owner until the
    /// FIN is acknowledged. The inode is 0.
    Closed(Option<Owner>),
    /// It was reset, is in another network namespace, or is bound to a device. It may be open.
    NotFound,
}

/// The socket that is connected from `client` to `server`.
pub fn of_client(client: SocketAddr, server: SocketAddr) -> io::Result<Client> {
    Ok(match connected(client, server)? {
        Some(socket) if socket.owner.inode != 0 => Client::Open(socket.owner),
        Some(socket) => {
            let owner = socket.closing_owner();
            Client::Closed(owner.filter(|it| it.uid != 0 || closed_sockets_keep_their_user()))
        }
        None => Client::NotFound,
    })
}

/// Whether a client that has closed its socket sent data that `server` has not read.
pub fn has_unread_data(client: SocketAddr, server: SocketAddr) -> io::Result<bool> {
    // The FIN counts as one byte.
    Ok(connected(server, client)?.is_some_and(|it| it.unread_bytes > 1))
}

/// The owner of the listener that would accept a connection to `address`.
pub fn of_listener(address: SocketAddr) -> io::Result<Option<Owner>> {
    let address = canonical(address);
    let unspecified: IpAddr = match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let found = look_up(address, SocketAddr::new(unspecified, 0))?;
    let found = found.filter(|it| it.state == TCP_LISTEN && it.owner.inode != 0);
    Ok(found.map(|it| it.owner))
}

/// Like [`of_listener`], for an address that may be another machine's, which a wildcard listener
/// would also match.
pub fn of_local_listener(address: SocketAddr) -> io::Result<Option<Owner>> {
    match std::net::UdpSocket::bind((address.ip(), 0)) {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(None),
        _ => of_listener(address),
    }
}

fn connected(local: SocketAddr, peer: SocketAddr) -> io::Result<Option<Found>> {
    let found = look_up(canonical(local), canonical(peer))?;
    // Without such a connection, the kernel returns a listener on the local port.
    Ok(found.filter(|it| it.state != TCP_LISTEN))
}

/// What the kernel reports of a socket.
struct Found {
    /// A closed socket has no inode, and its uid may read as 0, which must not be taken for root.
    owner: Owner,
    state: u8,
    unread_bytes: u32,
}

impl Found {
    fn new(response: &InetResponse) -> Self {
        let (header, id) = (&response.header, &response.header.socket_id);
        let tos = response.nlas.iter().find_map(|it| match it {
            Nla::Tos(tos) => Some(*tos),
            _ => None,
        });
        let owner = Owner {
            uid: header.uid,
            inode: header.inode,
            address: canonical(SocketAddr::new(id.source_address, id.source_port)),
            tos: tos.unwrap_or(0),
        };
        Self {
            owner,
            state: header.state,
            unread_bytes: header.recv_queue,
        }
    }

    /// In later states, the kernel keeps only a remnant of the socket, whose uid is always 0.
    fn closing_owner(self) -> Option<Owner> {
        (self.owner.inode == 0 && self.state == TCP_FIN_WAIT1).then_some(self.owner)
    }
}

/// Older kernels report uid 0 for every closed socket.
fn closed_sockets_keep_their_user() -> bool {
    static RESULT: OnceLock<bool> = OnceLock::new();
    let test = || {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).ok()?;
        let server = listener.local_addr().ok()?;
        let socket = TcpStream::connect_timeout(&server, SELF_TEST_TIMEOUT).ok()?;
        // Root sees the difference only on a socket of another user. Other users may not do this.
        let _ = std::os::unix::fs::fchown(&socket, Some(1), None);
        let client = socket.local_addr().ok()?;
        drop(socket);
        let owner = connected(client, server).ok()??.closing_owner()?;
        Some(RESULT.get_or_init(|| owner.uid != 0))
    };
    RESULT.get().or_else(test) == Some(&true)
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// Looks up one socket in the kernel's hash table. The kernel responds before `send` returns, so
/// this never blocks.
fn look_up(source: SocketAddr, destination: SocketAddr) -> io::Result<Option<Found>> {
    let kind = Type::DGRAM.nonblocking();
    let mut netlink = Socket::new(AF_NETLINK.into(), kind, Some(NETLINK_SOCK_DIAG.into()))?;
    netlink.send(&encode_request(source, destination))?;
    let mut response = [0; RESPONSE_BYTES];
    let length = netlink.read(&mut response)?;
    let response = NetlinkMessage::<SockDiagMessage>::deserialize(&response[..length])
        .map_err(|error| io::Error::other(error.to_string()))?;
    match response.payload {
        NetlinkPayload::InnerMessage(SockDiagMessage::InetResponse(it)) => {
            Ok(Some(Found::new(&it)))
        }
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
        extensions: ExtensionFlags::TOS,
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
            tos: 0,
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
        let Some(Client::Closed(closed)) = states.find(|it| *it != Client::Open(owner)) else {
            panic!("the socket is still open");
        };
        assert!(closed.is_none_or(|it| it == Owner { inode: 0, ..owner }));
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
        assert_eq!(of_client(address, peer).unwrap(), Client::NotFound);
        assert_eq!(of_listener(peer).unwrap(), None);
    }
}
