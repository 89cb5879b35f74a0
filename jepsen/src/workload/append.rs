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

use super::{Process, Workload, World, together};
use crate::checker::append::{self, Micro};
use crate::checker::seen_at_last;
use crate::client::{ROOT, Store};
use crate::history::{Call, End};
use crate::verdict::Finished;

/// So many lists are in use at a time, and others from then on.
const LISTS: u32 = 5;
const FRESH_EVERY: Duration = Duration::from_secs(10);
const PAUSE_MS: u64 = 60;

type Transaction = Call<Vec<Micro>, Vec<Micro>>;

pub(super) async fn run(world: World) -> anyhow::Result<Finished> {
    let processes = world.processes(Workload::Append, world.nodes.len() + 2)?;
    let tasks = processes.into_iter().map(|one| play(one, world.clone()));
    let calls = together(tasks).await?.concat();
    Ok(Finished::new("append", calls, (), move |calls, (), _| {
        append::check(calls)?;
        let last = calls.iter().filter(|it| it.is_answer_after(world.until));
        seen_at_last(keys(calls), keys(last))
    }))
}

fn keys<'a>(calls: impl IntoIterator<Item = &'a Transaction>) -> impl Iterator<Item = u32> {
    let all = calls.into_iter().flat_map(|call| &call.input);
    all.map(|micro| match micro {
        Micro::Append { key, .. } | Micro::Read { key, .. } => *key,
    })
}

async fn play(mut process: Process<Vec<Micro>, Vec<Micro>>, world: World) -> Vec<Transaction> {
    let age = |at: Duration| (at.as_secs() / FRESH_EVERY.as_secs()) as u32;
    while world.is_open() {
        let first = age(world.clock.now()) * LISTS;
        let wish = draw(&mut process, first);
        call(&mut process, &world, wish).await;
        process.pause(PAUSE_MS).await;
    }
    let until = world.healed().await;
    // All that ever was, shared among the clients.
    let all = (age(world.until) + 1) * LISTS;
    let own = (process.client..all).step_by(process.count as usize);
    for key in own.take_while(|_| world.clock.now() < until) {
        let wish = vec![Micro::Read { key, values: None }];
        while !call(&mut process, &world, wish.clone()).await && process.again(&world, until).await
        {
        }
    }
    process.into_calls()
}

/// One to four operations; at most one append to each list, as a store takes one put to each key.
fn draw(process: &mut Process<Vec<Micro>, Vec<Micro>>, first: u32) -> Vec<Micro> {
    let mut appended = Vec::new();
    let count = process.rng.random_range(1..=4);
    let keys: Vec<u32> = (first..first + LISTS).collect();
    let micro = |_| {
        let key = *keys.choose(&mut process.rng).expect("there are lists");
        if process.rng.random_bool(0.5) && !appended.contains(&key) {
            appended.push(key);
            let value = process.fresh();
            return Micro::Append { key, value };
        }
        Micro::Read { key, values: None }
    };
    (0..count).map(micro).collect()
}

/// Whether it succeeded.
async fn call(
    process: &mut Process<Vec<Micro>, Vec<Micro>>,
    world: &World,
    wish: Vec<Micro>,
) -> bool {
    let invoked = world.clock.now();
    let end = transact(&process.store, &wish).await;
    let done = matches!(end, End::Done { .. });
    process.note(invoked, wish, end);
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

async fn transact(store: &Store, wish: &[Micro]) -> End<Vec<Micro>> {
    let mut guards = Vec::new();
    let mut operations = Vec::new();
    for micro in wish {
        let request = match *micro {
            Micro::Read { key, .. } => request_op::Request::RequestRange(range(key)),
            Micro::Append { key, value } => {
                let row = match store.range(range(key)).await {
                    End::Done { output, .. } => output.kvs.into_iter().next().unwrap_or_default(),
                    // Only reads so far.
                    End::Refused { at } => return End::Refused { at },
                    End::Unknown => return End::Unknown,
                };
                guards.push(unchanged(key, &row));
                request_op::Request::RequestPut(longer(key, &row, value))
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
        End::Done { at, output } if output.succeeded => End::Done {
            at,
            output: filled(wish, &output),
        },
        End::Done { at, .. } | End::Refused { at } => End::Refused { at },
        End::Unknown => End::Unknown,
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

fn longer(key: u32, row: &KeyValue, value: u64) -> PutRequest {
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
fn filled(wish: &[Micro], answer: &TxnResponse) -> Vec<Micro> {
    let told = answer.responses.iter().map(|one| &one.response);
    let filled = wish
        .iter()
        .zip(told)
        .map(|(micro, told)| match (micro, told) {
            (Micro::Read { key, .. }, Some(response_op::Response::ResponseRange(range))) => {
                Micro::Read {
                    key: *key,
                    values: Some(range.kvs.first().map(list).unwrap_or_default()),
                }
            }
            _ => micro.clone(),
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
