//! The `failing-disk` command: one disk error at every point of one run.
//!
//! One node bootstraps and takes writes until it has a snapshot and has purged its log. The run is
//! then repeated for each of its writes and syncs: that operation fails, the machine loses power,
//! and the node restarts. Every acknowledged write must be present, plus at most the one whose
//! outcome is unknown.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::index;
use store_api::etcdserverpb::kv_client::KvClient;
use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_client::{Client, ClientOptions};
use store_mvcc::KeyRange;
use tokio::time::sleep;

use crate::builds::Builds;
use crate::cluster::Cluster;
use crate::console::{print_line, print_progress};
use crate::disk::{Disk, DiskFault, Event, Library, Loss};
use crate::network::Network;
use crate::sweep::SweepOptions;

const PREFIX: &[u8] = b"k/";
/// Number of distinct keys.
const KEYS: usize = 7;
/// Large enough that a run of the default length takes a snapshot and purges the log.
const VALUE_BYTES: usize = 400;
/// How long a node may take to become ready, to report a failure, or to purge its log.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout for a write to a store that may have stopped.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The options of `failing-disk`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) sweep: SweepOptions,

    /// Number of writes per run; more if the log has not been purged by then
    #[arg(long, default_value_t = 60, value_name = "N")]
    writes: usize,
}

/// The outcome of one run of the node.
#[derive(Debug, Default)]
struct RunOutcome {
    /// The number of acknowledged writes, which are sequential.
    acknowledged: usize,
    /// Whether the next write has an unknown outcome.
    has_unknown: bool,
    /// Why the run ended early, if it did.
    stopped: Option<String>,
}

/// Runs the sweep and returns whether every point passed.
pub(crate) async fn run(options: &Options, dir: &Path) -> anyhow::Result<bool> {
    let library = Library::build(dir)?;
    let (builds, network) = (
        Builds::new(&options.sweep.program, None)?,
        Network::new(1, options.sweep.seed)?,
    );
    let mut cluster = Cluster::new(builds, network, 1, dir, None, Some(&library))?;

    disk(&mut cluster)?.model().record();
    let outcome = run_node(&mut cluster, options.writes, TIMEOUT).await?;
    if let Some(error) = outcome.stopped {
        anyhow::bail!("a write failed without any fault: {error}");
    }
    cluster.kill(0)?;
    let events = disk(&mut cluster)?
        .model()
        .history
        .take()
        .unwrap_or_default();
    let count = |kind: fn(&Event) -> bool| events.iter().filter(|event| kind(event)).count() as u32;
    let writes = count(|event| matches!(event, Event::Written { .. }));
    let syncs = count(|event| matches!(event, Event::Synced { .. } | Event::SyncedDir { .. }));
    let failures = (0..writes).flat_map(|index| [DiskFault::Write(index), DiskFault::Full(index)]);
    let failures: Vec<DiskFault> = failures.chain((0..syncs).map(DiskFault::Sync)).collect();
    let drawn = options
        .sweep
        .points
        .unwrap_or(failures.len())
        .min(failures.len());
    let mut rng = SmallRng::seed_from_u64(options.sweep.seed);
    let mut points = index::sample(&mut rng, failures.len(), drawn).into_vec();
    points.sort_unstable();
    print_line(&format!(
        "{writes} writes and {syncs} syncs can fail; testing {drawn} of {} failures",
        failures.len()
    ));

    let (started, mut broken, mut stopped, mut acknowledged) = (Instant::now(), 0, 0, 0);
    for (tried, disk_fault) in (1..).zip(points.into_iter().map(|index| failures[index])) {
        *disk(&mut cluster)?.model() = Disk::default();
        disk(&mut cluster)?.inject_at_startup(disk_fault);
        let outcome = run_node(&mut cluster, options.writes, WRITE_TIMEOUT).await?;
        stopped += usize::from(outcome.stopped.is_some());
        acknowledged += outcome.acknowledged;
        cluster.lose_power(0, Loss::All)?;
        if let Err(error) = verify(&mut cluster, &outcome).await {
            broken += 1;
            print_line(&format!("{disk_fault:?}, then {outcome:?}: {error:#}"));
        }
        cluster.kill(0)?;
        print_progress(tried, drawn, broken);
    }
    print_line(&format!("tested: {}", cluster.builds));
    let verdict = if broken == 0 { "kept" } else { "BROKEN" };
    print_line(&format!(
        "{drawn} failures in {:?}, {stopped} of which stopped the store, after {acknowledged} \
         writes in total; {broken} violated a guarantee: {verdict}",
        started.elapsed()
    ));
    // The sweep proves nothing if no failure stopped the store or no write was acknowledged.
    Ok(broken == 0 && stopped > 0 && acknowledged > 0)
}

fn disk(cluster: &mut Cluster) -> anyhow::Result<&mut crate::disk::TracedDisk> {
    cluster.nodes[0]
        .disk
        .as_mut()
        .context("the disk is not traced")
}

/// The log file that a purge removes first.
fn oldest_log(cluster: &Cluster) -> anyhow::Result<PathBuf> {
    let files = std::fs::read_dir(cluster.nodes[0].data.join("wal"))?;
    let files = files.map(|file| Ok(file?.path()));
    let files: Vec<PathBuf> = files.collect::<std::io::Result<_>>()?;
    files.into_iter().min().context("the node has no log file")
}

fn value(index: usize) -> Vec<u8> {
    format!("{index:0VALUE_BYTES$}").into_bytes()
}

fn key(index: usize) -> Vec<u8> {
    [PREFIX, (index % KEYS).to_string().as_bytes()].concat()
}

/// Starts the node and writes until `writes` are done and the log is purged, or until a write fails
/// or exceeds `deadline`.
async fn run_node(
    cluster: &mut Cluster,
    writes: usize,
    deadline: Duration,
) -> anyhow::Result<RunOutcome> {
    cluster.start(0)?;
    let mut outcome = RunOutcome {
        stopped: wait_for_startup(cluster).await?,
        ..RunOutcome::default()
    };
    if outcome.stopped.is_some() {
        return Ok(outcome);
    }
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = Client::new([cluster.nodes[0].client()], options)?;
    let (oldest, purged_by) = (oldest_log(cluster)?, Instant::now() + TIMEOUT);
    while outcome.acknowledged < writes || oldest.exists() {
        let index = outcome.acknowledged;
        if index >= writes {
            // A snapshot that failed with a full disk is retried after a few seconds.
            let is_late = Instant::now() > purged_by;
            anyhow::ensure!(!is_late, "the log was not purged within {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
        let put = PutRequest {
            key: key(index).into(),
            value: value(index).into(),
            ..PutRequest::default()
        };
        // With an id, the client would wait for the store to come back.
        let put = |channel| async { KvClient::new(channel).put(put.clone()).await };
        if let Err(error) = client.write(put).await {
            (outcome.has_unknown, outcome.stopped) = (true, Some(error.to_string()));
            break;
        }
        outcome.acknowledged += 1;
    }
    Ok(outcome)
}

/// Waits until the node is ready. Returns the reason if it exited or its store stopped instead.
async fn wait_for_startup(cluster: &mut Cluster) -> anyhow::Result<Option<String>> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if !cluster.is_running(0) {
            return Ok(Some("the node exited".to_owned()));
        }
        if let Ok(status) = cluster.status(0).await {
            if status["has_quorum"] == true {
                return Ok(None);
            }
            let error = status["nodes"][0]["store_error"].as_str();
            if let Some(error) = error.filter(|error| !error.is_empty()) {
                return Ok(Some(error.to_owned()));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    anyhow::bail!("the node is neither ready nor reports an error after {TIMEOUT:?}")
}

/// Restarts the node and checks that it has exactly the expected keys.
async fn verify(cluster: &mut Cluster, outcome: &RunOutcome) -> anyhow::Result<()> {
    cluster.start(0)?;
    cluster.wait_until_healthy(TIMEOUT).await?;
    let (from, range_end) = KeyRange::prefix(PREFIX).to_etcd();
    let request = RangeRequest {
        key: from,
        range_end,
        ..RangeRequest::default()
    };
    let found = cluster.client(&[0])?.range(request).await?.kvs.into_iter();
    let found: Vec<_> = found
        .map(|row| (row.key.to_vec(), row.value.to_vec()))
        .collect();
    let after = |count: usize| -> Vec<_> {
        let newest = (0..count).rev().take(KEYS);
        let mut rows: Vec<_> = newest.map(|index| (key(index), value(index))).collect();
        rows.sort_unstable();
        rows
    };
    let known = found == after(outcome.acknowledged);
    let unknown = outcome.has_unknown && found == after(outcome.acknowledged + 1);
    let values = found.iter().map(|(_, it)| String::from_utf8_lossy(it));
    let values = values.map(|it| it.trim_start_matches('0').to_owned());
    anyhow::ensure!(
        known || unknown,
        "unexpected values: {:?}",
        values.collect::<Vec<_>>()
    );
    Ok(())
}
