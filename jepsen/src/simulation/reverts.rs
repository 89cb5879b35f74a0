//! Runs in which any servers are reverted, while any minority is down.
//!
//! That may lose acknowledged writes, so the checkers of histories do not apply. But two histories
//! must never be joined, revisions must skip the lost ones once a server has shown the revert,
//! and the cluster must recover once all servers run.

use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context;
use rand::RngExt;
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use store_sim::wait_for;
use tokio::time::sleep;

use super::cluster::{Cluster, RECOVERY_TIMEOUT, client, pick, write};

/// A reverted majority may rightly wait for the other servers.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) async fn run(cluster: &Cluster, rng: &mut SmallRng) -> anyhow::Result<()> {
    stop_a_minority(cluster, rng);
    let is_staggered = rng.random_bool(0.3);
    for server in &cluster.servers {
        server.save_copy()?;
        if is_staggered {
            work(cluster, rng).await;
        }
    }
    let last_write = work(cluster, rng).await;
    let majority = stop_a_minority(cluster, rng);
    for (index, server) in cluster.servers.iter().enumerate() {
        // Two histories arise if a reverted majority runs without a server that remembers.
        if rng.random_bool(if majority.contains(&index) { 0.85 } else { 0.2 }) {
            tracing::info!("revert {}", server.machine.ip());
            server.revert()?;
        }
    }
    for index in majority {
        cluster.servers[index].start().await?;
    }
    work(cluster, rng).await;
    tracing::info!("start all servers");
    for server in &cluster.servers {
        server.start().await?;
    }
    // A server counts as healthy between its first heartbeat and the entries that make it diverge.
    sleep(Duration::from_secs(3)).await;
    let is_healthy = async || match rejoin_diverged(cluster).await {
        Ok(()) => cluster.is_healthy().then_some(Ok(())),
        Err(error) => Some(Err(error)),
    };
    let recovered = wait_for(RECOVERY_TIMEOUT, is_healthy).await;
    let diverged = cluster
        .servers
        .iter()
        .filter(|it| it.has_diverged.load(Ordering::Relaxed));
    if diverged.count() > cluster.servers.len() / 2 {
        // The manual sends the operator to `skein recover`.
        return Ok(());
    }
    recovered
        .with_context(|| format!("reverted servers did not recover{}", cluster.describe()))??;
    cluster.compare_states().await?;
    cluster.settle().await?;
    let is_shown = cluster.stores().any(|it| it.reversion().is_some());
    let is_lost = |key: &String| {
        cluster
            .stores()
            .all(|it| it.image().get(key.as_bytes()).is_none())
    };
    if is_shown && last_write.as_ref().is_some_and(is_lost) {
        let has_skipped = async || cluster.stores().find(|it| it.image().last_skip() > 0);
        wait_for(WRITE_TIMEOUT, has_skipped)
            .await
            .context("a server has shown the revert, but the lost revisions are used again")?;
    }
    Ok(())
}

/// Returns the indexes of the other servers.
fn stop_a_minority(cluster: &Cluster, rng: &mut SmallRng) -> Vec<usize> {
    let mut indexes: Vec<_> = (0..cluster.servers.len()).collect();
    indexes.shuffle(rng);
    let most = indexes.len() / 2;
    for index in indexes.drain(..pick(rng, [0, 1, most, most])) {
        tracing::info!("kill {}", cluster.servers[index].machine.ip());
        cluster.servers[index].kill();
    }
    indexes
}

/// A few writes and elections. Returns the last key that was written.
async fn work(cluster: &Cluster, rng: &mut SmallRng) -> Option<String> {
    let mut last = None;
    let client = client(&cluster.servers);
    for round in 0..rng.random_range(1..4) {
        if rng.random_bool(if round == 0 { 0.7 } else { 0.2 }) {
            cluster.move_leader(rng.random_range(0..cluster.servers.len()));
        }
        sleep(Duration::from_millis(rng.random_range(0..1_000))).await;
        for _ in 0..pick(rng, [1, 2, 3, 12]) {
            let key = rng.random::<u32>().to_string();
            let revision = write(&client, &key, WRITE_TIMEOUT).await;
            tracing::info!(?revision, leader = ?cluster.leader(), term = cluster.term(), "write");
            if revision.is_none() {
                return last;
            }
            last = Some(key);
        }
    }
    last
}

/// As a node does, a server that has diverged joins under a new id once the others have a quorum.
async fn rejoin_diverged(cluster: &Cluster) -> anyhow::Result<()> {
    for server in &cluster.servers {
        if server.has_diverged.load(Ordering::Relaxed)
            && write(&client(&cluster.servers), "quorum", WRITE_TIMEOUT)
                .await
                .is_some()
        {
            server.set_aside()?;
            server.start().await?;
        }
    }
    Ok(())
}
