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

use crate::Sweep;
use crate::builds::Builds;
use crate::cluster::Mesh;
use crate::disk::{Disk, Event, Library, Loss, Trouble};
use crate::network::Network;
use crate::report::{say, say_progress};

const PREFIX: &[u8] = b"k/";
/// So many keys are written again and again.
const KEYS: usize = 7;
/// So long are values: a life of the usual length has a snapshot and a purge of the log.
const VALUE_BYTES: usize = 400;
/// How long a node may take to serve, or to say that it never will, or to purge its log, …
const PATIENCE: Duration = Duration::from_secs(30);
/// … and how long a write to a store that may have stopped.
const WRITE_WITHIN: Duration = Duration::from_millis(500);
/// Between two looks at that.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// What can be chosen.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    #[command(flatten)]
    pub(crate) sweep: Sweep,

    /// How many writes each life has; more if the log is not purged by then
    #[arg(long, default_value_t = 60, value_name = "N")]
    writes: usize,
}

/// What a life came to.
#[derive(Debug, Default)]
struct Lived {
    /// So many writes were acknowledged, one after the other.
    acknowledged: usize,
    /// Nobody knows of the one behind them.
    has_unknown: bool,
    /// Why it ended before all was written.
    stopped: Option<String>,
}

/// Tries them; whether all promises were kept.
pub(crate) async fn run(options: &Options, folder: &Path) -> anyhow::Result<bool> {
    let library = Library::build(folder)?;
    let (builds, network) = (
        Builds::new(&options.sweep.program, None)?,
        Network::new(1, options.sweep.seed)?,
    );
    let mut mesh = Mesh::new(builds, network, 1, folder, None, Some(&library))?;

    disk(&mut mesh)?.rest().record();
    let lived = live(&mut mesh, options.writes, PATIENCE).await?;
    if let Some(fault) = lived.stopped {
        anyhow::bail!("a write failed though all was well: {fault}");
    }
    mesh.kill(0)?;
    let events = disk(&mut mesh)?.rest().history.take().unwrap_or_default();
    let count = |kind: fn(&Event) -> bool| events.iter().filter(|one| kind(one)).count() as u32;
    let writes = count(|one| matches!(one, Event::Written { .. }));
    let syncs = count(|one| matches!(one, Event::Synced { .. } | Event::SyncedFolder { .. }));
    let failures = (0..writes).flat_map(|at| [Trouble::Write(at), Trouble::Full(at)]);
    let failures: Vec<Trouble> = failures.chain((0..syncs).map(Trouble::Sync)).collect();
    let drawn = options
        .sweep
        .points
        .unwrap_or(failures.len())
        .min(failures.len());
    let mut rng = SmallRng::seed_from_u64(options.sweep.seed);
    let mut points = index::sample(&mut rng, failures.len(), drawn).into_vec();
    points.sort_unstable();
    say(&format!(
        "{writes} writes and {syncs} syncs can fail; {drawn} of {} failures are tried",
        failures.len()
    ));

    let (begun, mut broken, mut stopped, mut acknowledged) = (Instant::now(), 0, 0, 0);
    for (tried, trouble) in (1..).zip(points.into_iter().map(|at| failures[at])) {
        *disk(&mut mesh)?.rest() = Disk::default();
        disk(&mut mesh)?.begins_with(trouble);
        let lived = live(&mut mesh, options.writes, WRITE_WITHIN).await?;
        stopped += usize::from(lived.stopped.is_some());
        acknowledged += lived.acknowledged;
        mesh.lose_power(0, Loss::All)?;
        if let Err(fault) = judge(&mut mesh, &lived).await {
            broken += 1;
            say(&format!("{trouble:?}, then {lived:?}: {fault:#}"));
        }
        mesh.kill(0)?;
        say_progress(tried, drawn, broken);
    }
    say(&format!("tested: {}", mesh.builds));
    let verdict = if broken == 0 { "kept" } else { "BROKEN" };
    say(&format!(
        "{drawn} failures in {:?}, {stopped} of them stopped the store, after {acknowledged} writes in all; {broken} broke a promise: {verdict}",
        begun.elapsed()
    ));
    // Nothing was proven if the store noticed none of them, or had promised nothing before.
    Ok(broken == 0 && stopped > 0 && acknowledged > 0)
}

fn disk(mesh: &mut Mesh) -> anyhow::Result<&mut crate::disk::Watched> {
    mesh.nodes[0].disk.as_mut().context("it is watched")
}

/// The file that a purge takes first.
fn oldest_log(mesh: &Mesh) -> anyhow::Result<PathBuf> {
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
async fn live(mesh: &mut Mesh, writes: usize, deadline: Duration) -> anyhow::Result<Lived> {
    mesh.start(0)?;
    let mut lived = Lived {
        stopped: fault(mesh).await?,
        ..Lived::default()
    };
    if lived.stopped.is_some() {
        return Ok(lived);
    }
    let options = ClientOptions {
        deadline,
        ..ClientOptions::default()
    };
    let client = Client::new([mesh.nodes[0].client()], options)?;
    let (oldest, purged_by) = (oldest_log(mesh)?, Instant::now() + PATIENCE);
    while lived.acknowledged < writes || oldest.exists() {
        let at = lived.acknowledged;
        if at >= writes {
            // A snapshot that found no room is tried again after some seconds.
            let is_late = Instant::now() > purged_by;
            anyhow::ensure!(!is_late, "the log was not purged within {PATIENCE:?}");
            sleep(LOOK_EVERY).await;
        }
        let put = PutRequest {
            key: key(at).into(),
            value: value(at).into(),
            ..PutRequest::default()
        };
        if let Err(fault) = client.put(put).await {
            (lived.has_unknown, lived.stopped) = (true, Some(fault.to_string()));
            break;
        }
        lived.acknowledged += 1;
    }
    Ok(lived)
}

/// Waits until the node serves, or has ended or says why its store did.
async fn fault(mesh: &mut Mesh) -> anyhow::Result<Option<String>> {
    let deadline = Instant::now() + PATIENCE;
    while Instant::now() < deadline {
        if !mesh.runs(0) {
            return Ok(Some("the node ended".to_owned()));
        }
        if let Ok(status) = mesh.nodes[0].status().await {
            if status["has_quorum"] == true {
                return Ok(None);
            }
            let fault = status["nodes"][0]["store_fault"].as_str();
            if let Some(fault) = fault.filter(|fault| !fault.is_empty()) {
                return Ok(Some(fault.to_owned()));
            }
        }
        sleep(LOOK_EVERY).await;
    }
    anyhow::bail!("the node neither serves nor says why after {PATIENCE:?}")
}

/// Starts the node on what is left, and looks whether it is all.
async fn judge(mesh: &mut Mesh, lived: &Lived) -> anyhow::Result<()> {
    mesh.start(0)?;
    mesh.whole(PATIENCE).await?;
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
    let known = found == after(lived.acknowledged);
    let unknown = lived.has_unknown && found == after(lived.acknowledged + 1);
    let values = found.iter().map(|(_, it)| String::from_utf8_lossy(it));
    let values = values.map(|it| it.trim_start_matches('0').to_owned());
    anyhow::ensure!(
        known || unknown,
        "something else is there: {:?}",
        values.collect::<Vec<_>>()
    );
    Ok(())
}
