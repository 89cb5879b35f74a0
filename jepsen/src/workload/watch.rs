//! Watchers of all that the workloads write, on every node, and writers of their own.
//!
//! Owns what each kind of watcher asks for, and that in the end all of them must have come as far as
//! the store. Speaks etcd's protocol itself: a client that resumes and filters would hide faults.

mod observer;

use std::time::Duration;

use rand::RngExt;
use serde_json::json;
use store_api::etcdserverpb::{DeleteRangeRequest, PutRequest, RequestOp, TxnRequest, request_op};
use tokio::sync::watch as told;

use super::{Process, TestContext, Workload, join_all};
use crate::checker::Anomaly;
use crate::checker::watch;
use crate::client::{ROOT, RecordingClient};
use crate::edn::Edn;
use crate::edn::evidence::EdnValue;
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;
use observer::{WatcherKind, run_watcher};

/// The writers' own keys: few, so that rows have a past.
const KEYS: usize = 16;
const PAUSE_MS: u64 = 60;
/// How long watchers may take to come to the end once all is well.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);

/// What a writer asks for: keys, each with its new value, or with none to delete it.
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

pub(super) async fn run(world: TestContext) -> anyhow::Result<WorkloadResult> {
    let (sender, last) = told::channel(None);
    let kinds = (0..world.nodes.len()).flat_map(|node| WatcherKind::ALL.map(|kind| (node, kind)));
    let watching: Vec<_> = kinds
        .map(|(node, kind)| tokio::spawn(run_watcher(world.clone(), node, kind, last.clone())))
        .collect();
    let processes = world.processes(Workload::Watch, world.nodes.len() + 1)?;
    let tasks = processes.into_iter().map(|item| write(item, world.clone()));
    let calls = join_all(tasks).await?.concat();
    let end = write_end_marker(&world).await?;
    let follow_until = world.clock.now() + CATCH_UP_TIMEOUT;
    sender.send_replace(Some((end.unwrap_or(0), follow_until)));
    let (mut watchers, mut behind) = (Vec::new(), Vec::new());
    for task in watching {
        let (watcher, reached) = task.await?;
        if end.is_some_and(|end| reached < end) {
            behind.push(format!("{} came to {reached}", watcher.name));
        }
        watchers.push(watcher);
    }
    Ok(WorkloadResult::new(
        "watch",
        calls,
        watchers,
        move |_, watchers, ledger| {
            watch::check(watchers, &ledger.writes)?;
            let what = match end {
                None => "the mesh took no write after all was healed".to_owned(),
                Some(_) if behind.is_empty() => return Ok(()),
                Some(end) => {
                    format!("watchers did not come to revision {end} within {CATCH_UP_TIMEOUT:?}")
                }
            };
            Err(Anomaly {
                summary: what,
                evidence: behind,
            })
        },
    ))
}

/// Writes a last key and deletes it, so that whoever filters sees an end, too; nothing if nobody takes that.
async fn write_end_marker(world: &TestContext) -> anyhow::Result<Option<i64>> {
    let store = world.store(&world.nodes)?;
    let until = world.healed().await;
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
        if !world.should_retry(until).await {
            return Ok(None);
        }
    }
}

async fn write(mut process: Process<Write, ()>, world: TestContext) -> Vec<Call<Write, ()>> {
    while world.is_running() {
        let write = random_write(&mut process);
        let invoked = world.clock.now();
        let end = invoke(&process.store, &write).await;
        process.record(invoked, write, end);
        process.pause(PAUSE_MS).await;
    }
    process.into_calls()
}

/// One put, one delete, or several of both in a transaction, which takes each key once.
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
