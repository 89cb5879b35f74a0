//! Records the run whose points are tested: its disk events, and when each write was acknowledged.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_api::etcdserverpb::{CompactionRequest, PutRequest};
use tokio::time::sleep;

use crate::builds::Builds;
use crate::client::{Change, Ledger, ROOT, RecordingClient, lock};
use crate::clock::Clock;
use crate::cluster::Cluster;
use crate::disk::{Event, Library};
use crate::history::Completion;
use crate::network::Network;

/// Concurrent clients, so that the log has batches of several entries.
const CLIENTS: usize = 4;
/// Maximum value size.
const VALUE_BYTES: usize = 1_500;
/// Number of distinct keys.
const KEYS: u64 = 100;
/// A pause between rounds, which lets the backend catch up with the log.
const QUIET: Duration = Duration::from_millis(900);
/// How long a node may take to become ready.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// The disk events and client results of one run.
pub(super) struct Recording {
    pub(super) events: Vec<Event>,
    /// The highest acknowledged revision, by the number of disk events that preceded the response.
    pub(super) acknowledged: BTreeMap<u64, i64>,
    /// The changes below [`ROOT`], by revision.
    pub(super) changes: BTreeMap<i64, Vec<Change>>,
}

/// Runs one node on a traced disk, then kills it.
pub(super) async fn record(
    program: &Path,
    seed: u64,
    writes: u64,
    dir: &Path,
) -> anyhow::Result<(Cluster, Recording)> {
    let library = Library::build(dir)?;
    let network = Network::new(1, seed)?;
    let mut cluster = Cluster::new(
        Builds::new(program, None)?,
        network,
        1,
        dir,
        None,
        Some(&library),
    )?;
    let disk = cluster.nodes[0]
        .disk
        .as_mut()
        .context("the disk is not traced")?;
    disk.model().record();
    let ledger = Arc::<Mutex<Ledger>>::default();
    let responses = Mutex::new(BTreeMap::new());
    let quarter = writes.div_ceil(4 * CLIENTS as u64);
    for round in 0..4_u64 {
        cluster.start(0)?;
        cluster.wait_until_healthy(TIMEOUT).await?;
        let store =
            RecordingClient::new(cluster.client(&[0])?, Clock::start(), Arc::clone(&ledger));
        let client = |number| {
            let rng = SmallRng::seed_from_u64(seed ^ (round << 8 | number));
            write(&store, &cluster, &responses, rng, quarter)
        };
        let (item, two, three, four) = tokio::join!(client(1), client(2), client(3), client(4));
        item.and(two).and(three).and(four)?;
        sleep(QUIET).await;
        cluster.kill(0)?;
    }
    let disk = cluster.nodes[0]
        .disk
        .as_mut()
        .context("the disk is not traced")?;
    let events = disk.model().history.take().unwrap_or_default();
    let changes = std::mem::take(&mut lock(&ledger).writes);
    let changes = changes
        .into_iter()
        .map(|write| (write.revision, write.changes));
    let recording = Recording {
        events,
        acknowledged: responses.into_inner(),
        changes: changes.collect(),
    };
    Ok((cluster, recording))
}

/// One client. Every write must succeed, so that each revision's change is known.
async fn write(
    store: &RecordingClient,
    cluster: &Cluster,
    responses: &Mutex<BTreeMap<u64, i64>>,
    mut rng: SmallRng,
    count: u64,
) -> anyhow::Result<()> {
    for index in 0..count {
        let key = format!("{ROOT}{:03}", rng.random_range(0..KEYS));
        let header = match rng.random_range(0..10) {
            0 => done(store.delete(key.into()).await)?.header,
            _ => {
                let mut value = vec![0; rng.random_range(0..VALUE_BYTES)];
                rng.fill(&mut value[..]);
                let request = PutRequest {
                    key: key.into(),
                    value: value.into(),
                    ..PutRequest::default()
                };
                done(store.put(request).await)?.header
            }
        };
        let revision = header.context("a response has no header")?.revision;
        let event_count = cluster.nodes[0]
            .disk
            .as_ref()
            .context("the disk is not traced")?
            .event_count()?;
        record_ack(responses, event_count, revision);
        if index % 100 == 99 {
            let revision = revision - 50;
            let physical = false;
            let request = CompactionRequest { revision, physical };
            // Fails if another client compacted first.
            let _ = store.client().compact(request).await;
        }
    }
    Ok(())
}

fn record_ack(responses: &Mutex<BTreeMap<u64, i64>>, event_count: u64, revision: i64) {
    let mut responses = responses.lock();
    let response = responses.entry(event_count).or_insert(revision);
    *response = revision.max(*response);
}

fn done<T>(end: Completion<T>) -> anyhow::Result<T> {
    match end {
        Completion::Ok { output, .. } => Ok(output),
        Completion::Fail { .. } | Completion::Unknown => {
            anyhow::bail!("a write failed without any fault")
        }
    }
}
