//! Closes the sessions of endpoints that turn unhealthy (`probe.close_sessions`).
//!
//! It follows the merged health view, so it does not matter which node ran the checks.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::sync::OnceLock;

use mesh_health::{Health, HealthView};
use tokio::sync::watch;

use super::endpoint_set::EndpointSet;

/// The unhealthy endpoints of one cluster. Allocates nothing unless the cluster closes sessions.
#[derive(Debug, Default)]
pub(crate) struct SessionCloser(OnceLock<watch::Sender<BTreeMap<SocketAddr, Unhealthy>>>);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Unhealthy {
    Unused,
    UsedInPanic,
}

impl SessionCloser {
    /// Wakes the sessions if the unhealthy endpoints have changed.
    pub(super) fn update(&self, set: &EndpointSet, view: &HealthView) {
        let (cluster, mut unhealthy) = (&set.cluster, BTreeMap::new());
        if cluster.closes_sessions() {
            for (endpoint, eligible) in cluster.endpoints.iter().zip(&set.eligible_since) {
                if view.health(&cluster.key, endpoint.address) == Health::Unhealthy {
                    let state = eligible.map_or(Unhealthy::Unused, |_| Unhealthy::UsedInPanic);
                    unhealthy.insert(endpoint.address, state);
                }
            }
        } else if self.0.get().is_none() {
            return;
        }
        let sender = self.0.get_or_init(Default::default);
        if *sender.borrow() != unhealthy {
            sender.send_replace(unhealthy);
        }
    }

    /// Returns when a session with `address` must close. One that panic mode sent to an unhealthy
    /// endpoint lasts as long as the panic.
    pub(super) async fn closed(&self, address: SocketAddr) {
        let mut changes = self.0.get_or_init(Default::default).subscribe();
        let mut was_healthy = false;
        loop {
            let state = changes.borrow_and_update().get(&address).copied();
            match state {
                None => was_healthy = true,
                Some(Unhealthy::UsedInPanic) if !was_healthy => {}
                Some(_) => return,
            }
            if changes.changed().await.is_err() {
                return pending().await;
            }
        }
    }
}
