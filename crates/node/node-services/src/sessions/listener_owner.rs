//! Checks that the socket on which an instance is said to listen belongs to its user.
//!
//! Otherwise a user could publish another's loopback port, or take a port before its service does
//! and receive that service's calls. A port must also be held by the command, so that a copied port
//! number does not publish another service of the same user.

use std::fs::File;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use node_base::blocking;
use node_base::net::routes::machine_addresses;
use proxy_config::Address;
use rustix::fs::{Mode, OFlags};
use service_local::owner::{self, Owner};
use service_local::protocol::Listen;
use tokio::net::UnixStream;
use tokio::time::Instant;

use super::peer::{Holding, Peer};

/// How long a socket file stays open after its instance has stopped using it.
const RETIREMENT_DELAY: Duration = Duration::from_secs(30);
/// How often the machine's other addresses are searched for a listener of the command.
const EXPOSURE_INTERVAL: Duration = Duration::from_secs(10);

const LOOPBACK: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::LOCALHOST),
    IpAddr::V6(Ipv6Addr::LOCALHOST),
];

/// What listens on an instance's port or path.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Listener {
    /// The instance's own socket.
    Own(OwnSocket),
    /// A socket of this other user.
    Foreign(u32),
    /// A socket of the same user, which the command does not hold.
    OtherProcess,
    /// A socket that may belong to a process of the command that cannot be inspected.
    Hidden,
    /// Nothing, or the check failed with this error.
    Absent(Option<String>),
}

/// A socket that belongs to the instance's user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnSocket {
    pub(super) address: Address,
    /// For a Unix socket, the path of its [`PinnedSocket`].
    pub(super) pinned: Option<Arc<str>>,
    /// An address other than loopback, usually a wildcard, on which it listens at that port too.
    pub(super) exposed: Option<SocketAddr>,
    /// A process outside the command holds it.
    pub(super) is_outside: bool,
    /// The user of its TCP listener, if that is on the machine's network.
    pub(super) owner: Option<u32>,
}

impl OwnSocket {
    pub(super) fn at(address: Address) -> Self {
        Self {
            address,
            pinned: None,
            exposed: None,
            is_outside: false,
            owner: None,
        }
    }
}

/// A TCP listener that has passed.
struct Verified {
    inode: u32,
    socket: OwnSocket,
    /// When [`OwnSocket::exposed`] is next updated.
    expiry: Instant,
}

/// Repeats the check for one port or path.
pub(super) struct OwnerCheck<'a> {
    uid: u32,
    /// Whether a port counts although the command does not hold it.
    any_process: bool,
    peer: &'a Peer,
    /// The TCP listener that last passed.
    verified: Option<Verified>,
    /// The Unix socket that last passed.
    pinned: Option<PinnedSocket>,
    /// The user that was first seen to listen at an `--address`.
    address_owner: Option<u32>,
}

/// An open socket file. The proxy dials it through `/proc/self/fd`, so its user cannot redirect the
/// calls by replacing the file with a link to a socket that only the node may open.
struct PinnedSocket {
    file: File,
    device: u64,
    inode: u64,
}

impl PinnedSocket {
    fn open(path: &Path) -> io::Result<Self> {
        let flags = OFlags::PATH | OFlags::CLOEXEC;
        let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
        let metadata = file.metadata()?;
        Ok(Self {
            file,
            device: metadata.dev(),
            inode: metadata.ino(),
        })
    }

    fn path(&self) -> String {
        format!("/proc/self/fd/{}", self.file.as_raw_fd())
    }

    /// Closes it once no dial can be in flight, since its number may then be given to another.
    fn retire(self) {
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(async move {
                tokio::time::sleep(RETIREMENT_DELAY).await;
                drop(self);
            });
        }
    }
}

impl Drop for OwnerCheck<'_> {
    fn drop(&mut self) {
        if let Some(pinned) = self.pinned.take() {
            pinned.retire();
        }
    }
}

impl<'a> OwnerCheck<'a> {
    pub(super) fn new(uid: u32, any_process: bool, peer: &'a Peer) -> Self {
        Self {
            uid,
            any_process,
            peer,
            verified: None,
            address_owner: None,
            pinned: None,
        }
    }

    pub(super) async fn check(&mut self, listen: &Listen) -> Listener {
        let result = match listen {
            Listen::Port(port) => self.check_port(*port).await,
            Listen::Unix(path) => self.check_path(path).await,
            Listen::Address(address) => self.check_address(*address),
        };
        result.unwrap_or_else(|error| Listener::Absent(Some(error.to_string())))
    }

    /// What an instance is waiting for, after a check of `listen` has found [`Listener::Foreign`].
    pub(super) fn describe_foreign(&self, listen: &Listen, uid: u32) -> String {
        let remedy = if self.uid == 0 && self.address_owner.is_some() {
            "; if the server now runs as that user, restart `skein run`"
        } else {
            ""
        };
        format!("{listen}, which another user (uid {uid}) holds{remedy}")
    }

    async fn check_port(&mut self, port: u16) -> io::Result<Listener> {
        for ip in LOOPBACK {
            let address = SocketAddr::new(ip, port);
            let owner = match owner::of_listener(address) {
                Ok(Some(owner)) => owner,
                Err(error) if ip.is_ipv4() => return Err(error),
                // IPv6 may be disabled.
                Ok(None) | Err(_) => continue,
            };
            let known = self.verified.take_if(|it| it.inode == owner.inode);
            let mut verified = match known {
                Some(known) => known,
                None => match self.verify(address, owner).await {
                    Ok(verified) => verified,
                    Err(other) => return Ok(other),
                },
            };
            if verified.expiry <= Instant::now() {
                verified.socket.exposed = self.exposed(owner).await;
                verified.expiry = Instant::now() + EXPOSURE_INTERVAL;
            }
            return Ok(Listener::Own(self.verified.insert(verified).socket.clone()));
        }
        Ok(Listener::Absent(None))
    }

    async fn verify(&self, address: SocketAddr, owner: Owner) -> Result<Verified, Listener> {
        // A command that root starts may switch to another user before it listens.
        let is_same_user = owner.uid == self.uid;
        if !is_same_user && self.uid != 0 {
            return Err(Listener::Foreign(owner.uid));
        }
        let is_outside = match self.peer.holds_socket(owner).await {
            Some(Holding::Yes) => false,
            Some(Holding::Hidden) if self.any_process => false,
            Some(Holding::Hidden) => return Err(Listener::Hidden),
            _ if !is_same_user => return Err(Listener::Foreign(owner.uid)),
            _ if !self.any_process => return Err(Listener::OtherProcess),
            response => response.is_some(),
        };
        Ok(Verified {
            inode: owner.inode,
            socket: OwnSocket {
                is_outside,
                owner: Some(owner.uid),
                ..OwnSocket::at(Address::Ip(address))
            },
            expiry: Instant::now(),
        })
    }

    /// Where other machines can reach the command at the port of its listener `own`.
    async fn exposed(&self, own: Owner) -> Option<SocketAddr> {
        if own.address.ip().is_unspecified() {
            return Some(own.address);
        }
        for ip in blocking::run(machine_addresses).await {
            if let Ok(Some(other)) = owner::of_listener(SocketAddr::new(ip, own.address.port()))
                && other.uid == own.uid
                && !other.address.ip().is_loopback()
                && self.peer.holds_socket(other).await == Some(Holding::Yes)
            {
                return Some(other.address);
            }
        }
        None
    }

    /// Only the probe can tell whether anything serves an address that has no listener here.
    fn check_address(&mut self, address: SocketAddr) -> io::Result<Listener> {
        if let Some(Owner { uid, .. }) = owner::of_local_listener(address)? {
            // Root may publish any user's port, but no other user may take it over.
            let is_chosen = self.uid == 0 && self.address_owner.is_none_or(|it| it == uid);
            if uid != self.uid && !is_chosen {
                return Ok(Listener::Foreign(uid));
            }
            self.address_owner = Some(uid);
        }
        Ok(Listener::Own(OwnSocket {
            owner: self.address_owner,
            ..OwnSocket::at(Address::Ip(address))
        }))
    }

    async fn check_path(&mut self, path: &Path) -> io::Result<Listener> {
        let owned = path.to_owned();
        let found = blocking::run(move || PinnedSocket::open(&owned)).await?;
        let pinned = match &self.pinned {
            Some(known) if (known.device, known.inode) == (found.device, found.inode) => {
                known.path()
            }
            _ => {
                let pinned = found.path();
                let owner = UnixStream::connect(&pinned).await?.peer_cred()?.uid();
                // Root chooses who may create the socket, through the directory's permissions.
                if owner != self.uid && self.uid != 0 {
                    return Ok(Listener::Foreign(owner));
                }
                if let Some(previous) = self.pinned.replace(found) {
                    previous.retire();
                }
                pinned
            }
        };
        Ok(Listener::Own(OwnSocket {
            pinned: Some(pinned.into()),
            ..OwnSocket::at(Address::Unix(path.to_string_lossy().into()))
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_listener_counts_only_for_its_user() {
        let uid = rustix::process::geteuid().as_raw();
        let (peer, _) = Peer::new();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = tcp.local_addr().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let absent = OwnerCheck::new(uid, true, &peer)
            .check(&Listen::Unix(path.clone()))
            .await;
        assert!(matches!(absent, Listener::Absent(Some(_))), "{absent:?}");

        let port = Listen::Port(address.port());
        let unclaimed = OwnerCheck::new(uid, false, &peer).check(&port).await;
        assert_eq!(unclaimed, Listener::OtherProcess);

        let _unix = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let unix = Address::Unix(path.to_str().unwrap().into());
        for (listen, expected) in [
            (Listen::Port(address.port()), Address::Ip(address)),
            (Listen::Address(address), Address::Ip(address)),
            (Listen::Unix(path), unix),
        ] {
            let own = OwnerCheck::new(uid, true, &peer).check(&listen).await;
            assert!(matches!(own, Listener::Own(own) if own.address == expected));
            let other = OwnerCheck::new(uid + 1, true, &peer).check(&listen).await;
            assert_eq!(other, Listener::Foreign(uid));
        }
    }

    #[tokio::test]
    async fn an_address_stays_with_the_user_that_first_listened_there() {
        let (uid, (peer, _)) = (rustix::process::geteuid().as_raw(), Peer::new());
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listen = Listen::Address(socket.local_addr().unwrap());
        let owner_of = |listener| match listener {
            Listener::Own(own) => own.owner,
            other => panic!("{other:?}"),
        };
        let mut check = OwnerCheck::new(0, false, &peer);
        assert_eq!(
            owner_of(check.check(&listen).await),
            None,
            "NAT needs no listener"
        );
        let listener = socket.listen(1).unwrap();
        assert_eq!(owner_of(check.check(&listen).await), Some(uid));

        let mut taken = OwnerCheck::new(0, false, &peer);
        taken.address_owner = Some(uid + 1);
        assert_eq!(
            taken.check(&listen).await == Listener::Foreign(uid),
            uid != 0
        );
        let (remedy, unprivileged) = ("restart `skein run`", OwnerCheck::new(1, false, &peer));
        assert!(taken.describe_foreign(&listen, uid).contains(remedy));
        assert!(!unprivileged.describe_foreign(&listen, uid).contains(remedy));
        drop(listener);
        assert_eq!(owner_of(check.check(&listen).await), Some(uid));
    }

    #[tokio::test]
    async fn a_replaced_socket_file_is_not_dialled() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("socket");
        let original = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let pinned = PinnedSocket::open(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let _replacement = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let _client = UnixStream::connect(pinned.path()).await.unwrap();
        original.set_nonblocking(true).unwrap();
        original.accept().unwrap();
    }
}
