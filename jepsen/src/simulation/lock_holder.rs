//! Runs in which a holder of `store-client`'s lock renews once during faults, and is then cut off.
//!
//! The holder must know of its loss before the next one gets the lock, whatever the store made of
//! that renewal. These runs have no workloads, because they last for a TTL of up to ten minutes.

use std::time::Duration;

use anyhow::{Context, anyhow};
use rand::RngExt;
use rand::rngs::SmallRng;
use store_client::{ClientError, Lock};
use store_sim::{Flow, Machine, network};
use tokio::time::{sleep, timeout};

use super::cluster::{Cluster, LONG_DEADLINE, client, pick};
use super::episode;
use super::fault::Kind;
use super::lease_holder::{LeaseHolder, TTL_SECONDS_MAX};
use crate::checker::lease::{LockHold, check_locks};
use crate::clock::Clock;

const NAME: &str = "lock";
/// How long after it is due the renewal may reach a server.
const DELAY_MAX: Duration = Duration::from_secs(20);

pub(super) async fn run(cluster: &Cluster, rng: &mut SmallRng) -> anyhow::Result<()> {
    // Only a TTL above a minute can be shortened. But a run's cost grows with it.
    let seconds = match rng.random_range(0..20) {
        0..5 => 5..=60,
        5..19 => 61..=75,
        _ => 76..=TTL_SECONDS_MAX,
    };
    let ttl = Duration::from_secs(rng.random_range(seconds));
    tracing::info!(?ttl);
    let (clock, machine) = (Clock::start(), Machine::at_next_address());
    let servers = cluster.servers.clone();
    let acquire = move || {
        let servers = servers.clone();
        async move { client(&servers).lock(NAME).ttl(ttl).await }
    };
    let lock = machine.spawn(acquire()).await??;
    let first = machine.spawn(async move {
        let from = clock.now();
        let cause = lock.lost().await;
        tracing::info!(%cause, "lost the lock");
        held(&lock, from, clock.now())
    });
    let second = tokio::spawn(async move {
        let lock = acquire().await?;
        Ok::<_, ClientError>(held(&lock, clock.now(), clock.now()))
    });
    set_flow(cluster, &machine, Flow::Held);
    let delay = DELAY_MAX.min(ttl * 2 / 5).mul_f64(rng.random());
    sleep(ttl / 5 + delay).await;
    renew_during_faults(cluster, &machine, rng).await?;
    let both = async { anyhow::Ok([first.await?, second.await??]) };
    let holds = timeout(ttl + LONG_DEADLINE, both).await;
    let holds = holds.context("the lock of a holder that is cut off did not pass on")??;
    check_locks(&holds).map_err(|anomaly| anyhow!("with a TTL of {ttl:?}: {anomaly}"))
}

/// Runs an episode, and connects the holder for a part of it.
async fn renew_during_faults(
    cluster: &Cluster,
    holder: &Machine,
    rng: &mut SmallRng,
) -> anyhow::Result<()> {
    // A renewal is most at risk if a crash follows while it waits for the disks.
    let kinds = if rng.random_bool(0.7) {
        vec![Kind::DiskStall, pick(rng, [Kind::Kill, Kind::PowerLoss])]
    } else {
        episode::draw_kinds(true, rng)
    };
    let [before, connected] =
        [0..2_000, 1_000..3_000].map(|it| Duration::from_millis(rng.random_range(it)));
    let other = LeaseHolder::start(cluster).await?;
    let (result, ()) = tokio::join!(episode::run(cluster, &other, kinds, true, rng), async {
        sleep(before).await;
        set_flow(cluster, holder, Flow::Free);
        sleep(connected).await;
        set_flow(cluster, holder, Flow::Held);
    });
    result.map(drop)
}

fn held(lock: &Lock, from: Duration, until: Duration) -> LockHold {
    LockHold {
        lock: 0,
        from,
        until,
        token: Some(lock.token()),
    }
}

fn set_flow(cluster: &Cluster, holder: &Machine, flow: Flow) {
    for server in &cluster.servers {
        network().set_flow(holder.ip(), server.machine.ip(), flow);
        network().set_flow(server.machine.ip(), holder.ip(), flow);
    }
}
