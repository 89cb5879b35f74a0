//! Delays between attempts to reach the servers, and the order in which to try them.

use std::time::Duration;

use mesh_identity::{IdentityId, Server};
use model::HostPort;
use rand::seq::SliceRandom as _;

use crate::identity::local::LocalIdentity;

const DELAY_MIN: Duration = Duration::from_millis(200);
/// Bounds the time that a node needs to return once a server is reachable again.
const DELAY_MAX: Duration = Duration::from_secs(5);
/// A removed node keeps asking, because a restore from a snapshot can bring its identity back.
const REMOVED_DELAY: Duration = Duration::from_secs(60);
/// The time for one attempt on one server.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

/// Exponential back-off with jitter.
#[derive(Default)]
pub(super) struct Backoff {
    delay: Duration,
}

impl Backoff {
    pub(super) async fn wait(&mut self, is_removed: bool) {
        self.delay = (2 * self.delay).clamp(DELAY_MIN, DELAY_MAX);
        let delay = if is_removed {
            REMOVED_DELAY
        } else {
            self.delay
        };
        tokio::time::sleep(delay.mul_f64(rand::random_range(0.5..1.0))).await;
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
