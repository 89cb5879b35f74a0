//! Keeps a server's identity record in line with its node id and addresses.

use std::time::Duration;

use mesh_identity::{Addresses, IdentityId, IdentityRecord};
use model::NodeId;
use node_base::options::NodeOptions;
use store_mvcc::Image;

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

/// Updates the record of the server `id`, once per start. Never returns.
pub async fn update(authority: Authority, id: IdentityId, node_id: NodeId, options: NodeOptions) {
    let prepare = |image: &Image| {
        let Some(mut identity) = stored::identity(image, id) else {
            return Ok((Change::new(), false));
        };
        let current = IdentityRecord {
            node_id: Some(node_id),
            addresses: addresses(&options),
            hosts: hosts(&options),
            ..identity.value.clone()
        };
        let is_same = std::mem::replace(&mut identity.value, current) == identity.value;
        Ok((
            if is_same {
                Change::new()
            } else {
                identity.update()
            },
            true,
        ))
    };
    // This fails while there is no leader, which has its own warning.
    while !matches!(authority.transact(prepare).await, Ok(true)) {
        tokio::time::sleep(RETRY_DELAY).await;
    }
    std::future::pending().await
}
