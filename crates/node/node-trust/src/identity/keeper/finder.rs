//! Keeps this node and the servers in contact when either side has moved.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use control_api::identity::fleet_client::FleetClient;
use mesh_gossip::{Beacon, Gossip};
use mesh_identity::{Addresses, Announcement, Restoration, Trust, client};
use mesh_link::Session;
use model::{HostPort, MeshId};
use node_base::net::routes::is_local_ip;
use tokio::net::lookup_host;
use tokio::time::sleep;
use tonic::Status;

use crate::identity::errors;
use crate::identity::keeper::renewal::{Goal, consider};
use crate::identity::keeper::servers::{ATTEMPT_TIMEOUT, BACKOFF, pause};
use crate::identity::local::LocalIdentity;

/// The time between two contacts with a silent server, and between two announcements that are
/// followed.
const INTERVAL: Duration = Duration::from_secs(1);

/// The number of copies of the mesh that are remembered.
const COPIES_MAX: usize = 64;
/// How often the machine is checked for the advertised address.
const ADDRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Follows `--server` and the servers' announcements. Never returns.
pub(super) async fn run(identity: &LocalIdentity, gossip: &Gossip) {
    let follow_hints = async {
        let (given, mut copies) = (identity.fallback_servers(), VecDeque::new());
        if !given.is_empty() {
            copies.extend(follow(identity, given, None).await);
        }
        let mut beacons = gossip.beacons();
        while beacons.changed().await.is_ok() {
            let beacon = beacons.borrow_and_update().clone();
            let Some(news) = beacon.and_then(|beacon| read(identity, &beacon)) else {
                continue;
            };
            // An outage of the original must not hand its nodes to a copy.
            if copies.contains(&news.mesh_id) && news.mesh_id != identity.trust().mesh_id {
                report_copy(identity, news.server);
                continue;
            }
            copies.extend(follow(identity, vec![news.server], news.restoration).await);
            copies.drain(..copies.len().saturating_sub(COPIES_MAX));
            sleep(INTERVAL).await;
        }
    };
    tokio::join!(
        follow_hints,
        contact_silent_servers(identity, gossip),
        watch_address(identity)
    );
}

fn report_copy(identity: &LocalIdentity, server: HostPort) {
    let mut problems = identity.problems();
    let was_reported = problems.copy_warning().is_some();
    problems.copy = Some((server, Instant::now()));
    if let Some(warning) = problems.copy_warning().filter(|_| !was_reported) {
        tracing::warn!("{warning}");
    }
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

/// Takes the trust document of one of `servers`, which must not be empty, if it is newer. Returns
/// their mesh's id instead if that is a copy: a restored mesh that runs beside this node's.
async fn follow(
    identity: &LocalIdentity,
    servers: Vec<HostPort>,
    restoration: Option<Restoration>,
) -> Option<MeshId> {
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
    let log = |error: &client::Error| tracing::debug!(reason = %error, "found no server at another address");
    let renewal = renewal.inspect_err(log).ok()?;
    if renewal.trust.mesh_id != credentials.trust.mesh_id {
        let listed = credentials.trust.client_addresses().cloned().collect();
        match Box::pin(client::renew_from(listed, &credentials, ATTEMPT_TIMEOUT)).await {
            Ok(own) if own.trust.mesh_id == credentials.trust.mesh_id => {
                return Some(renewal.trust.mesh_id);
            }
            Err(client::Error::Refused(_)) => return None,
            _ => {}
        }
    }
    let server = renewal.server.clone();
    if consider(identity, renewal, Goal::NewerTrust).is_ok() {
        identity.set_removed(false);
        tracing::info!(%server, "found the servers at a new address");
    }
    None
}

/// Reports a detected address that this machine does not have, for as long as that lasts.
async fn watch_address(identity: &LocalIdentity) {
    let profile = identity.profile();
    let detected = profile
        .advertise
        .as_ref()
        .filter(|_| profile.is_advertise_detected == Some(true));
    let Some(ip) = detected.and_then(|host| host.parse().ok()) else {
        return;
    };
    loop {
        let problem = (!is_local_ip(ip)).then(|| {
            format!(
                "this machine does not have the advertised address {ip}; bring its interface up, \
             restart the node, or set --advertise"
            )
        });
        let previous = std::mem::replace(&mut identity.problems().address, problem.clone());
        if let (None, Some(problem)) = (previous, problem) {
            tracing::warn!("{problem}");
        }
        sleep(ADDRESS_INTERVAL).await;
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
        // If a lone server has founded another mesh, only its agents are left to let it know.
        let lone = match &trust.servers[..] {
            [only] if trust.anchor.is_some() && !targets.is_empty() => {
                only.addresses.client.clone()
            }
            _ => None,
        };
        let beacon = lone.map(|server| Announcement {
            server,
            mesh_id: trust.mesh_id,
            restoration: None,
        });
        let beacon = beacon.map(|it| it.encode(&identity.gossip_keys()));
        for target in targets {
            let found = lookup_host(target.to_string()).await.into_iter().flatten();
            for address in found.filter(|it| it.is_ipv4() == gossip.address().is_ipv4()) {
                gossip.contact(address);
                if let Some(beacon) = &beacon {
                    gossip.send_beacon(address, beacon);
                }
            }
        }
    }
}

/// Reports an agent's gossip address once to its mesh, and to each that is restored from it. Never
/// returns.
pub(super) async fn report_address(identity: &LocalIdentity, address: &HostPort) {
    let (mut trust, mut reported_to) = (identity.watch_trust(), None);
    let mut backoff = BACKOFF;
    // Only servers that have an anchor have this call.
    while let Ok(mesh_id) = trust
        .wait_for(|it| it.anchor.is_some() && Some(it.mesh_id) != reported_to)
        .await
        .map(|it| it.mesh_id)
    {
        let send = |session| send_address(identity, session, address);
        if Box::pin(identity.link().call_any(ATTEMPT_TIMEOUT, send))
            .await
            .is_ok()
        {
            reported_to = Some(mesh_id);
        }
        pause(identity, backoff.next_delay()).await;
    }
}

async fn send_address(
    identity: &LocalIdentity,
    session: Session,
    own: &HostPort,
) -> Result<(), Status> {
    let mut client = FleetClient::new(session);
    let addresses = Addresses {
        gossip: Some(own.clone()),
        ..Addresses::default()
    };
    let response = client
        .update_addresses(addresses.to_api())
        .await?
        .into_inner();
    let trust = Trust::from_json(&response.trust).map_err(errors::invalid)?;
    let certificate = response.certificate.parse().map_err(errors::invalid)?;
    identity
        .accept_renewal(certificate, trust)
        .map_err(errors::invalid)
}
