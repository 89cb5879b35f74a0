//! The rare events that concern every session: permission changes, leader loss and the hub
//! stopping.

use futures_util::stream::{self, StreamExt};
use store_api::errors;
use tokio::sync::watch;
use tonic::Status;

use super::hub::{AuthVersion, WatchHub};
use super::woken::WhenWoken;

/// Yields `Ok` when permissions may have changed, or the error that ends the session.
pub(super) fn signals(hub: &WatchHub, requires_leader: bool) -> WhenWoken<Result<(), Status>> {
    let signals = Signals {
        auth_versions: hub.auth_versions(),
        ended: hub.ended(),
        epochs: hub.epochs(),
        leaderless: requires_leader.then(|| hub.leaderless()),
    };
    let signals = stream::unfold(signals, async |mut signals| {
        Some((signals.next().await, signals))
    });
    WhenWoken::new(signals.boxed())
}

struct Signals {
    auth_versions: watch::Receiver<AuthVersion>,
    ended: watch::Receiver<bool>,
    epochs: watch::Receiver<u64>,
    /// Set only if the client requires a leader.
    leaderless: Option<watch::Receiver<bool>>,
}

impl Signals {
    async fn next(&mut self) -> Result<(), Status> {
        let ended = async { drop(self.ended.wait_for(|ended| *ended).await) };
        let leaderless = async {
            match &mut self.leaderless {
                Some(leaderless) => drop(leaderless.wait_for(|leaderless| *leaderless).await),
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            Ok(()) = self.auth_versions.changed() => Ok(()),
            () = ended => Err(errors::stopped()),
            _ = self.epochs.changed() => Err(errors::stopped()),
            () = leaderless => Err(errors::no_leader()),
        }
    }
}
