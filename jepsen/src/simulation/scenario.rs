//! What one seed does: it draws a cluster, workloads and faults, and checks the histories.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use rand::rngs::SmallRng;
use rand::seq::SliceRandom;
use rand::{RngExt, SeedableRng};
use store_api::etcdserverpb::{CompactionRequest, PutRequest};
use store_client::{Client, ClientError};
use store_server::Limits;
use tokio::sync::watch;
use tokio::time::sleep;

use super::cluster::{Cluster, LONG_DEADLINE, client, pick};
use super::key_history::{Compared, HistoryClient, QUOTA};
use super::lease_holder::{LeaseHolder, Renewal};
use super::{episode, lock_holder, reverts};
use crate::access::{Access, Cli};
use crate::clock::Clock;
use crate::results::{check_histories, join_workloads};
use crate::workload::{NodeInfo, TestContext, Workload};

/// The workloads run without faults at first, so that each has calls that succeed.
const WARM_UP: Duration = Duration::from_secs(1);
/// No episode of faults begins after this time, and the workloads end a little later.
const FAULTS_END: Duration = Duration::from_secs(15);
const WORKLOADS_END: Duration = Duration::from_secs(20);
const COUNT_INTERVAL: Duration = Duration::from_millis(400);

/// Fails with the first violation.
pub(super) async fn run(seed: u64) -> anyhow::Result<Compared> {
    let rng = &mut SmallRng::seed_from_u64(seed);
    let has_history = seed % 4 == 1;
    let cluster = Cluster::form(rng, limits(has_history)).await?;
    if seed.is_multiple_of(4) {
        reverts::run(&cluster, rng).await?;
        return Ok(Compared::default());
    }
    if seed % 32 == 2 {
        Box::pin(lock_holder::run(&cluster, rng)).await?;
        return Ok(Compared::default());
    }
    let holder = LeaseHolder::start(&cluster).await?;
    let renewals = Renewal::each_second(WORKLOADS_END, &client(&cluster.servers), seed);
    let (heal, healed) = watch::channel(None);
    let context = context(&cluster, seed, healed);
    let counted = tokio::spawn(count(client(&cluster.servers), context.clone()));
    let workloads = draw_workloads(rng).into_iter().map(|workload| {
        // CPU time is better spent on more faults than on more operations between them. But a lease
        // must be polled often to see when it expires.
        let slowdown = match workload {
            Workload::Lease => 2,
            _ => pick(rng, [5, 15, 30]),
        };
        tracing::info!(?workload, slowdown);
        (
            workload,
            tokio::spawn(workload.run(TestContext {
                slowdown,
                ..context.clone()
            })),
        )
    });
    let workloads = workloads.collect();
    let history = has_history.then(|| tokio::spawn(HistoryClient::new(&cluster, &context).run()));
    sleep(WARM_UP).await;
    let mut is_settled = true;
    while context.clock.now() < FAULTS_END {
        let kinds = episode::draw_kinds(is_settled, rng);
        is_settled = episode::run(&cluster, &holder, kinds, is_settled, rng).await?;
        if rng.random_bool(0.1) {
            compact(&cluster, &context);
        }
        sleep(Duration::from_millis(rng.random_range(0..1_000))).await;
    }
    cluster.settle().await?;
    holder.check_lease(&cluster).await?;
    context.clock.sleep_until(WORKLOADS_END + WARM_UP).await;
    heal.send_replace(Some(true));
    let (finished, errors) = join_workloads(workloads).await;
    ensure!(errors.is_empty(), "{}", errors.join("; "));
    let verdicts = check_histories(finished, &context.ledger.lock());
    if let Some((name, anomaly)) = verdicts
        .into_iter()
        .find_map(|it| Some((it.name, it.anomaly?)))
    {
        bail!("{name}: {anomaly}");
    }
    counted.await??;
    let compared = match history {
        Some(task) => Box::pin(task.await??.check_servers(&cluster)).await?,
        None => Compared::default(),
    };
    let renewals = renewals.join_all().await;
    cluster.compare_states().await?;
    let image = cluster.stores().next().context("no server runs")?.image();
    for renewal in renewals.iter().flatten() {
        renewal.check(&image)?;
    }
    Ok(compared)
}

fn limits(has_history: bool) -> Limits {
    let mut limits = Limits::default();
    if has_history {
        limits.quota_bytes = QUOTA;
    }
    limits
}

/// Writes with a deadline that outlasts every fault, so no outcome may stay unknown.
async fn count(client: Client, context: TestContext) -> anyhow::Result<()> {
    let (client, mut count) = (client.with_deadline(LONG_DEADLINE), 0);
    let put = PutRequest {
        key: "count".into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    while context.is_running() {
        match client.put(put.clone()).await {
            Ok(response) => {
                let applied = response.prev_kv.map_or(0, |kv| kv.version);
                ensure!(
                    applied == count,
                    "{count} puts succeeded, but {applied} were applied"
                );
                count += 1;
            }
            Err(ClientError::Unavailable { .. }) => {}
            Err(error) => bail!("a client with a long deadline failed: {error}"),
        }
        sleep(COUNT_INTERVAL).await;
    }
    Ok(())
}

fn draw_workloads(rng: &mut SmallRng) -> Vec<Workload> {
    use Workload::*;
    let mut workloads = vec![
        Register,
        Append,
        Set,
        Watch,
        Lease,
        Lock,
        Serializable,
        Counter,
    ];
    workloads.shuffle(rng);
    workloads.truncate(pick(rng, [1, 1, 2]));
    workloads
}

fn context(cluster: &Cluster, seed: u64, healed: watch::Receiver<Option<bool>>) -> TestContext {
    let nodes = cluster.servers.iter().map(|server| NodeInfo {
        ip: server.machine.ip(),
        starts: server.starts.clone(),
        log: Path::new("/dev/null").into(),
    });
    TestContext {
        clock: Clock::start(),
        seed,
        access: Access::default(),
        cli: Cli::default(),
        nodes: nodes.collect(),
        spare: None,
        has_grown: Arc::default(),
        until: WORKLOADS_END,
        slowdown: 1,
        ledger: Arc::default(),
        compacted: Arc::default(),
        healed,
    }
}

/// Starts a compaction, which the next fault may interrupt.
fn compact(cluster: &Cluster, context: &TestContext) {
    let revision = cluster
        .stores()
        .map(|it| it.image().revision())
        .max()
        .unwrap_or(0);
    context.compacted.fetch_max(revision, Ordering::Relaxed);
    let (client, request) = (
        client(&cluster.servers),
        CompactionRequest {
            revision,
            physical: false,
        },
    );
    tokio::spawn(async move { client.compact(request).await });
}
