//! The list-append workload: transactions that append to lists and read them.
//!
//! Each list is one key. An append reads the list first, and the transaction is guarded on the list
//! being unchanged; if the guard fails, it has no effect.

use std::time::Duration;

use rand::RngExt;
use rand::seq::IndexedRandom;
use store_api::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, compare, request_op,
    response_op,
};
use store_api::mvccpb::KeyValue;

use super::{Process, TestContext, Workload, join_all};
use crate::checker::append::{self, MicroOp};
use crate::checker::check_final_reads;
use crate::client::{ROOT, RecordingClient};
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;

/// Number of lists in use at a time. They are replaced every `ROTATION_INTERVAL`.
const LISTS: u32 = 5;
const ROTATION_INTERVAL: Duration = Duration::from_secs(10);
const PAUSE_MS: u64 = 60;

type Transaction = Call<Vec<MicroOp>, Vec<MicroOp>>;

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let processes = context.processes(Workload::Append, context.nodes.len() + 2)?;
    let tasks = processes
        .into_iter()
        .map(|process| run_client(process, context.clone()));
    let calls = join_all(tasks).await?.concat();
    Ok(WorkloadResult::new(
        "append",
        calls,
        (),
        move |calls, (), _| {
            append::check(calls)?;
            let last = calls.iter().filter(|it| it.is_ok_after(context.until));
            check_final_reads(keys(calls), keys(last))
        },
    ))
}

fn keys<'a>(calls: impl IntoIterator<Item = &'a Transaction>) -> impl Iterator<Item = u32> {
    let all = calls.into_iter().flat_map(|call| &call.input);
    all.map(|op| match op {
        MicroOp::Append { key, .. } | MicroOp::Read { key, .. } => *key,
    })
}

async fn run_client(
    mut process: Process<Vec<MicroOp>, Vec<MicroOp>>,
    context: TestContext,
) -> Vec<Transaction> {
    let age = |at: Duration| (at.as_secs() / ROTATION_INTERVAL.as_secs()) as u32;
    while context.is_running() {
        let first = age(context.clock.now()) * LISTS;
        let ops = random_transaction(&mut process, first);
        call(&mut process, &context, ops).await;
        process.pause(PAUSE_MS).await;
    }
    let until = context.healed().await;
    // Final reads of all lists, divided among the clients.
    let all = (age(context.until) + 1) * LISTS;
    let share = (process.client..all).step_by(process.count as usize);
    for key in share.take_while(|_| context.clock.now() < until) {
        let ops = vec![MicroOp::Read { key, values: None }];
        while !call(&mut process, &context, ops.clone()).await
            && process.should_retry(&context, until).await
        {}
    }
    process.into_calls()
}

/// One to four operations, with at most one append per list, because a transaction may put a key
/// only once.
fn random_transaction(
    process: &mut Process<Vec<MicroOp>, Vec<MicroOp>>,
    first: u32,
) -> Vec<MicroOp> {
    let mut appended = Vec::new();
    let count = process.rng.random_range(1..=4);
    let keys: Vec<u32> = (first..first + LISTS).collect();
    let op = |_| {
        let key = *keys.choose(&mut process.rng).expect("there are lists");
        if process.rng.random_bool(0.5) && !appended.contains(&key) {
            appended.push(key);
            let value = process.unique_value();
            return MicroOp::Append { key, value };
        }
        MicroOp::Read { key, values: None }
    };
    (0..count).map(op).collect()
}

/// Runs and records a transaction, and returns whether it succeeded.
async fn call(
    process: &mut Process<Vec<MicroOp>, Vec<MicroOp>>,
    context: &TestContext,
    ops: Vec<MicroOp>,
) -> bool {
    let invoked = context.clock.now();
    let end = transact(&process.store, &ops).await;
    let done = matches!(end, Completion::Ok { .. });
    process.record(invoked, ops, end);
    done
}

fn name(key: u32) -> String {
    format!("{ROOT}append/{key}")
}

fn range(key: u32) -> RangeRequest {
    RangeRequest {
        key: name(key).into(),
        ..RangeRequest::default()
    }
}

async fn transact(store: &RecordingClient, ops: &[MicroOp]) -> Completion<Vec<MicroOp>> {
    let mut guards = Vec::new();
    let mut operations = Vec::new();
    for op in ops {
        let request = match *op {
            MicroOp::Read { key, .. } => request_op::Request::RequestRange(range(key)),
            MicroOp::Append { key, value } => {
                let row = match store.range(range(key)).await {
                    Completion::Ok { output, .. } => {
                        output.kvs.into_iter().next().unwrap_or_default()
                    }
                    // Nothing has been written yet.
                    Completion::Fail { at } => return Completion::Fail { at },
                    Completion::Unknown => return Completion::Unknown,
                };
                guards.push(unchanged(key, &row));
                request_op::Request::RequestPut(append_request(key, &row, value))
            }
        };
        operations.push(RequestOp {
            request: Some(request),
        });
    }
    let request = TxnRequest {
        compare: guards,
        success: operations,
        failure: Vec::new(),
    };
    match store.txn(request).await {
        Completion::Ok { at, output } if output.succeeded => Completion::Ok {
            at,
            output: with_results(ops, &output),
        },
        Completion::Ok { at, .. } | Completion::Fail { at } => Completion::Fail { at },
        Completion::Unknown => Completion::Unknown,
    }
}

/// The guard that the list is unchanged since `row` was read. Revision 0 means that it does not
/// exist.
fn unchanged(key: u32, row: &KeyValue) -> Compare {
    Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: name(key).into(),
        target_union: Some(compare::TargetUnion::ModRevision(row.mod_revision)),
        ..Compare::default()
    }
}

fn append_request(key: u32, row: &KeyValue, value: u64) -> PutRequest {
    let value = match row.value.is_empty() {
        true => value.to_string().into_bytes(),
        false => [&row.value[..], b",", value.to_string().as_bytes()].concat(),
    };
    PutRequest {
        key: name(key).into(),
        value: value.into(),
        ..PutRequest::default()
    }
}

/// The same operations, with the results of the reads filled in.
fn with_results(ops: &[MicroOp], response: &TxnResponse) -> Vec<MicroOp> {
    let results = response.responses.iter().map(|op| &op.response);
    let filled = ops
        .iter()
        .zip(results)
        .map(|(op, result)| match (op, result) {
            (MicroOp::Read { key, .. }, Some(response_op::Response::ResponseRange(range))) => {
                MicroOp::Read {
                    key: *key,
                    values: Some(range.kvs.first().map(list).unwrap_or_default()),
                }
            }
            _ => op.clone(),
        });
    filled.collect()
}

fn list(row: &KeyValue) -> Vec<u64> {
    let text = String::from_utf8_lossy(&row.value);
    // No client appends 0, so the checker reports an unparsable value.
    text.split(',')
        .map(|value| value.parse().unwrap_or_default())
        .collect()
}
