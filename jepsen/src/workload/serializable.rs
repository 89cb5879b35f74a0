//! Serializable reads: what each node answers from its own copy, also when it is cut off.
//!
//! Owns the keys, all of which every write changes to the same value, and the question that settles it:
//! what the store says afterwards of the revisions that were read. Never judges how old an answer is.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;

use store_api::errors;
use store_api::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
use store_api::mvccpb::KeyValue;
use store_client::{ClientError, prefix_end};

use super::{NodeInfo, Process, TestContext, Workload, join_all, pause};
use crate::checker::local_reads::{self, KeyValues, LocalRead};
use crate::checker::watch::AcknowledgedWrite;
use crate::client::ROOT;
use crate::edn::Edn;
use crate::history::Call;
use crate::verdict::WorkloadResult;

const KEYS: u32 = 4;
/// A full disk has room again, and no majority answers: see docs/guarantees.md.
const MAY_BE_OLDER: &str = "clients may read an older state than before the disk was full";
/// Between two writes of a client, and between two reads of a node, on average.
const PAUSE_MS: u64 = 80;
/// So many of the revisions that were read are looked up afterwards.
const LOOKED_UP_MAX: usize = 500;
/// Lookups in flight. One at a time would take minutes with a long round trip.
const CONCURRENT_LOOKUPS: usize = 16;

/// The value that one transaction gives to all keys.
#[derive(Debug, Clone, Copy)]
struct Written(u64);

impl Edn<()> for Written {
    fn name(&self) -> &'static str {
        "write"
    }

    fn value(&self, _: Option<&()>) -> String {
        self.0.to_string()
    }
}

pub(super) async fn run(world: TestContext) -> anyhow::Result<WorkloadResult> {
    let nodes = world.nodes.iter().cloned().enumerate();
    let reading = nodes.map(|(at, node)| read(at, node, world.clone()));
    let reading = tokio::spawn(join_all(reading.collect::<Vec<_>>()));
    let processes = world.processes(Workload::Serializable, world.nodes.len())?;
    let writing = processes.into_iter().map(|item| write(item, world.clone()));
    let calls = join_all(writing).await?.concat();
    let reads = reading.await??.concat();
    let reference = look_up(&world, &reads).await?;
    Ok(WorkloadResult::new(
        "serializable",
        calls,
        (reads, reference),
        move |_, (reads, reference), ledger| {
            let excused = world
                .nodes
                .iter()
                .map(|node| allowed_regressions(&node.log));
            let excused: Vec<usize> = excused.collect();
            local_reads::check(reads, &excused, reference, &acknowledged(&ledger.writes))
        },
    ))
}

/// How often a node said that its copy may be older than before.
fn allowed_regressions(log: &Path) -> usize {
    let log = std::fs::read(log).unwrap_or_default();
    String::from_utf8_lossy(&log).matches(MAY_BE_OLDER).count()
}

/// What the acknowledged writes left behind, by revision.
fn acknowledged(writes: &[AcknowledgedWrite]) -> BTreeMap<i64, KeyValues> {
    let mut all = BTreeMap::<i64, KeyValues>::new();
    for AcknowledgedWrite { revision, changes } in writes {
        for (key, value) in changes {
            if let Some(value) = value
                && key.starts_with(prefix().as_bytes())
            {
                let rows = all.entry(*revision).or_default();
                rows.insert(key.clone(), (value.clone(), *revision));
            }
        }
    }
    all
}

fn prefix() -> String {
    format!("{ROOT}serializable/")
}

async fn write(mut process: Process<Written, ()>, world: TestContext) -> Vec<Call<Written, ()>> {
    while world.is_running() {
        let value = process.unique_value();
        let put = |key| PutRequest {
            key: format!("{}{key}", prefix()).into(),
            value: value.to_string().into(),
            ..PutRequest::default()
        };
        let puts = (0..KEYS).map(|key| RequestOp {
            request: Some(request_op::Request::RequestPut(put(key))),
        });
        let request = TxnRequest {
            success: puts.collect(),
            ..TxnRequest::default()
        };
        let invoked = world.clock.now();
        let end = process.store.txn(request).await.map(drop);
        process.record(invoked, Written(value), end);
        process.pause(PAUSE_MS).await;
    }
    process.into_calls()
}

fn all() -> RangeRequest {
    let prefix = prefix();
    RangeRequest {
        range_end: prefix_end(prefix.as_bytes()),
        key: prefix.into(),
        ..RangeRequest::default()
    }
}

fn key_values(found: Vec<KeyValue>) -> KeyValues {
    let row = |row: KeyValue| (row.key.to_vec(), (row.value.to_vec(), row.mod_revision));
    found.into_iter().map(row).collect()
}

/// Reads one node's copy over and over.
async fn read(at: usize, node: NodeInfo, world: TestContext) -> Vec<LocalRead> {
    let mut rng = world.rng(Workload::Serializable, 100 + at);
    let mut reads = Vec::new();
    let Ok(store) = world.store(std::slice::from_ref(&node)) else {
        return reads;
    };
    while world.is_running() {
        let start = node.starts.load(Ordering::Relaxed);
        let request = RangeRequest {
            serializable: true,
            ..all()
        };
        // Not by `Store::range`: its revision may be one of the past.
        let response = store.client().range(request).await;
        // An answer around a restart belongs to neither.
        let same = node.starts.load(Ordering::Relaxed) == start;
        if let Some(response) = response.ok().filter(|_| same) {
            reads.push(LocalRead {
                node: at,
                start,
                revision: response.header.unwrap_or_default().revision,
                kvs: key_values(response.kvs),
            });
        }
        pause(&mut rng, PAUSE_MS).await;
    }
    reads
}

/// What the store says of some of the revisions that were read, as far as they are not compacted.
async fn look_up(
    world: &TestContext,
    reads: &[LocalRead],
) -> anyhow::Result<BTreeMap<i64, KeyValues>> {
    let step = reads.len().div_ceil(LOOKED_UP_MAX).max(1);
    let some = reads.iter().step_by(step);
    let revisions: Vec<i64> = some.map(|copy| copy.revision).collect();
    let shares = revisions.chunks(revisions.len().div_ceil(CONCURRENT_LOOKUPS).max(1));
    let tasks: Vec<_> = shares
        .map(|share| read_revisions(world.clone(), share.to_vec()))
        .collect();
    let mut reference = BTreeMap::new();
    for found in join_all(tasks).await? {
        reference.extend(found?);
    }
    Ok(reference)
}

/// Reads these revisions one after another, once all faults are over.
async fn read_revisions(
    world: TestContext,
    revisions: Vec<i64>,
) -> anyhow::Result<BTreeMap<i64, KeyValues>> {
    let store = world.store(&world.nodes)?;
    let until = world.healed().await;
    let mut reference = BTreeMap::new();
    for revision in revisions {
        if world.clock.now() >= until {
            break;
        }
        let request = RangeRequest { revision, ..all() };
        loop {
            match store.client().range(request.clone()).await {
                Ok(response) => _ = reference.insert(revision, key_values(response.kvs)),
                Err(ClientError::Answered { message, .. }) => {
                    // Else it is compacted.
                    if message == errors::future_revision().message() {
                        reference.insert(revision, KeyValues::new());
                    }
                }
                Err(_) if world.should_retry(until).await => continue,
                Err(_) => {}
            }
            break;
        }
    }
    Ok(reference)
}
