//! Resolves the hosts outside the mesh that callers reach through the proxy port.
//!
//! The node makes those connections as its own user, and ports on this machine may trust that. So
//! it never connects to this machine or to a link-local address on a caller's behalf. The addresses
//! that were checked are the ones that are dialled, so a name cannot change in between.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use futures_util::future::BoxFuture;
use nix::ifaddrs::{InterfaceAddress, getifaddrs};
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;

/// The limit of concurrent lookups, each of which takes a thread. Further ones wait.
const LOOKUPS_MAX: usize = 32;

/// Decides where a request for a host outside the mesh goes.
pub trait Egress: Send + Sync {
    /// The addresses to try, in order. `host` is a name, or an IP address without brackets.
    fn resolve(&self, host: &str, port: u16)
    -> BoxFuture<'_, Result<Vec<SocketAddr>, EgressError>>;
}

/// Why a request is not passed through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EgressError {
    /// The name has no address.
    Unresolved,
    /// The proxy does not connect to any of its addresses.
    Prohibited,
    /// The same, but this one is on loopback, and so may be that of a service.
    Loopback(Ipv4Addr),
}

/// Resolves names as the caller would have, with the C library.
#[derive(Debug)]
pub(super) struct SystemEgress {
    lookups: Arc<Semaphore>,
}

impl Default for SystemEgress {
    fn default() -> Self {
        Self {
            lookups: Arc::new(Semaphore::new(LOOKUPS_MAX)),
        }
    }
}

impl Egress for SystemEgress {
    fn resolve(
        &self,
        host: &str,
        port: u16,
    ) -> BoxFuture<'_, Result<Vec<SocketAddr>, EgressError>> {
        let host = host.to_owned();
        Box::pin(async move {
            let permit = self.lookups.clone().acquire_owned().await;
            let lookup = spawn_blocking(move || {
                // A lookup cannot be cancelled, so it counts even if its request has ended.
                let _permit = permit;
                look_up(&host, port)
            });
            lookup.await.unwrap_or(Err(EgressError::Unresolved))
        })
    }
}

fn look_up(host: &str, port: u16) -> Result<Vec<SocketAddr>, EgressError> {
    let found = (host, port).to_socket_addrs();
    let mut found: Vec<_> = found.map_err(|_| EgressError::Unresolved)?.collect();
    let interfaces = getifaddrs().map_err(|error| {
        tracing::debug!(%error, "failed to list this machine's addresses");
        EgressError::Prohibited
    })?;
    let own: Vec<_> = interfaces.filter_map(|it| ip_of(&it)).collect();
    let loopback = found.iter().find_map(|address| match address.ip() {
        IpAddr::V4(ip) if ip.is_loopback() => Some(ip),
        _ => None,
    });
    found.retain(|address| is_remote(address.ip(), &own));
    match found.is_empty() {
        true => Err(loopback.map_or(EgressError::Prohibited, EgressError::Loopback)),
        false => Ok(found),
    }
}

fn ip_of(interface: &InterfaceAddress) -> Option<IpAddr> {
    let address = interface.address.as_ref()?;
    let v4 = address.as_sockaddr_in().map(|it| IpAddr::V4(it.ip()));
    v4.or_else(|| address.as_sockaddr_in6().map(|it| IpAddr::V6(it.ip())))
}

/// Whether `ip` is the unicast address of another machine, and not link-local.
fn is_remote(ip: IpAddr, own: &[IpAddr]) -> bool {
    let ip = ip.to_canonical();
    let is_special = match ip {
        IpAddr::V4(ip) => ip.octets()[0] == 0 || ip.is_link_local() || ip.is_broadcast(),
        IpAddr::V6(ip) => ip.is_unspecified() || ip.is_unicast_link_local(),
    };
    !(is_special || ip.is_loopback() || ip.is_multicast() || own.contains(&ip))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_other_machines_are_remote() {
        let own = ["192.0.2.1", "2001:db8::1"].map(|ip| ip.parse().unwrap());
        for ip in ["192.0.2.2", "::ffff:192.0.2.2", "2001:db8::2"] {
            assert!(is_remote(ip.parse().unwrap(), &own), "{ip}");
        }
        let refused = "127.9.9.9 ::1 ::ffff:127.0.0.1 0.0.0.0 :: 169.254.1.1 fe80::1 224.0.0.1 \
                       255.255.255.255 192.0.2.1 ::ffff:192.0.2.1 2001:db8::1";
        for ip in refused.split(' ') {
            assert!(!is_remote(ip.parse().unwrap(), &own), "{ip}");
        }
    }
}
