//! The watch workload: watchers of all workloads' keys on every node, plus its own writers.
//!
//! In the end every watcher must have caught up with the store. Watchers use etcd's protocol
//! directly, because a client that resumes and deduplicates would hide anomalies.

mod watcher;

use std::time::Duration;

use rand::RngExt;
use serde_json::json;
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op};
use tokio::sync;

use super::{Process, TestContext, Workload, join_all};
use crate::checker::Anomaly;
use crate::checker::watch;
use crate::client::{ROOT, RecordingClient};
use crate::edn::Edn;
use crate::edn::evidence::EdnValue;
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;
use watcher::{WatcherKind, run_watcher};

/// The writers use few keys, so that each is modified often.
const KEYS: usize = 16;
const PAUSE_MS: u64 = 60;
/// How long watchers may take to catch up after healing.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// A write: keys, each with its new value or `None` to delete it.
#[derive(Debug, Clone)]
struct Write(Vec<(String, Option<String>)>);

impl Edn<()> for Write {
    fn name(&self) -> &'static str {
        match &self.0[..] {
            [(_, Some(_))] => "put",
            [_] => "delete",
            _ => "txn",
        }
    }

    fn value(&self, _: Option<&()>) -> String {
        EdnValue(&json!(self.0)).to_string()
    }
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let (sender, last) = sync::watch::channel(None);
    let kinds = (0..context.nodes.len()).flat_map(|node| WatcherKind::ALL.map(|kind| (node, kind)));
    let watching: Vec<_> = kinds
        .map(|(node, kind)| tokio::spawn(run_watcher(context.clone(), node, kind, last.clone())))
        .collect();
    let processes = context.processes(Workload::Watch, context.nodes.len() + 1)?;
    let tasks = processes
        .into_iter()
        .map(|process| write(process, context.clone()));
    let calls = join_all(tasks).await?.concat();
    let end = write_end_marker(&context).await?;
    let follow_until = context.clock.now() + CATCH_UP_TIMEOUT;
    sender.send_replace(Some((end.unwrap_or(0), follow_until)));
    let (mut watchers, mut behind) = (Vec::new(), Vec::new());
    for task in watching {
        let (watcher, reached) = task.await?;
        if end.is_some_and(|end| reached < end) {
            behind.push(format!("{} reached revision {reached}", watcher.name));
        }
        watchers.push(watcher);
    }
    Ok(WorkloadResult::new(
        "watch",
        calls,
        watchers,
        move |_, watchers, ledger| {
            watch::check(watchers, &ledger.writes)?;
            let summary = match end {
                None => "the cluster accepted no write after healing".to_owned(),
                Some(_) if behind.is_empty() => return Ok(()),
                Some(end) => {
                    format!("watchers did not reach revision {end} within {CATCH_UP_TIMEOUT:?}")
                }
            };
            Err(Anomaly {
                summary,
                evidence: behind,
            })
        },
    ))
}

/// Writes and deletes a final key, so that filtered watchers see an end marker too. Returns `None`
/// if the store accepts no write.
async fn write_end_marker(context: &TestContext) -> anyhow::Result<Option<i64>> {
    let store = context.store(&context.nodes)?;
    let until = context.healed().await;
    let key = format!("{ROOT}watch/end");
    let put = PutRequest {
        key: key.clone().into(),
        ..PutRequest::default()
    };
    loop {
        if let Completion::Ok { output, .. } = store.put(put.clone()).await
            && let Completion::Ok { .. } = store.delete(key.clone().into()).await
        {
            return Ok(Some(output.header.unwrap_or_default().revision));
        }
        if !context.should_retry(until).await {
            return Ok(None);
        }
    }
}

async fn write(mut process: Process<Write, ()>, context: TestContext) -> Vec<Call<Write, ()>> {
    while context.is_running() {
        let write = random_write(&mut process);
        let invoked = context.clock.now();
        let end = invoke(&process.store, &write).await;
        process.record(invoked, write, end);
        process.pause(PAUSE_MS).await;
    }
    process.into_calls()
}

/// One put, one delete, or a transaction with several of both on distinct keys.
fn random_write(process: &mut Process<Write, ()>) -> Write {
    let (count, puts) = match process.rng.random_range(0..10) {
        0..4 => (1, 1.0),
        4..6 => (1, 0.0),
        _ => (process.rng.random_range(2..6), 0.7),
    };
    let mut keys: Vec<usize> = (0..KEYS).collect();
    let change = |_| {
        let key = keys.swap_remove(process.rng.random_range(0..keys.len()));
        let is_put = process.rng.random_bool(puts);
        let value = is_put.then(|| process.unique_value().to_string());
        (format!("{ROOT}watch/{key}"), value)
    };
    Write((0..count).map(change).collect())
}

async fn invoke(store: &RecordingClient, Write(changes): &Write) -> Completion<()> {
    let put = |key: &String, value: &String| PutRequest {
        key: key.clone().into(),
        value: value.clone().into(),
        ..PutRequest::default()
    };
    if let [(key, value)] = &changes[..] {
        return match value {
            Some(value) => store.put(put(key, value)).await.map(drop),
            None => store.delete(key.clone().into()).await.map(drop),
        };
    }
    let operations = changes.iter().map(|(key, value)| RequestOp {
        request: Some(match value {
            Some(value) => request_op::Request::RequestPut(put(key, value)),
            None => request_op::Request::RequestDeleteRange(DeleteRangeRequest {
                key: key.clone().into(),
                prev_kv: true,
                ..DeleteRangeRequest::default()
            }),
        }),
    });
    let request = TxnRequest {
        success: operations.collect(),
        ..TxnRequest::default()
    };
    store.txn(request).await.map(drop)
}
