//! Dials the ports of other nodes, at the addresses that this node would use for them.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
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
use tokio::net::{TcpStream, lookup_host};
use tokio::sync::watch;
use tokio::time::timeout;

/// The most ports that one checkup dials. Further ones are skipped.
const DIALS_MAX: usize = 64;
/// The most addresses of one host name that are tried.
const ADDRESSES_MAX: usize = 4;
/// The concurrent connects to a peer port, so that a lost SYN is not taken for a slow link.
const PEER_CONNECTS: usize = 3;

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

pub(super) async fn dial(target: DialTarget, address: HostPort, limit: Duration) -> Dial {
    let address = address.to_string();
    let reached = timeout(limit, reach(target.port, &address, limit)).await;
    let reached = reached.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()));
    Dial {
        target,
        address,
        round_trip_ms: reached.as_ref().ok().map(|it| it.as_millis() as u32),
        is_refused: matches!(&reached, Err(it) if it.kind() == io::ErrorKind::ConnectionRefused),
        error: reached.err().map(|error| error.to_string()),
    }
}

/// Returns the time until any address of the host responds. No data is sent over TCP.
async fn reach(port: Port, address: &str, limit: Duration) -> io::Result<Duration> {
    let attempt = |address| async move {
        if port != Port::Gossip {
            return TcpStream::connect(address).await.map(drop);
        }
        mesh_gossip::probe(address, limit)
            .await
            .map_err(|error| match error {
                ProbeError::NoResponse(_) => io::ErrorKind::TimedOut.into(),
                ProbeError::Send { source, .. } => source,
            })
    };
    let resolved = lookup_host(address).await?.take(ADDRESSES_MAX);
    let copies = if port == Port::Peer { PEER_CONNECTS } else { 1 };
    let resolved = resolved.flat_map(|address| std::iter::repeat_n(address, copies));
    let attempts: Vec<_> = resolved.map(|address| Box::pin(attempt(address))).collect();
    if attempts.is_empty() {
        return Err(io::Error::other("the name has no address"));
    }
    let started = Instant::now();
    select_ok(attempts).await.map(|_| started.elapsed())
}
