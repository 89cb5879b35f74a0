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

use super::{Process, TestContext, Workload, join_all};
use crate::checker::linearizable::{self, Register, RegisterOp, RegisterResult};
use crate::checker::{Anomaly, check_final_reads};
use crate::client::{ROOT, RecordingClient, lock};
use crate::edn::Edn;
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;

/// So many registers are in use at a time, …
const REGISTERS: u32 = 4;
/// … and others from then on, so that no register's history grows too long to be judged.
const ROTATION_INTERVAL: Duration = Duration::from_secs(8);
const PAUSE_MS: u64 = 40;
/// After so many registers that the checker gave up on no more are judged: each took it some seconds.
const UNDECIDED_MAX: usize = 8;

/// A register's number, and what is asked of it.
type Input = (u32, RegisterOp);

/// As Jepsen's `independent` writes it: the key, and what is asked of it.
impl Edn<RegisterResult> for Input {
    fn name(&self) -> &'static str {
        self.1.name()
    }

    fn value(&self, output: Option<&RegisterResult>) -> String {
        format!("[{} {}]", self.0, self.1.value(output))
    }

    fn is_failure(output: &RegisterResult) -> bool {
        RegisterOp::is_failure(output)
    }
}

pub(super) async fn run(world: TestContext) -> anyhow::Result<WorkloadResult> {
    // One for the member that is added, if there will be one.
    let spare_clients = world.spare.iter().len();
    let processes = world.processes(
        Workload::Register,
        spare_clients + 2 * world.nodes.len() + 1,
    )?;
    let known = LastValues::default();
    let tasks = processes.into_iter().enumerate().map(|(at, process)| {
        run_client(
            process,
            at < spare_clients,
            world.clone(),
            Arc::clone(&known),
        )
    });
    let calls = join_all(tasks).await?;
    let calls = calls.into_iter().collect::<anyhow::Result<Vec<_>>>()?;
    let calls = calls.concat();
    Ok(WorkloadResult::new(
        "register",
        calls,
        (),
        move |calls, (), _| {
            check(calls)?;
            let last = calls.iter().filter(|it| it.is_ok_after(world.until));
            check_final_reads(numbers(calls), numbers(last))
        },
    ))
}

fn numbers<'a>(
    calls: impl IntoIterator<Item = &'a Call<Input, RegisterResult>>,
) -> impl Iterator<Item = u32> {
    calls.into_iter().map(|call| call.input.0)
}

/// Each register by itself. One that is surely broken tells more than those that nobody could judge.
fn check(calls: &[Call<Input, RegisterResult>]) -> Result<(), Anomaly> {
    let registers = linearizable::by_key(calls, |&input| input);
    let mut undecided = Vec::new();
    for calls in registers.values() {
        match linearizable::check::<Register>(calls) {
            Err(anomaly) if anomaly.is_undecided() => undecided.push(anomaly),
            checked => checked?,
        }
        if undecided.len() == UNDECIDED_MAX {
            break;
        }
    }
    undecided.pop().map_or(Ok(()), Err)
}

/// What anybody saw last in each register: a swap by it may succeed.
type LastValues = Arc<Mutex<HashMap<u32, u64>>>;

/// One client. A guest asks the spare node alone, and only while that is a member.
async fn run_client(
    mut process: Process<Input, RegisterResult>,
    uses_spare: bool,
    world: TestContext,
    known: LastValues,
) -> anyhow::Result<Vec<Call<Input, RegisterResult>>> {
    let age = |at: Duration| (at.as_secs() / ROTATION_INTERVAL.as_secs()) as u32;
    let initial_client = process.store.clone();
    if uses_spare {
        process.store = world.store(world.spare.as_slice())?;
    }
    while world.is_running() {
        if uses_spare && !world.has_grown.load(Ordering::Relaxed) {
            process.pause(PAUSE_MS).await;
            continue;
        }
        let some = process.rng.random_range(0..REGISTERS);
        let register = age(world.clock.now()) * REGISTERS + some;
        let before = process.rng.random::<u32>() % (register + 1);
        if uses_spare && process.rng.random_bool(0.5) {
            // Whoever is new must have what was there before it, too.
            call(&mut process, &world, (before, RegisterOp::Read)).await;
            process.pause(PAUSE_MS).await;
            continue;
        }
        let op = match process.rng.random_range(0..10) {
            0..4 => RegisterOp::Read,
            4..7 => RegisterOp::Write(process.unique_value()),
            7 => RegisterOp::Delete,
            _ => RegisterOp::CompareAndSet {
                expected: lock(&known).get(&register).copied(),
                new: process.unique_value(),
            },
        };
        let response = call(&mut process, &world, (register, op)).await;
        match (response, op) {
            (Some(RegisterResult::Found(Some((value, _)))), RegisterOp::Read)
            | (
                Some(RegisterResult::Written(_)),
                RegisterOp::Write(value) | RegisterOp::CompareAndSet { new: value, .. },
            ) => _ = lock(&known).insert(register, value),
            (Some(RegisterResult::Found(_)), _) => _ = lock(&known).remove(&register),
            _ => {}
        }
        process.pause(PAUSE_MS).await;
    }
    let until = world.healed().await;
    if !world.has_grown.load(Ordering::Relaxed) {
        process.store = initial_client;
    }
    // All that ever was, shared among the clients.
    let all = (age(world.until) + 1) * REGISTERS;
    let own = (process.client..all).step_by(process.count as usize);
    for register in own.take_while(|_| world.clock.now() < until) {
        let read = (register, RegisterOp::Read);
        while call(&mut process, &world, read).await.is_none()
            && process.should_retry(&world, until).await
        {}
    }
    Ok(process.into_calls())
}

async fn call(
    process: &mut Process<Input, RegisterResult>,
    world: &TestContext,
    input: Input,
) -> Option<RegisterResult> {
    let invoked = world.clock.now();
    let end = invoke(&process.store, input).await;
    let response = match &end {
        Completion::Ok { output, .. } => Some(*output),
        _ => None,
    };
    process.record(invoked, input, end);
    response
}

async fn invoke(store: &RecordingClient, (register, ask): Input) -> Completion<RegisterResult> {
    let key = format!("{ROOT}register/{register}");
    let put = |value: u64| PutRequest {
        key: key.clone().into(),
        value: value.to_string().into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    match ask {
        RegisterOp::Read => {
            let request = RangeRequest {
                key: key.into(),
                ..RangeRequest::default()
            };
            let end = store.range(request).await;
            end.map(|response| RegisterResult::Found(response.kvs.first().map(value_and_version)))
        }
        RegisterOp::Write(new) => {
            let end = store.put(put(new)).await;
            end.map(|response| written(response.prev_kv.as_ref()))
        }
        RegisterOp::Delete => {
            let end = store.delete(key.into()).await;
            end.map(|response| {
                RegisterResult::Found(response.prev_kvs.first().map(value_and_version))
            })
        }
        RegisterOp::CompareAndSet { expected, new } => {
            let request = TxnRequest {
                compare: vec![equals(&key, expected)],
                success: vec![RequestOp {
                    request: Some(request_op::Request::RequestPut(put(new))),
                }],
                failure: Vec::new(),
            };
            let end = store.txn(request).await;
            end.map(|response| {
                let first = response.responses.into_iter().next();
                match first.and_then(|item| item.response) {
                    Some(response_op::Response::ResponsePut(put)) => written(put.prev_kv.as_ref()),
                    _ => RegisterResult::Mismatch,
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
fn written(before: Option<&KeyValue>) -> RegisterResult {
    RegisterResult::Written(Some(before.map_or(0, |row| row.version) + 1))
}

fn value_and_version(found: &KeyValue) -> (u64, i64) {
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
            completion: Completion::Ok {
                at: Duration::from_secs(1),
                output,
            },
        };
        let write = |new| call(0, RegisterOp::Write(new), RegisterResult::Written(None));
        let mut calls: Vec<_> = (1..40).map(write).collect();
        let anomaly = |calls: &[_]| check(calls).expect_err("no pass");
        assert!(anomaly(&calls).is_undecided());
        // Nobody wrote that.
        calls.push(call(
            1,
            RegisterOp::Read,
            RegisterResult::Found(Some((7, 1))),
        ));
        assert!(!anomaly(&calls).is_undecided());
    }
}
