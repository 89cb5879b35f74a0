//! Keeps a server's identity record in line with its node id and addresses.

use std::time::Duration;

use mesh_identity::{Addresses, IdentityId, IdentityRecord};
use model::NodeId;
use node_base::options::NodeOptions;
use store_mvcc::Image;
use store_server::is_duplicate;
use tonic::Status;

use crate::identity::authority::Authority;
use crate::identity::stored;
use crate::records::Change;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The addresses that a server advertises.
pub(crate) fn addresses(options: &NodeOptions) -> Addresses {
    let ports = &options.addresses;
    Addresses {
        client: Some(ports.client.advertise.clone()),
        peer: Some(ports.peer.advertise.clone()),
        gossip: Some(ports.gossip.advertise.clone()),
    }
}

/// The hosts that a server's certificate must cover.
pub fn hosts(options: &NodeOptions) -> Vec<String> {
    let ports = options.ports();
    let mut hosts = Vec::from_iter(ports.map(|(_, it)| it.advertise.host().to_string()));
    hosts.extend_from_slice(&options.fleet.tls_names);
    hosts.sort_unstable();
    hosts.dedup();
    hosts
}

/// Updates the record of the server `id` whenever it differs. Never returns.
pub async fn update(authority: Authority, id: IdentityId, node_id: NodeId, options: NodeOptions) {
    let correction = |image: &Image| {
        let mut identity = stored::identity(image, id)?;
        let current = IdentityRecord {
            node_id: Some(node_id),
            addresses: addresses(&options),
            hosts: hosts(&options),
            ..identity.value.clone()
        };
        let differs = std::mem::replace(&mut identity.value, current) != identity.value;
        differs.then(|| identity.update())
    };
    let peer_addr = options.addresses.peer.advertise.to_string();
    let mut changes = authority.registry.clone();
    loop {
        if correction(&authority.records.local_image()).is_some() {
            // This fails while there is no leader, which has its own warning.
            let _ = repair(&authority, &peer_addr, &correction).await;
            tokio::time::sleep(RETRY_DELAY).await;
        } else if changes.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}

/// Commits the correction, unless this process is a copy of a server that still responds.
async fn repair(
    authority: &Authority,
    peer_addr: &str,
    correction: &impl Fn(&Image) -> Option<Change>,
) -> Result<(), Status> {
    // The read also brings the list of members up to date.
    let Some(change) = correction(&authority.records.image().await?) else {
        return Ok(());
    };
    let store = authority.server.store();
    let status = store.status();
    if let Some(recorded) = status.member(status.id)
        && !is_duplicate(store.peer_tls(), recorded, peer_addr).await
    {
        authority.records.commit(change).await?;
    }
    Ok(())
}
