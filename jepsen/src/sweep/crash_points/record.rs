//! The run whose every point is tried.
//!
//! Owns what is written, and which event each answer came after. Never judges.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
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

/// Clients at the same time, so that the log has batches of several entries.
const CLIENTS: usize = 4;
/// The most bytes of a value.
const VALUE_BYTES: usize = 1_500;
/// So many keys are written again and again.
const KEYS: u64 = 100;
/// Between some writes nobody writes for so long: then the rows follow.
const QUIET: Duration = Duration::from_millis(900);
/// How long a node may take to serve.
pub(super) const TIMEOUT: Duration = Duration::from_secs(30);

/// What happened, to the node's disk and to its clients.
pub(super) struct Recording {
    pub(super) events: Vec<Event>,
    /// The revision of each answer, by the number of events that the disk had seen before it.
    pub(super) acknowledged: BTreeMap<u64, i64>,
    /// What was written below [`ROOT`] by each revision.
    pub(super) changes: BTreeMap<i64, Vec<Change>>,
}

/// Runs one node on a disk that is watched, and ends it.
pub(super) async fn record(
    program: &Path,
    seed: u64,
    writes: u64,
    dir: &Path,
) -> anyhow::Result<(Cluster, Recording)> {
    let library = Library::build(dir)?;
    let network = Network::new(1, seed)?;
    let mut mesh = Cluster::new(
        Builds::new(program, None)?,
        network,
        1,
        dir,
        None,
        Some(&library),
    )?;
    let disk = mesh.nodes[0].disk.as_mut().context("it is watched")?;
    disk.model().record();
    let ledger = Arc::<Mutex<Ledger>>::default();
    let responses = Mutex::new(BTreeMap::new());
    let quarter = writes.div_ceil(4 * CLIENTS as u64);
    for round in 0..4_u64 {
        mesh.start(0)?;
        mesh.wait_until_healthy(TIMEOUT).await?;
        let store = RecordingClient::new(mesh.client(&[0])?, Clock::start(), Arc::clone(&ledger));
        let client = |number| {
            let rng = SmallRng::seed_from_u64(seed ^ (round << 8 | number));
            write(&store, &mesh, &responses, rng, quarter)
        };
        let (item, two, three, four) = tokio::join!(client(1), client(2), client(3), client(4));
        item.and(two).and(three).and(four)?;
        sleep(QUIET).await;
        mesh.kill(0)?;
    }
    let disk = mesh.nodes[0].disk.as_mut().context("it is watched")?;
    let events = disk.model().history.take().unwrap_or_default();
    let changes = std::mem::take(&mut lock(&ledger).writes);
    let changes = changes
        .into_iter()
        .map(|item| (item.revision, item.changes));
    let recording = Recording {
        events,
        acknowledged: responses.into_inner()?,
        changes: changes.collect(),
    };
    Ok((mesh, recording))
}

/// One client. All is answered, so that each revision's change is known.
async fn write(
    store: &RecordingClient,
    mesh: &Cluster,
    responses: &Mutex<BTreeMap<u64, i64>>,
    mut rng: SmallRng,
    count: u64,
) -> anyhow::Result<()> {
    for at in 0..count {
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
        let revision = header.context("each answer has a header")?.revision;
        let event_count = mesh.nodes[0]
            .disk
            .as_ref()
            .context("it is watched")?
            .event_count()?;
        record_ack(responses, event_count, revision);
        if at % 100 == 99 {
            let revision = revision - 50;
            let physical = false;
            let request = CompactionRequest { revision, physical };
            // Refused where another client was quicker.
            let _ = store.client().compact(request).await;
        }
    }
    Ok(())
}

fn record_ack(responses: &Mutex<BTreeMap<u64, i64>>, event_count: u64, revision: i64) {
    let mut responses = responses.lock().expect("nobody panics");
    let response = responses.entry(event_count).or_insert(revision);
    *response = revision.max(*response);
}

fn done<T>(end: Completion<T>) -> anyhow::Result<T> {
    match end {
        Completion::Ok { output, .. } => Ok(output),
        Completion::Fail { .. } | Completion::Unknown => {
            anyhow::bail!("a write failed though all was well")
        }
    }
}
