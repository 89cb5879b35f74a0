//! Delays between attempts to reach the servers, and which of them to ask.

use std::time::Duration;

use lifecycle::Backoff;
use model::HostPort;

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

/// The addresses of the link, in its order, without this node's own.
pub(super) fn other_servers(identity: &LocalIdentity) -> Vec<HostPort> {
    let (trust, mut servers) = (identity.trust(), identity.link().servers());
    let own = trust.server(identity.profile().id);
    let own = own.and_then(|it| it.addresses.client.as_ref());
    servers.retain(|it| Some(it) != own);
    servers
}
