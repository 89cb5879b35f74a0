//! Resolves and binds the addresses of the node's own ports.
//!
//! All ports are bound before any is served, so that a port in use is one clear error at startup.

use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::AsFd as _;
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use lifecycle::Shutdown;
use model::HostPort;
use socket_store::{Endpoint, Transport};
use tokio::net::TcpListener;

use crate::net::routes::default_route_ip;
use crate::options::NodeOptions;
use crate::options::addresses::PortAddresses;

/// The flags of the ports whose sockets survive a restart under systemd. The peer port is not one
/// of them, because a refused connection is how followers learn quickly that their leader has died.
const STORED_PORTS: [&str; 2] = ["client-addr", "admin-addr"];

/// An address of this node cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum AddressError {
    /// Its name does not resolve.
    #[error("--{flag} {address}: failed to resolve the name: {source}")]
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
        "--{flag} {address}: this machine does not have that address; listen on a local address \
         or on 0.0.0.0, and pass this one as --advertise-{flag}"
    )]
    NotLocal {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
    },
    /// It cannot be bound.
    #[error(
        "--{flag} {address}: {source}; stop the process that uses it (`ss -ltnp`) or choose \
         another address"
    )]
    Bind {
        /// The flag.
        flag: &'static str,
        /// Its value.
        address: HostPort,
        /// The I/O error.
        source: io::Error,
    },
}

/// The bound TCP sockets of one node, and the addresses for gossip.
pub struct Sockets {
    pub client: Vec<TcpListener>,
    pub peer: Vec<TcpListener>,
    pub admin: Vec<TcpListener>,
    /// Empty without `--xds-addr`.
    pub xds: Vec<TcpListener>,
    pub gossip_bind: SocketAddr,
    pub gossip_advertise: SocketAddr,
}

impl Sockets {
    /// Binds the client, peer, admin and xDS ports.
    pub async fn bind(options: &NodeOptions) -> Result<Self, AddressError> {
        let addresses = &options.addresses;
        let gossip = &addresses.gossip;
        let gossip_bind = resolve("gossip-addr", &gossip.listen[0]).await?[0];
        let advertised = resolve("advertise-gossip-addr", &gossip.advertise).await?;
        let same_family = (advertised.iter()).find(|it| it.is_ipv4() == gossip_bind.is_ipv4());
        let resolved = *same_family.unwrap_or(&advertised[0]);
        let gossip_advertise =
            reachable(&gossip.advertise, resolved, gossip_bind, default_route_ip);
        if gossip_advertise != resolved {
            tracing::warn!(
                name = %gossip.advertise,
                %resolved,
                advertised = %gossip_advertise,
                "the advertised name resolves to loopback here; fix /etc/hosts or set \
                 --advertise-gossip-addr"
            );
        }
        for (port, addresses) in options.ports() {
            if addresses.exposed().is_some() && addresses.advertise.host().is_loopback() {
                let address = &addresses.advertise;
                tracing::warn!(
                    port,
                    %address,
                    "other machines cannot reach the advertised address; set --advertise"
                );
            }
        }
        Ok(Self {
            client: bind_port("client-addr", &addresses.client).await?,
            peer: bind_port("peer-addr", &addresses.peer).await?,
            admin: bind_port("admin-addr", &addresses.admin).await?,
            xds: match &options.xds {
                Some(port) => bind_port("xds-addr", port).await?,
                None => Vec::new(),
            },
            gossip_bind,
            gossip_advertise,
        })
    }
}

/// The gossip address to advertise. Debian maps the machine's own name to 127.0.1.1, which would
/// make every other node send to itself.
fn reachable(
    given: &HostPort,
    resolved: SocketAddr,
    bind: SocketAddr,
    default_route: impl Fn() -> Option<IpAddr>,
) -> SocketAddr {
    if !is_loopback(&resolved) || given.host().is_loopback() || is_loopback(&bind) {
        return resolved;
    }
    let bound = Some(bind.ip()).filter(|ip| !ip.is_unspecified());
    let ip = bound.or_else(default_route);
    ip.map_or(resolved, |ip| SocketAddr::new(ip, resolved.port()))
}

/// Resolves `address` to at least one socket address, IPv4 first.
async fn resolve(flag: &'static str, address: &HostPort) -> Result<Vec<SocketAddr>, AddressError> {
    let error = |source| AddressError::Resolve {
        flag,
        address: address.clone(),
        source,
    };
    let found = tokio::net::lookup_host(address.to_string()).await;
    // Plaintext is allowed on `localhost`, so it must not resolve to anything but loopback.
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
        let found = resolve(flag, address).await?;
        if !address.host().is_loopback() && found.iter().all(is_loopback) {
            tracing::warn!(
                flag,
                %address,
                "this name resolves to loopback here, so other machines cannot connect"
            );
        }
        for resolved in found {
            match listen(flag, resolved).await {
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
    let is_bound = |address| {
        listeners
            .iter()
            .any(|it| it.local_addr().ok() == Some(address))
    };
    socket_store::retain(flag, |stored| is_bound(stored.address));
    Ok(listeners)
}

/// Binds `address`, or reuses the socket that was stored for it.
async fn listen(flag: &'static str, address: SocketAddr) -> io::Result<TcpListener> {
    let transport = Transport::Tcp;
    let endpoint = Endpoint { transport, address };
    if let Some(stored) = socket_store::take(flag, endpoint).pop() {
        return TcpListener::from_std(stored.into());
    }
    if address.is_ipv6() && address.ip().is_unspecified() {
        // Here `[::]` includes IPv4, so this port's earlier IPv4 sockets would be in the way.
        socket_store::retain(flag, |stored| {
            stored.address.is_ipv6() || stored.address.port() != address.port()
        });
    }
    let listener = TcpListener::bind(address).await?;
    if STORED_PORTS.contains(&flag) {
        socket_store::add(flag, endpoint, &[listener.as_fd()]);
    }
    Ok(listener)
}

/// Closes the stored sockets of the node's own ports, so that clients are refused instead of
/// queued while the control plane cannot start.
pub fn close_stored_ports() {
    for flag in STORED_PORTS {
        socket_store::retain(flag, |_| false);
    }
}

/// Whether one of `listeners` already accepts connections to `address`.
fn covers(listeners: &[TcpListener], address: SocketAddr) -> bool {
    let mut bound = listeners.iter().filter_map(|it| it.local_addr().ok());
    bound.any(|bound| {
        let is_wider = bound.ip().is_unspecified() && (bound.is_ipv6() || address.is_ipv4());
        bound.port() == address.port() && (is_wider || bound.ip() == address.ip())
    })
}

/// Serves one port on all its sockets. The future is boxed, so that this crate compiles it with full
/// optimisation.
pub fn serve_all(
    listeners: Vec<TcpListener>,
    port: rpc::Port,
    services: Arc<dyn rpc::Handler>,
    shutdown: &Shutdown,
) -> BoxFuture<'static, ()> {
    let serve = |listener| rpc::serve(listener, port.clone(), services.clone(), shutdown.clone());
    let all = join_all(listeners.into_iter().map(serve));
    Box::pin(async move { drop(all.await) })
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bind(addresses: &[String]) -> Result<Vec<TcpListener>, AddressError> {
        let listen: Vec<HostPort> = addresses.iter().map(|it| it.parse().unwrap()).collect();
        let advertise = listen[0].clone();
        bind_port("client-addr", &PortAddresses { listen, advertise }).await
    }

    #[test]
    fn a_name_that_resolves_to_loopback_is_not_gossiped_to_other_machines() {
        let advertised = |given: &str, bind: &str| {
            let (given, bind) = (given.parse().unwrap(), bind.parse().unwrap());
            let resolved = "127.0.1.1:7".parse().unwrap();
            reachable(&given, resolved, bind, || "192.0.2.9".parse().ok()).to_string()
        };
        assert_eq!(advertised("n1:7", "0.0.0.0:1"), "192.0.2.9:7");
        assert_eq!(advertised("n1:7", "192.0.2.1:1"), "192.0.2.1:7");
        assert_eq!(advertised("n1:7", "127.0.1.1:1"), "127.0.1.1:7");
        assert_eq!(advertised("localhost:7", "0.0.0.0:1"), "127.0.1.1:7");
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
    async fn resolves_names_and_reports_the_flag_of_an_address_in_use() {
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
