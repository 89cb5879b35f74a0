//! Connects the proxy's mesh-wide rate limits to gossip.

use std::sync::Arc;
use std::time::Instant;

use mesh_gossip::{Gossip, PeerShares};
use proxy_filters::shares::ShareExchange;
use tokio::sync::watch;
use tokio::time::{sleep_until, timeout_at};

/// Gossips this node's usage. It does not wake while no mesh-wide limit has requests.
pub async fn publish(exchange: Arc<ShareExchange>, gossip: Arc<Gossip>) {
    loop {
        let budget = gossip.share_budget();
        let publication = exchange.report(budget.bytes, budget.interval, Instant::now());
        if let Some(report) = publication.report {
            gossip.publish_shares(report);
        }
        sleep_until(publication.not_before.into()).await;
        match publication.expiry {
            Some(expiry) => drop(timeout_at(expiry.into(), exchange.has_usage()).await),
            None => exchange.has_usage().await,
        }
    }
}

/// Applies the usage of the other nodes, until gossip stops.
pub async fn receive(exchange: Arc<ShareExchange>, mut shares: watch::Receiver<PeerShares>) {
    while shares.changed().await.is_ok() {
        let reports = shares.borrow_and_update().clone();
        exchange.receive(&reports, Instant::now());
    }
    // The node is draining, or the gossip monitor reports the failure.
    std::future::pending().await
}
