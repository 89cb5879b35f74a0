//! The addresses of this node's instances, and who may connect to them.
//!
//! A direct connection bypasses the instance's policy, so the config of another namespace must not
//! lead there, by any spelling of the address.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::{fs, io};

use proxy_config::compiled::ResourceName;

use super::socket::{SocketSource, is_own_address};

/// The writers of this namespace control the mesh's Defaults.
const ADMIN_NAMESPACE: &str = "default";

/// An address at which an instance on this node listens.
#[derive(Debug, Clone)]
pub struct AddressClaim {
    /// The instance's Service.
    pub service: ResourceName,
    /// The address of its endpoint in the local cluster.
    pub address: SocketAddr,
    /// The path, if it is a Unix socket.
    pub socket: Option<Arc<str>>,
    /// It listens on all addresses of the machine.
    pub is_wildcard: bool,
    /// Its owner offered the address. Otherwise only the config names it.
    pub is_verified: bool,
    /// Set if it runs in a network namespace of its own.
    pub source: Option<Arc<dyn SocketSource>>,
    /// Set if only one user's listener may get its calls.
    pub owner: Option<PortOwner>,
}

/// The user of an instance's port, which another user can bind once the instance has closed it.
#[derive(Debug, Clone, Copy)]
pub struct PortOwner {
    /// The instance's user.
    pub uid: u32,
    /// Returns the user that listens at an address, without blocking.
    pub of_listener: fn(SocketAddr) -> io::Result<Option<u32>>,
    /// Returns the user that has accepted the connection to the first address from the second.
    pub of_accepted: fn(SocketAddr, SocketAddr) -> io::Result<Option<u32>>,
}

impl PortOwner {
    pub(super) fn listens(self, address: SocketAddr) -> io::Result<bool> {
        Ok((self.of_listener)(address)? == Some(self.uid))
    }

    /// Whether a new connection has reached this user, who may have stopped listening since.
    pub(super) fn serves(self, address: SocketAddr, client: SocketAddr) -> io::Result<bool> {
        Ok(self.listens(address)? || (self.of_accepted)(address, client)? == Some(self.uid))
    }
}

/// The port, or `None` for a Unix socket, and a serial number.
pub(super) type ClaimId = (Option<u16>, u64);

/// The claims of all instances.
#[derive(Debug, Default)]
pub(super) struct Claims {
    all: BTreeMap<ClaimId, Arc<AddressClaim>>,
    serial: u64,
}

impl Claims {
    pub(super) fn add(&mut self, claim: AddressClaim) -> ClaimId {
        self.serial += 1;
        let port = claim.socket.is_none().then(|| claim.address.port());
        self.all.insert((port, self.serial), Arc::new(claim));
        (port, self.serial)
    }

    pub(super) fn remove(&mut self, id: ClaimId) {
        self.all.remove(&id);
    }

    /// The claims with this port, or those of Unix sockets. The newest comes first.
    pub(super) fn at(&self, port: Option<u16>) -> impl Iterator<Item = &Arc<AddressClaim>> {
        self.all
            .range((port, 0)..=(port, u64::MAX))
            .rev()
            .map(|(_, claim)| claim)
    }
}

/// Whether a connection from the config of `namespace` would reach an instance of another one.
/// `claims` are those with the same port.
pub(super) fn is_foreign(
    mut claims: Vec<Arc<AddressClaim>>,
    namespace: &str,
    address: SocketAddr,
    socket: Option<&str>,
) -> bool {
    let is_own = |claim: &Arc<AddressClaim>| *claim.service.namespace == *namespace;
    if claims.iter().all(is_own) {
        return false;
    }
    let (file, ip) = (socket.and_then(file_id), destination(address));
    claims.retain(|claim| match &claim.socket {
        Some(path) => file.is_some() && file_id(path) == file,
        None => destination(claim.address) == ip || (claim.is_wildcard && is_own_address(address)),
    });
    // Any writer can list an address as a static instance. That must not take it from its owner.
    match claims.iter().any(|claim| claim.is_verified) {
        true => !claims
            .iter()
            .any(|claim| claim.is_verified && is_own(claim)),
        false => namespace != ADMIN_NAMESPACE && !claims.iter().all(is_own),
    }
}

/// Where the kernel delivers a connection to `address`.
pub(super) fn destination(address: SocketAddr) -> IpAddr {
    match address.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip => ip,
    }
}

fn file_id(path: &str) -> Option<(u64, u64)> {
    fs::metadata(path).ok().map(|it| (it.dev(), it.ino()))
}
