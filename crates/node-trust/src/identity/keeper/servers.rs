//! Delays between attempts to reach the servers, and the order in which to try them.

use std::time::Duration;

use lifecycle::Backoff;
use mesh_identity::{IdentityId, Server};
use model::HostPort;
use rand::seq::SliceRandom as _;

use crate::identity::local::LocalIdentity;

/// The maximum bounds the time that a node needs to return once a server is reachable again.
pub(super) const BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(200), Duration::from_secs(5));
/// A removed node keeps asking, because a restore from a snapshot can bring its identity back.
const REMOVED_DELAY: Duration = Duration::from_secs(60);
/// The time for one attempt on one server.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Sleeps for `delay`, or much longer on a node that was removed.
pub(super) async fn pause(identity: &LocalIdentity, delay: Duration) {
    match identity.is_removed() {
        true => Backoff::new(REMOVED_DELAY, REMOVED_DELAY).wait().await,
        false => tokio::time::sleep(delay).await,
    }
}

/// A server to ask.
pub(super) struct Target {
    /// `None` for an address from `--server`.
    pub(super) id: Option<IdentityId>,
    pub(super) address: HostPort,
}

/// The other servers in random order, which spreads the agents over them, and then the fallbacks.
pub(super) fn shuffled_servers(identity: &LocalIdentity) -> Vec<Target> {
    let (trust, own) = (identity.trust(), identity.profile().id);
    let target = |server: &Server| {
        let address = server.addresses.client.clone()?;
        (server.id != own).then_some(Target {
            id: Some(server.id),
            address,
        })
    };
    let mut targets: Vec<_> = trust.servers.iter().filter_map(target).collect();
    targets.shuffle(&mut rand::rng());
    targets.extend(
        identity
            .fallback_servers()
            .into_iter()
            .map(|address| Target { id: None, address }),
    );
    targets
}
