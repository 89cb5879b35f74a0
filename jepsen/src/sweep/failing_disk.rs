//! A disk that fails at every point of a node's life, once.
//!
//! One node founds a mesh and is written to, until a snapshot is there and the log before it is gone. Then the same
//! again for each write and each sync that it made: that one fails, the machine loses power soon after, and the node
//! starts anew. Owns the order of this and the promise: all that was acknowledged is there, and besides it at most
//! the write whose outcome nobody was told.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Context;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use rand::seq::index;
use store_api::etcdserverpb::{PutRequest, RangeRequest};
use store_client::{Client, ClientOptions};
use store_mvcc::KeyRange;
use tokio::time::sleep;

use crate::SweepOptions;
use crate::builds::Builds;
use crate::cluster::Cluster;
use crate::disk::{Disk, DiskFault, Event, Library, Loss};
use crate::network::Network;
use crate::report::{print_line, print_progress};

const PREFIX: &[u8] = b"k/";
/// So many keys are written again and again.
const KEYS: usize = 7;
/// So long are values: a life of the usual length has a snapshot and a purge of the log.
const VALUE_BYTES: usize = 400;
/// How long a node may take to serve, or to say that it never will, or to purge its log, …
const TIMEOUT: Duration = Duration::from_secs(30);
/// … and how long a write to a store that may have stopped.
const WRITE_TIMEOUT: Duration = Duration::from_millis(500);
/// Between two looks at that.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// What can be chosen.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) sweep: SweepOptions,

    /// How many writes each life has; more if the log is not purged by then
    #[arg(long, default_value_t = 60, value_name = "N")]
    writes: usize,
}

/// What a life came to.
#[derive(Debug, Default)]
struct RunOutcome {
    /// So many writes were acknowledged, one after the other.
    acknowledged: usize,
    /// Nobody knows of the one behind them.
    has_unknown: bool,
    /// Why it ended before all was written.
    stopped: Option<String>,
}

/// Tries them; whether all promises were kept.
pub(crate) async fn run(options: &Options, dir: &Path) -> anyhow::Result<bool> {
    let library = Library::build(dir)?;
    let (builds, network) = (
        Builds::new(&options.sweep.program, None)?,
        Network::new(1, options.sweep.seed)?,
    );
    let mut mesh = Cluster::new(builds, network, 1, dir, None, Some(&library))?;

    disk(&mut mesh)?.model().record();
    let outcome = run_node(&mut mesh, options.writes, TIMEOUT).await?;
    if let Some(error) = outcome.stopped {
        anyhow::bail!("a write failed though all was well: {error}");
    }
    mesh.kill(0)?;
    let events = disk(&mut mesh)?.model().history.take().unwrap_or_default();
    let count = |kind: fn(&Event) -> bool| events.iter().filter(|item| kind(item)).count() as u32;
    let writes = count(|item| matches!(item, Event::Written { .. }));
    let syncs = count(|item| matches!(item, Event::Synced { .. } | Event::SyncedDir { .. }));
    let failures = (0..writes).flat_map(|at| [DiskFault::Write(at), DiskFault::Full(at)]);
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
        "{writes} writes and {syncs} syncs can fail; {drawn} of {} failures are tried",
        failures.len()
    ));

    let (started, mut broken, mut stopped, mut acknowledged) = (Instant::now(), 0, 0, 0);
    for (tried, trouble) in (1..).zip(points.into_iter().map(|at| failures[at])) {
        *disk(&mut mesh)?.model() = Disk::default();
        disk(&mut mesh)?.inject_at_startup(trouble);
        let outcome = run_node(&mut mesh, options.writes, WRITE_TIMEOUT).await?;
        stopped += usize::from(outcome.stopped.is_some());
        acknowledged += outcome.acknowledged;
        mesh.lose_power(0, Loss::All)?;
        if let Err(error) = verify(&mut mesh, &outcome).await {
            broken += 1;
            print_line(&format!("{trouble:?}, then {outcome:?}: {error:#}"));
        }
        mesh.kill(0)?;
        print_progress(tried, drawn, broken);
    }
    print_line(&format!("tested: {}", mesh.builds));
    let verdict = if broken == 0 { "kept" } else { "BROKEN" };
    print_line(&format!(
        "{drawn} failures in {:?}, {stopped} of them stopped the store, after {acknowledged} writes in all; {broken} broke a promise: {verdict}",
        started.elapsed()
    ));
    // Nothing was proven if the store noticed none of them, or had promised nothing before.
    Ok(broken == 0 && stopped > 0 && acknowledged > 0)
}

fn disk(mesh: &mut Cluster) -> anyhow::Result<&mut crate::disk::TracedDisk> {
    mesh.nodes[0].disk.as_mut().context("it is watched")
}

/// The file that a purge takes first.
fn oldest_log(mesh: &Cluster) -> anyhow::Result<PathBuf> {
    let files = std::fs::read_dir(mesh.nodes[0].data.join("wal"))?;
    let files = files.map(|file| Ok(file?.path()));
    let files: Vec<PathBuf> = files.collect::<std::io::Result<_>>()?;
    files.into_iter().min().context("a node has a log")
}

fn value(at: usize) -> Vec<u8> {
    format!("{at:0VALUE_BYTES$}").into_bytes()
}

fn key(at: usize) -> Vec<u8> {
    [PREFIX, (at % KEYS).to_string().as_bytes()].concat()
}

/// Starts the node and writes to it, until that is done and the log was purged, or one fails or takes longer than
/// `deadline`.
async fn run_node(
    mesh: &mut Cluster,
    writes: usize,
    deadline: Duration,
) -> anyhow::Result<RunOutcome> {
    mesh.start(0)?;
    let mut outcome = RunOutcome {
        stopped: wait_for_startup(mesh).await?,
        ..RunOutcome::default()
    };
    if outcome.stopped.is_some() {
        return Ok(outcome);
    }
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = Client::new([mesh.nodes[0].client()], options)?;
    let (oldest, purged_by) = (oldest_log(mesh)?, Instant::now() + TIMEOUT);
    while outcome.acknowledged < writes || oldest.exists() {
        let at = outcome.acknowledged;
        if at >= writes {
            // A snapshot that found no room is tried again after some seconds.
            let is_late = Instant::now() > purged_by;
            anyhow::ensure!(!is_late, "the log was not purged within {TIMEOUT:?}");
            sleep(POLL_INTERVAL).await;
        }
        let put = PutRequest {
            key: key(at).into(),
            value: value(at).into(),
            ..PutRequest::default()
        };
        if let Err(error) = client.put(put).await {
            (outcome.has_unknown, outcome.stopped) = (true, Some(error.to_string()));
            break;
        }
        outcome.acknowledged += 1;
    }
    Ok(outcome)
}

/// Waits until the node serves, or has ended or says why its store did.
async fn wait_for_startup(mesh: &mut Cluster) -> anyhow::Result<Option<String>> {
    let deadline = Instant::now() + TIMEOUT;
    while Instant::now() < deadline {
        if !mesh.is_running(0) {
            return Ok(Some("the node ended".to_owned()));
        }
        if let Ok(status) = mesh.nodes[0].status().await {
            if status["has_quorum"] == true {
                return Ok(None);
            }
            let error = status["nodes"][0]["store_fault"].as_str();
            if let Some(error) = error.filter(|error| !error.is_empty()) {
                return Ok(Some(error.to_owned()));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
    anyhow::bail!("the node neither serves nor says why after {TIMEOUT:?}")
}

/// Starts the node on what is left, and looks whether it is all.
async fn verify(mesh: &mut Cluster, outcome: &RunOutcome) -> anyhow::Result<()> {
    mesh.start(0)?;
    mesh.wait_until_healthy(TIMEOUT).await?;
    let (from, range_end) = KeyRange::prefix(PREFIX).to_etcd();
    let request = RangeRequest {
        key: from,
        range_end,
        ..RangeRequest::default()
    };
    let found = mesh.client(&[0])?.range(request).await?.kvs.into_iter();
    let found: Vec<_> = found
        .map(|row| (row.key.to_vec(), row.value.to_vec()))
        .collect();
    let after = |count: usize| -> Vec<_> {
        let newest = (0..count).rev().take(KEYS);
        let mut rows: Vec<_> = newest.map(|at| (key(at), value(at))).collect();
        rows.sort_unstable();
        rows
    };
    let known = found == after(outcome.acknowledged);
    let unknown = outcome.has_unknown && found == after(outcome.acknowledged + 1);
    let values = found.iter().map(|(_, it)| String::from_utf8_lossy(it));
    let values = values.map(|it| it.trim_start_matches('0').to_owned());
    anyhow::ensure!(
        known || unknown,
        "something else is there: {:?}",
        values.collect::<Vec<_>>()
    );
    Ok(())
}
