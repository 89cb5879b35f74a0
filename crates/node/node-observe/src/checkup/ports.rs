//! Dials the ports of other nodes, at the addresses that this node would use for them.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::select_ok;
use mesh_gossip::{Peers, ProbeError};
use mesh_identity::{IdentityRecord, record_key};
use mesh_report::report::{Dial, DialTarget, Port};
use model::HostPort;
use node_base::state::info::parse_client_address;
use node_base::state::records;
use node_base::state::store::StoreHandle;
use node_services::catalog::Catalog;
use node_trust::identity::local::LocalIdentity;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

/// The most ports that one checkup dials. Further ones are skipped.
const DIALS_MAX: usize = 64;
/// The most addresses of one host name that are tried.
const ADDRESSES_MAX: usize = 4;
/// The concurrent connects to a server's port, so that a lost packet is not taken for a slow link or
/// a missing response.
const SERVER_CONNECTS: usize = 3;

/// Where this node learns the addresses that others advertise.
pub struct AddressBook {
    pub store: StoreHandle,
    pub peers: watch::Receiver<Arc<Peers>>,
    pub identity: Option<LocalIdentity>,
    pub services: Catalog,
}

impl AddressBook {
    /// Those of `targets` whose address is known, each once.
    pub(super) fn look_up(&self, targets: &[DialTarget]) -> Vec<(DialTarget, HostPort)> {
        let mut known = self.addresses();
        let found = targets.iter().filter_map(|it| known.remove_entry(it));
        found.take(DIALS_MAX).collect()
    }

    /// Later sources replace earlier ones. Gossip, which agents can forge, supplies no TCP address.
    fn addresses(&self) -> BTreeMap<DialTarget, HostPort> {
        let mut known = BTreeMap::new();
        let mut add = |node: &str, port, address: Option<HostPort>| {
            let node = node.to_owned();
            known.extend(address.map(|address| (DialTarget { port, node }, address)));
        };
        let peers = self.peers.borrow().clone();
        let all = peers.iter().filter(|peer| !peer.foreign);
        for node in all.map(|peer| &peer.metadata.identity) {
            add(
                node.name.as_str(),
                Port::Gossip,
                node.gossip_addr.map(HostPort::from),
            );
        }
        if let Some(store) = self.store.get() {
            for member in store.status().members() {
                add(&member.name, Port::Peer, member.peer_addr.parse().ok());
                let client = parse_client_address(&member.client_addr);
                add(&member.name, Port::Client, client);
            }
            let identities = records::list(&store.image(), record_key::IDENTITIES);
            for node in identities
                .values()
                .filter_map(|it| it.decode::<IdentityRecord>())
            {
                add(node.name.as_str(), Port::Gossip, node.addresses.gossip);
            }
        }
        let trust = self.identity.as_ref().map(LocalIdentity::trust);
        for server in trust.iter().flat_map(|trust| &trust.servers) {
            add(
                server.name.as_str(),
                Port::Client,
                server.addresses.client.clone(),
            );
            add(
                server.name.as_str(),
                Port::Gossip,
                server.addresses.gossip.clone(),
            );
        }
        for node in peers.alive().map(|peer| &peer.metadata.identity) {
            add(
                node.name.as_str(),
                Port::Gossip,
                node.gossip_addr.map(HostPort::from),
            );
        }
        for (node, address) in self.services.service_ports() {
            add(&node, Port::Service, Some(address.into()));
        }
        known
    }
}

/// `None` if this node lacks the descriptors to dial.
pub(super) async fn dial(target: DialTarget, address: HostPort, limit: Duration) -> Option<Dial> {
    let address = address.to_string();
    let connected = AtomicBool::new(false);
    let reached = timeout(limit, reach(target.port, &address, limit, &connected)).await;
    let reached = reached.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    result(target, address, reached, connected.into_inner())
}

fn result(
    target: DialTarget,
    address: String,
    reached: io::Result<Duration>,
    has_connected: bool,
) -> Option<Dial> {
    if reached.as_ref().is_err_and(lifecycle::is_exhausted) {
        return None;
    }
    Some(Dial {
        target,
        address,
        round_trip_ms: reached.as_ref().ok().map(|it| it.as_millis() as u32),
        is_refused: matches!(&reached, Err(it) if it.kind() == io::ErrorKind::ConnectionRefused),
        is_unserved: reached.is_err() && has_connected,
        error: reached.err().map(|error| error.to_string()),
    })
}

/// Returns the time until any address of the host responds. No data is sent over TCP.
async fn reach(
    port: Port,
    address: &str,
    limit: Duration,
    connected: &AtomicBool,
) -> io::Result<Duration> {
    let attempt = |address| async move {
        match port {
            Port::Peer | Port::Service => TcpStream::connect(address).await.map(drop),
            Port::Client => exchange_eof(address, connected).await,
            Port::Gossip => mesh_gossip::probe(address, limit)
                .await
                .map_err(|error| match error {
                    ProbeError::NoResponse(_) => io::ErrorKind::TimedOut.into(),
                    ProbeError::Send { source, .. } => source,
                }),
        }
    };
    let resolved = lookup_host(address).await?.take(ADDRESSES_MAX);
    let copies = match port {
        Port::Peer | Port::Client => SERVER_CONNECTS,
        Port::Service | Port::Gossip => 1,
    };
    let resolved = resolved.flat_map(|address| std::iter::repeat_n(address, copies));
    let attempts: Vec<_> = resolved.map(|address| Box::pin(attempt(address))).collect();
    if attempts.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    let started = Instant::now();
    select_ok(attempts).await.map(|_| started.elapsed())
}

/// Closes the sending side of a new connection, and waits for the server to close its side. The
/// kernel connects to a socket that systemd holds, but only a process that serves it closes.
///
/// This needs no credentials, and a server neither logs nor counts a connection without data.
async fn exchange_eof(address: SocketAddr, connected: &AtomicBool) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    connected.store(true, Ordering::Relaxed);
    stream.shutdown().await?;
    stream.read(&mut [0]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use lifecycle::ShutdownTrigger;
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_lack_of_descriptors_proves_nothing_about_a_port() {
        let failed_with = |errno: rustix::io::Errno| {
            let (port, node) = (Port::Client, "n1".to_owned());
            result(
                DialTarget { port, node },
                String::new(),
                Err(errno.into()),
                false,
            )
        };
        assert_eq!(failed_with(rustix::io::Errno::MFILE), None);
        assert!(
            failed_with(rustix::io::Errno::CONNREFUSED)
                .unwrap()
                .is_refused
        );
    }

    #[tokio::test]
    async fn a_client_port_is_reached_only_while_it_is_served_and_counts_no_mismatch() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let dial_for = |millis| {
            let (port, node) = (Port::Client, "n1".to_owned());
            let limit = Duration::from_millis(millis);
            dial(DialTarget { port, node }, address.into(), limit)
        };
        let held = dial_for(200).await.unwrap();
        assert!(held.error.is_some() && held.is_unserved, "{held:?}");

        let port = rpc::Port::plain(rpc::Protocols::Http1Or2);
        let (mismatches, (stop, shutdown)) = (port.mismatches.clone(), ShutdownTrigger::new());
        let handler = Arc::new(rpc::Services::default());
        let server = tokio::spawn(rpc::serve(listener, port, handler, shutdown));
        let served = dial_for(60_000).await.unwrap();
        assert!(served.error.is_none() && !served.is_unserved, "{served:?}");
        stop.request();
        server.await.unwrap();
        assert_eq!(mismatches.get(), 0);
    }
}
