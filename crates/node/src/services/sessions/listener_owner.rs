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

use proxy_config::Address;
use rustix::fs::{Mode, OFlags};
use service_local::owner;
use service_local::protocol::Listen;
use tokio::net::UnixStream;

use super::peer::Peer;
use crate::base::blocking;

/// How long a socket file stays open after its instance has stopped using it.
const RETIREMENT_DELAY: Duration = Duration::from_secs(30);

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
    /// Nothing, or the check failed with this error.
    Absent(Option<String>),
}

/// A socket that belongs to the instance's user.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct OwnSocket {
    pub(super) address: Address,
    /// For a Unix socket, the path of its [`PinnedSocket`].
    pub(super) pinned: Option<Arc<str>>,
}

/// Repeats the check for one instance.
pub(super) struct OwnerCheck<'a> {
    uid: u32,
    /// Whether a port counts although the command does not hold it.
    any_process: bool,
    peer: &'a Peer,
    /// The TCP listener that last passed.
    verified_inode: Option<u32>,
    /// The Unix socket that last passed.
    pinned: Option<PinnedSocket>,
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
            verified_inode: None,
            pinned: None,
        }
    }

    pub(super) async fn check(&mut self, listen: &Listen) -> Listener {
        let result = match listen {
            Listen::Port(port) => self.check_port(*port).await,
            Listen::Unix(path) => self.check_path(path).await,
        };
        result.unwrap_or_else(|error| Listener::Absent(Some(error.to_string())))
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
            // A command that root starts may switch to another user before it listens.
            let is_same_user = owner.uid == self.uid;
            let may_be_own = is_same_user || self.uid == 0;
            let is_own = (is_same_user && self.any_process)
                || self.verified_inode == Some(owner.inode)
                || (may_be_own && self.peer.holds_socket(owner.inode).await == Some(true));
            if !is_own {
                return Ok(if is_same_user {
                    Listener::OtherProcess
                } else {
                    Listener::Foreign(owner.uid)
                });
            }
            self.verified_inode = Some(owner.inode);
            return Ok(Listener::Own(OwnSocket {
                address: Address::Ip(address),
                pinned: None,
            }));
        }
        Ok(Listener::Absent(None))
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
            address: Address::Unix(path.to_string_lossy().into()),
            pinned: Some(pinned.into()),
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
            (Listen::Unix(path), unix),
        ] {
            let own = OwnerCheck::new(uid, true, &peer).check(&listen).await;
            assert!(matches!(own, Listener::Own(own) if own.address == expected));
            let other = OwnerCheck::new(uid + 1, true, &peer).check(&listen).await;
            assert_eq!(other, Listener::Foreign(uid));
        }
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
