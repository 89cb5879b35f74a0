//! The serializable workload: reads from each node's local state, including during partitions.
//!
//! Every write sets all keys to the same value. Afterwards, a sample of the revisions that were
//! read is fetched from the store for comparison. Staleness is not checked.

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
/// Logged when a node recovers from a full disk without reaching a quorum; see docs/store/guarantees.md.
const MAY_BE_OLDER: &str = "clients may read an older state than before the disk";
/// The mean time between a client's writes, and between reads of a node.
const PAUSE_MS: u64 = 80;
/// Maximum number of revisions fetched for comparison.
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

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let nodes = context.nodes.iter().cloned().enumerate();
    let reading = nodes.map(|(index, node)| read(index, node, context.clone()));
    let reading = tokio::spawn(join_all(reading.collect::<Vec<_>>()));
    let processes = context.processes(Workload::Serializable, context.nodes.len())?;
    let writing = processes
        .into_iter()
        .map(|process| write(process, context.clone()));
    let calls = join_all(writing).await?.concat();
    let reads = reading.await??.concat();
    let reference = look_up(&context, &reads).await?;
    Ok(WorkloadResult::new(
        "serializable",
        calls,
        (reads, reference),
        move |_, (reads, reference), ledger| {
            let excused = context
                .nodes
                .iter()
                .map(|node| allowed_regressions(&node.log));
            let excused: Vec<usize> = excused.collect();
            local_reads::check(reads, &excused, reference, &acknowledged(&ledger.writes))
        },
    ))
}

/// How often a node logged that its state may have gone back.
fn allowed_regressions(log: &Path) -> usize {
    let log = std::fs::read(log).unwrap_or_default();
    String::from_utf8_lossy(&log).matches(MAY_BE_OLDER).count()
}

/// The state after each acknowledged write, by revision.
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

async fn write(mut process: Process<Written, ()>, context: TestContext) -> Vec<Call<Written, ()>> {
    while context.is_running() {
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
        let invoked = context.clock.now();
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

/// Reads one node's local state repeatedly.
async fn read(index: usize, node: NodeInfo, context: TestContext) -> Vec<LocalRead> {
    let mut rng = context.rng(Workload::Serializable, 100 + index);
    let mut reads = Vec::new();
    let Ok(store) = context.store(std::slice::from_ref(&node)) else {
        return reads;
    };
    while context.is_running() {
        let start = node.starts.load(Ordering::Relaxed);
        let request = RangeRequest {
            serializable: true,
            ..all()
        };
        // Not recorded in the ledger, because its revision may be stale.
        let response = store.client().range(request).await;
        // A response that overlaps a restart cannot be attributed to either run.
        let same = node.starts.load(Ordering::Relaxed) == start;
        if let Some(response) = response.ok().filter(|_| same) {
            reads.push(LocalRead {
                node: index,
                start,
                revision: response.header.unwrap_or_default().revision,
                kvs: key_values(response.kvs),
            });
        }
        pause(&mut rng, PAUSE_MS * context.slowdown).await;
    }
    reads
}

/// Fetches a sample of the revisions that were read, except compacted ones.
async fn look_up(
    context: &TestContext,
    reads: &[LocalRead],
) -> anyhow::Result<BTreeMap<i64, KeyValues>> {
    let step = reads.len().div_ceil(LOOKED_UP_MAX).max(1);
    let sample = reads.iter().step_by(step);
    let revisions: Vec<i64> = sample.map(|copy| copy.revision).collect();
    let shares = revisions.chunks(revisions.len().div_ceil(CONCURRENT_LOOKUPS).max(1));
    let tasks: Vec<_> = shares
        .map(|share| read_revisions(context.clone(), share.to_vec()))
        .collect();
    let mut reference = BTreeMap::new();
    for found in join_all(tasks).await? {
        reference.extend(found?);
    }
    Ok(reference)
}

/// Reads these revisions one after another, once all faults are over.
async fn read_revisions(
    context: TestContext,
    revisions: Vec<i64>,
) -> anyhow::Result<BTreeMap<i64, KeyValues>> {
    let store = context.store(&context.nodes)?;
    let until = context.healed().await;
    let mut reference = BTreeMap::new();
    for revision in revisions {
        if context.clock.now() >= until {
            break;
        }
        let request = RangeRequest { revision, ..all() };
        loop {
            match store.client().range(request.clone()).await {
                Ok(response) => _ = reference.insert(revision, key_values(response.kvs)),
                Err(ClientError::Answered { message, .. }) => {
                    // Any other error means that the revision was compacted.
                    if message == errors::future_revision().message() {
                        reference.insert(revision, KeyValues::new());
                    }
                }
                Err(_) if context.should_retry(until).await => continue,
                Err(_) => {}
            }
            break;
        }
    }
    Ok(reference)
}
