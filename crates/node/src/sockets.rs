//! The sockets of a node's own ports.
//!
//! Owns resolving and binding their addresses. Binds everything before anything is served, so that a
//! port that is taken is one clear error at the start.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};

use model::HostPort;
use tokio::net::TcpListener;

use crate::addresses::{Addresses, PortAddresses};

/// An address of this node cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// Its name does not resolve.
    #[error("--{flag} {address}: the name does not resolve: {source}")]
    Resolve {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
        /// The resolver's error.
        source: io::Error,
    },
    /// It is not an address of this machine.
    #[error(
        "--{flag} {address}: this machine does not have that address; listen on one that it has, or \
         on 0.0.0.0, and give this one as --advertise-{flag}"
    )]
    NotLocal {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
    },
    /// It cannot be bound.
    #[error("--{flag} {address}: {source}; stop what uses it (`ss -ltnp`) or give another address")]
    Bind {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
        /// The system's error.
        source: io::Error,
    },
}

/// The bound TCP sockets of one node, and the addresses for gossip.
pub(crate) struct Sockets {
    pub(crate) client: Vec<TcpListener>,
    pub(crate) peer: Vec<TcpListener>,
    pub(crate) admin: Vec<TcpListener>,
    pub(crate) gossip_bind: SocketAddr,
    pub(crate) gossip_advertise: SocketAddr,
}

impl Sockets {
    /// Binds the client, peer and admin ports.
    pub(crate) async fn bind(addresses: &Addresses) -> Result<Self, AddressError> {
        let gossip = &addresses.gossip;
        let gossip_bind = resolve("gossip-addr", &gossip.listen[0]).await?[0];
        let advertised = resolve("advertise-gossip-addr", &gossip.advertise).await?;
        let same_family = (advertised.iter()).find(|it| it.is_ipv4() == gossip_bind.is_ipv4());
        Ok(Self {
            client: bind_port("client-addr", &addresses.client).await?,
            peer: bind_port("peer-addr", &addresses.peer).await?,
            admin: bind_port("admin-addr", &addresses.admin).await?,
            gossip_bind,
            gossip_advertise: *same_family.unwrap_or(&advertised[0]),
        })
    }
}

/// The address from which this machine reaches others by its default route.
pub fn default_route_ip() -> Option<IpAddr> {
    // Connecting a UDP socket only selects a route and sends nothing. No network has a route of its
    // own for this documentation address (RFC 5737).
    let socket = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0)).ok()?;
    socket.connect((Ipv4Addr::new(203, 0, 113, 1), 9)).ok()?;
    Some(socket.local_addr().ok()?.ip())
}

/// At least one socket address, IPv4 first.
async fn resolve(flag: &'static str, address: &HostPort) -> Result<Vec<SocketAddr>, AddressError> {
    let error = |source| AddressError::Resolve {
        flag,
        address: address.clone(),
        source,
    };
    let found = tokio::net::lookup_host(address.to_string()).await;
    // `localhost` is trusted with plain text, whatever the resolver makes of it.
    let is_allowed = |found: &SocketAddr| !address.host().is_loopback() || is_loopback(found);
    let mut found: Vec<SocketAddr> = found.map_err(error)?.filter(is_allowed).collect();
    found.sort_by_key(SocketAddr::is_ipv6);
    if found.is_empty() {
        return Err(error(ErrorKind::NotFound.into()));
    }
    Ok(found)
}

fn is_loopback(address: &SocketAddr) -> bool {
    address.ip().to_canonical().is_loopback()
}

async fn bind_port(
    flag: &'static str,
    port: &PortAddresses,
) -> Result<Vec<TcpListener>, AddressError> {
    // Wildcards first, `[::]` before `0.0.0.0`: they may cover the addresses after them.
    let mut addresses: Vec<&HostPort> = port.listen.iter().collect();
    addresses.sort_by_key(|it| {
        let is_ipv4 = it.socket_addr().is_some_and(|it| it.is_ipv4());
        (!it.host().is_wildcard(), is_ipv4)
    });
    let mut listeners = Vec::new();
    for address in addresses {
        let mut is_served = false;
        for resolved in resolve(flag, address).await? {
            match TcpListener::bind(resolved).await {
                Ok(listener) => listeners.push(listener),
                Err(error)
                    if error.kind() == ErrorKind::AddrInUse && covers(&listeners, resolved) => {}
                // A name may also have addresses of other machines, or of a disabled IPv6.
                Err(error) if error.kind() == ErrorKind::AddrNotAvailable => continue,
                Err(_) if is_served && resolved.is_ipv6() => continue,
                Err(source) => {
                    let address = address.clone();
                    return Err(AddressError::Bind {
                        flag,
                        address,
                        source,
                    });
                }
            }
            is_served = true;
        }
        if !is_served {
            let address = address.clone();
            return Err(AddressError::NotLocal { flag, address });
        }
    }
    Ok(listeners)
}

/// Whether one of `listeners` already accepts connections to `address`.
fn covers(listeners: &[TcpListener], address: SocketAddr) -> bool {
    let mut bound = listeners.iter().filter_map(|it| it.local_addr().ok());
    bound.any(|bound| {
        let is_wider = bound.ip().is_unspecified() && (bound.is_ipv6() || address.is_ipv4());
        bound.port() == address.port() && (is_wider || bound.ip() == address.ip())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bind(addresses: &[String]) -> Result<Vec<TcpListener>, AddressError> {
        let listen: Vec<HostPort> = addresses.iter().map(|it| it.parse().unwrap()).collect();
        let advertise = listen[0].clone();
        bind_port("client-addr", &PortAddresses { listen, advertise }).await
    }

    #[tokio::test]
    async fn overlapping_addresses_share_a_socket() {
        let free = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
        let port = free.local_addr().unwrap().port();
        drop(free);
        let hosts = ["127.0.0.1", "0.0.0.0", "127.0.0.2"];
        let listeners = bind(&hosts.map(|host| format!("{host}:{port}"))).await;
        assert_eq!(listeners.unwrap().len(), 1);
    }

    #[tokio::test]
    async fn a_name_is_resolved_and_a_taken_address_names_its_flag() {
        let first = bind(&["localhost:0".to_owned()]).await.unwrap();
        let taken = first[0].local_addr().unwrap();
        assert!(taken.ip().is_loopback());
        let error = bind(&[taken.to_string()]).await.unwrap_err().to_string();
        assert!(
            error.starts_with(&format!("--client-addr {taken}: ")),
            "{error}"
        );
    }
}
