//! Keeps this node and the servers in contact when either side has moved.

use std::time::{Duration, Instant};

use control_api::identity::fleet_client::FleetClient;
use mesh_gossip::{Beacon, Gossip};
use mesh_identity::{Addresses, Announcement, Restoration, Trust, client};
use model::HostPort;
use tokio::net::lookup_host;
use tokio::time::{sleep, timeout};
use tonic::transport::Endpoint;

use crate::trust::identity::keeper::backoff::{ATTEMPT_TIMEOUT, Backoff, shuffled_servers};
use crate::trust::identity::keeper::renewal::{Goal, consider};
use crate::trust::identity::local::LocalIdentity;

/// The time between two contacts with a silent server, and between two announcements that are
/// followed.
const INTERVAL: Duration = Duration::from_secs(1);

/// For how long announcements are ignored after one from a copy of the mesh.
const COPY_PAUSE: Duration = Duration::from_secs(10);

/// Follows `--server` and the servers' announcements. Never returns.
pub(super) async fn run(identity: &LocalIdentity, gossip: &Gossip) {
    let follow_hints = async {
        let given = identity.fallback_servers();
        if !given.is_empty() {
            follow(identity, given, None).await;
        }
        let mut beacons = gossip.beacons();
        while beacons.changed().await.is_ok() {
            let beacon = beacons.borrow_and_update().clone();
            if let Some(news) = beacon.and_then(|beacon| read(identity, &beacon)) {
                follow(identity, vec![news.server], news.restoration).await;
                sleep(INTERVAL).await;
            }
        }
    };
    tokio::join!(follow_hints, contact_silent_servers(identity, gossip));
}

/// The announcement in `beacon`, unless this node knows all that it says.
fn read(identity: &LocalIdentity, beacon: &Beacon) -> Option<Announcement> {
    let Some(announcement) = Announcement::decode(&beacon.payload, &identity.gossip_keys()) else {
        let was_reported = identity.other_mesh_warning().is_some();
        identity.problems().other_mesh = Some((beacon.from, Instant::now()));
        if let Some(warning) = identity.other_mesh_warning().filter(|_| !was_reported) {
            tracing::error!("{warning}");
        }
        return None;
    };
    let trust = identity.trust();
    let is_listed = trust
        .client_addresses()
        .any(|it| *it == announcement.server);
    (!is_listed || announcement.mesh_id != trust.mesh_id).then_some(announcement)
}

/// Takes the trust document of one of `servers`, which must not be empty, if it is newer.
async fn follow(
    identity: &LocalIdentity,
    servers: Vec<HostPort>,
    restoration: Option<Restoration>,
) {
    let credentials = identity.credentials();
    let renewal = match restoration.filter(|it| it.succeeds(&credentials.trust)) {
        Some(it) => {
            Box::pin(client::renew_from_restored(
                servers[0].clone(),
                it.root,
                &credentials,
                ATTEMPT_TIMEOUT,
            ))
            .await
        }
        None => Box::pin(client::renew_from(servers, &credentials, ATTEMPT_TIMEOUT)).await,
    };
    let renewal = match renewal {
        Ok(renewal) => renewal,
        Err(error) => return tracing::debug!(why = %error, "found no server at another address"),
    };
    // A restored mesh may be a copy, which must not take nodes from the original.
    if renewal.trust.mesh_id != credentials.trust.mesh_id {
        let listed = credentials.trust.client_addresses().cloned().collect();
        match Box::pin(client::renew_from(listed, &credentials, ATTEMPT_TIMEOUT)).await {
            Ok(own) if own.trust.mesh_id == credentials.trust.mesh_id => {
                tracing::warn!(server = %renewal.server, "ignored a restored mesh, because this node's servers still respond");
                return sleep(COPY_PAUSE).await;
            }
            Err(client::Error::Refused(_)) => return,
            _ => {}
        }
    }
    let server = renewal.server.clone();
    if consider(identity, renewal, Goal::NewerTrust).is_ok() {
        identity.set_removed(false);
        tracing::info!(%server, "found the servers at a new address");
    }
}

/// Gossip's seeds are fixed at the start, and may all be gone.
async fn contact_silent_servers(identity: &LocalIdentity, gossip: &Gossip) {
    loop {
        sleep(INTERVAL).await;
        let (trust, alive) = (identity.trust(), gossip.peers().borrow().alive_ids());
        let others = trust
            .servers
            .iter()
            .filter(|it| it.id != identity.profile().id);
        let silent = others.filter(|it| it.node_id.is_none_or(|id| !alive.contains(&id)));
        let mut targets: Vec<_> = silent
            .filter_map(|it| it.addresses.gossip.clone())
            .collect();
        // Servers that have all moved must meet by gossip before they can record their addresses.
        if let Some(port) = targets.first().map(HostPort::port) {
            targets.extend(
                identity
                    .fallback_servers()
                    .iter()
                    .map(|it| it.host().with_port(port)),
            );
        }
        for target in targets {
            let found = lookup_host(target.to_string()).await.into_iter().flatten();
            for address in found.filter(|it| it.is_ipv4() == gossip.address().is_ipv4()) {
                gossip.contact(address);
            }
        }
    }
}

/// Reports an agent's gossip address once to its mesh, and to each that is restored from it. Never
/// returns.
pub(super) async fn report_address(identity: &LocalIdentity, address: &HostPort) {
    let (mut trust, mut reported_to) = (identity.watch_trust(), None);
    let mut backoff = Backoff::default();
    // Only servers that have an anchor have this call.
    while let Ok(mesh_id) = trust
        .wait_for(|it| it.anchor.is_some() && Some(it.mesh_id) != reported_to)
        .await
        .map(|it| it.mesh_id)
    {
        for server in shuffled_servers(identity) {
            let sent = Box::pin(send_address(identity, &server.address, address));
            if let Ok(Some(())) = timeout(ATTEMPT_TIMEOUT, sent).await {
                reported_to = Some(mesh_id);
                break;
            }
        }
        backoff.wait(identity.is_removed()).await;
    }
}

async fn send_address(identity: &LocalIdentity, server: &HostPort, own: &HostPort) -> Option<()> {
    let endpoint = Endpoint::from_shared(format!("https://{server}")).ok()?;
    let mut client = FleetClient::new(endpoint.connect_with_connector_lazy(identity.dialer()));
    let addresses = Addresses {
        gossip: Some(own.clone()),
        ..Addresses::default()
    };
    let response = client
        .update_addresses(addresses.to_api())
        .await
        .ok()?
        .into_inner();
    let trust = Trust::from_json(&response.trust).ok()?;
    identity
        .accept_renewal(response.certificate.parse().ok()?, trust)
        .ok()
}
