//! Transactions that append to lists and read them.
//!
//! Owns how a list is one key: whoever appends reads it first, and the transaction holds only if
//! nobody wrote it since. Who loses that race had no effect.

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

/// So many lists are in use at a time, and others from then on.
const LISTS: u32 = 5;
const ROTATION_INTERVAL: Duration = Duration::from_secs(10);
const PAUSE_MS: u64 = 60;

type Transaction = Call<Vec<MicroOp>, Vec<MicroOp>>;

pub(super) async fn run(world: TestContext) -> anyhow::Result<WorkloadResult> {
    let processes = world.processes(Workload::Append, world.nodes.len() + 2)?;
    let tasks = processes
        .into_iter()
        .map(|item| run_client(item, world.clone()));
    let calls = join_all(tasks).await?.concat();
    Ok(WorkloadResult::new(
        "append",
        calls,
        (),
        move |calls, (), _| {
            append::check(calls)?;
            let last = calls.iter().filter(|it| it.is_ok_after(world.until));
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
    world: TestContext,
) -> Vec<Transaction> {
    let age = |at: Duration| (at.as_secs() / ROTATION_INTERVAL.as_secs()) as u32;
    while world.is_running() {
        let first = age(world.clock.now()) * LISTS;
        let ops = random_transaction(&mut process, first);
        call(&mut process, &world, ops).await;
        process.pause(PAUSE_MS).await;
    }
    let until = world.healed().await;
    // All that ever was, shared among the clients.
    let all = (age(world.until) + 1) * LISTS;
    let own = (process.client..all).step_by(process.count as usize);
    for key in own.take_while(|_| world.clock.now() < until) {
        let ops = vec![MicroOp::Read { key, values: None }];
        while !call(&mut process, &world, ops.clone()).await
            && process.should_retry(&world, until).await
        {}
    }
    process.into_calls()
}

/// One to four operations; at most one append to each list, as a store takes one put to each key.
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

/// Whether it succeeded.
async fn call(
    process: &mut Process<Vec<MicroOp>, Vec<MicroOp>>,
    world: &TestContext,
    ops: Vec<MicroOp>,
) -> bool {
    let invoked = world.clock.now();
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
                    // Only reads so far.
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

/// Nobody wrote the list since `row` was read; 0 stands for a list that is not there.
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

/// The same operations, with what was read.
fn with_results(ops: &[MicroOp], response: &TxnResponse) -> Vec<MicroOp> {
    let results = response.responses.iter().map(|item| &item.response);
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
    // Nobody appends 0, so what cannot be read shows.
    text.split(',')
        .map(|value| value.parse().unwrap_or_default())
        .collect()
}
