//! Single keys as registers: read, write, delete, compare-and-set.
//!
//! Owns how a register is one key. Answers tell versions, too, so that a lost or doubled write shows
//! even where nobody reads.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::RngExt;
use store_api::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op, response_op,
};
use store_api::mvccpb::KeyValue;

use super::{Process, Workload, World, together};
use crate::checker::linearizable::{self, Answer, Ask, Register};
use crate::checker::{Violation, seen_at_last};
use crate::client::{ROOT, Store, lock};
use crate::edn::Edn;
use crate::history::{Call, End};
use crate::verdict::Finished;

/// So many registers are in use at a time, …
const REGISTERS: u32 = 4;
/// … and others from then on, so that no register's history grows too long to be judged.
const FRESH_EVERY: Duration = Duration::from_secs(8);
const PAUSE_MS: u64 = 40;
/// After so many registers that the checker gave up on no more are judged: each took it some seconds.
const GIVEN_UP_MAX: usize = 8;

/// A register's number, and what is asked of it.
type Input = (u32, Ask);

/// As Jepsen's `independent` writes it: the key, and what is asked of it.
impl Edn<Answer> for Input {
    fn name(&self) -> &'static str {
        self.1.name()
    }

    fn value(&self, output: Option<&Answer>) -> String {
        format!("[{} {}]", self.0, self.1.value(output))
    }

    fn declined(output: &Answer) -> bool {
        Ask::declined(output)
    }
}

pub(super) async fn run(world: World) -> anyhow::Result<Finished> {
    // One for the member that is added, if there will be one.
    let guests = world.spare.iter().len();
    let processes = world.processes(Workload::Register, guests + 2 * world.nodes.len() + 1)?;
    let known = Known::default();
    let tasks = processes
        .into_iter()
        .enumerate()
        .map(|(at, process)| play(process, at < guests, world.clone(), Arc::clone(&known)));
    let calls = together(tasks).await?;
    let calls = calls.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let calls = calls.concat();
    Ok(Finished::new("register", calls, (), move |calls, (), _| {
        judge(calls)?;
        let last = calls.iter().filter(|it| it.is_answer_after(world.until));
        seen_at_last(numbers(calls), numbers(last))
    }))
}

fn numbers<'a>(
    calls: impl IntoIterator<Item = &'a Call<Input, Answer>>,
) -> impl Iterator<Item = u32> {
    calls.into_iter().map(|call| call.input.0)
}

/// Each register by itself. One that is surely broken tells more than those that nobody could judge.
fn judge(calls: &[Call<Input, Answer>]) -> Result<(), Violation> {
    let registers = linearizable::by_key(calls, |&input| input);
    let mut undecided = Vec::new();
    for calls in registers.values() {
        match linearizable::check::<Register>(calls) {
            Err(fault) if fault.is_undecided() => undecided.push(fault),
            checked => checked?,
        }
        if undecided.len() == GIVEN_UP_MAX {
            break;
        }
    }
    undecided.pop().map_or(Ok(()), Err)
}

/// What anybody saw last in each register: a swap by it may succeed.
type Known = Arc<Mutex<HashMap<u32, u64>>>;

/// One client. A guest asks the spare node alone, and only while that is a member.
async fn play(
    mut process: Process<Input, Answer>,
    is_guest: bool,
    world: World,
    known: Known,
) -> anyhow::Result<Vec<Call<Input, Answer>>> {
    let age = |at: Duration| (at.as_secs() / FRESH_EVERY.as_secs()) as u32;
    let founder = process.store.clone();
    if is_guest {
        process.store = world.store(world.spare.as_slice())?;
    }
    while world.is_open() {
        if is_guest && !world.has_grown.load(Ordering::Relaxed) {
            process.pause(PAUSE_MS).await;
            continue;
        }
        let some = process.rng.random_range(0..REGISTERS);
        let register = age(world.clock.now()) * REGISTERS + some;
        let before = process.rng.random::<u32>() % (register + 1);
        if is_guest && process.rng.random_bool(0.5) {
            // Whoever is new must have what was there before it, too.
            call(&mut process, &world, (before, Ask::Read)).await;
            process.pause(PAUSE_MS).await;
            continue;
        }
        let ask = match process.rng.random_range(0..10) {
            0..4 => Ask::Read,
            4..7 => Ask::Write(process.fresh()),
            7 => Ask::Delete,
            _ => Ask::CompareAndSet {
                expected: lock(&known).get(&register).copied(),
                new: process.fresh(),
            },
        };
        let answer = call(&mut process, &world, (register, ask)).await;
        match (answer, ask) {
            (Some(Answer::Found(Some((value, _)))), Ask::Read)
            | (
                Some(Answer::Written(_)),
                Ask::Write(value) | Ask::CompareAndSet { new: value, .. },
            ) => _ = lock(&known).insert(register, value),
            (Some(Answer::Found(_)), _) => _ = lock(&known).remove(&register),
            _ => {}
        }
        process.pause(PAUSE_MS).await;
    }
    let until = world.healed().await;
    if !world.has_grown.load(Ordering::Relaxed) {
        process.store = founder;
    }
    // All that ever was, shared among the clients.
    let all = (age(world.until) + 1) * REGISTERS;
    let own = (process.client..all).step_by(process.count as usize);
    for register in own.take_while(|_| world.clock.now() < until) {
        let read = (register, Ask::Read);
        while call(&mut process, &world, read).await.is_none() && process.again(&world, until).await
        {
        }
    }
    Ok(process.into_calls())
}

async fn call(process: &mut Process<Input, Answer>, world: &World, input: Input) -> Option<Answer> {
    let invoked = world.clock.now();
    let end = ask(&process.store, input).await;
    let answer = match &end {
        End::Done { output, .. } => Some(*output),
        _ => None,
    };
    process.note(invoked, input, end);
    answer
}

async fn ask(store: &Store, (register, ask): Input) -> End<Answer> {
    let key = format!("{ROOT}register/{register}");
    let put = |value: u64| PutRequest {
        key: key.clone().into(),
        value: value.to_string().into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    match ask {
        Ask::Read => {
            let request = RangeRequest {
                key: key.into(),
                ..RangeRequest::default()
            };
            let end = store.range(request).await;
            end.map(|answer| Answer::Found(answer.kvs.first().map(row)))
        }
        Ask::Write(new) => {
            let end = store.put(put(new)).await;
            end.map(|answer| written(answer.prev_kv.as_ref()))
        }
        Ask::Delete => {
            let end = store.delete(key.into()).await;
            end.map(|answer| Answer::Found(answer.prev_kvs.first().map(row)))
        }
        Ask::CompareAndSet { expected, new } => {
            let request = TxnRequest {
                compare: vec![equals(&key, expected)],
                success: vec![RequestOp {
                    request: Some(request_op::Request::RequestPut(put(new))),
                }],
                failure: Vec::new(),
            };
            let end = store.txn(request).await;
            end.map(|answer| {
                let first = answer.responses.into_iter().next();
                match first.and_then(|one| one.response) {
                    Some(response_op::Response::ResponsePut(put)) => written(put.prev_kv.as_ref()),
                    _ => Answer::Differed,
                }
            })
        }
    }
}

/// Holds if this is the value, or if there is none.
fn equals(key: &str, expected: Option<u64>) -> Compare {
    let (target, expected) = match expected {
        Some(value) => (
            compare::CompareTarget::Value,
            compare::TargetUnion::Value(value.to_string().into()),
        ),
        None => (
            compare::CompareTarget::Version,
            compare::TargetUnion::Version(0),
        ),
    };
    Compare {
        result: compare::CompareResult::Equal.into(),
        target: target.into(),
        key: key.to_owned().into(),
        target_union: Some(expected),
        ..Compare::default()
    }
}

/// A write's answer tells the version by the row that it replaced.
fn written(before: Option<&KeyValue>) -> Answer {
    Answer::Written(Some(before.map_or(0, |row| row.version) + 1))
}

fn row(found: &KeyValue) -> (u64, i64) {
    let value = std::str::from_utf8(&found.value).unwrap_or_default();
    // Nobody writes 0, so what cannot be read shows.
    (value.parse().unwrap_or_default(), found.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_broken_register_is_found_behind_one_that_nobody_can_judge() {
        let call = |register, input, output| Call {
            process: 0,
            invoked: Duration::ZERO,
            input: (register, input),
            end: End::Done {
                at: Duration::from_secs(1),
                output,
            },
        };
        let write = |new| call(0, Ask::Write(new), Answer::Written(None));
        let mut calls: Vec<_> = (1..40).map(write).collect();
        let fault = |calls: &[_]| judge(calls).expect_err("no pass");
        assert!(fault(&calls).is_undecided());
        // Nobody wrote that.
        calls.push(call(1, Ask::Read, Answer::Found(Some((7, 1)))));
        assert!(!fault(&calls).is_undecided());
    }
}
