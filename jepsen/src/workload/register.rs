//! The register workload: reads, writes, deletes and compare-and-sets of single keys.
//!
//! Results include versions, so a lost or duplicated write is detected even without a read.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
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

/// Number of registers in use at a time.
const REGISTERS: u32 = 4;
/// How often the registers are replaced, which keeps each history short enough to check.
const ROTATION_INTERVAL: Duration = Duration::from_secs(8);
const PAUSE_MS: u64 = 40;
/// Checking stops after this many undecided registers, since each takes seconds.
const UNDECIDED_MAX: usize = 8;

/// A register's number and the operation on it.
type Input = (u32, RegisterOp);

/// Written as by Jepsen's `independent`: the key, then the value.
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

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    // One extra client for the spare node, if there is one.
    let spare_clients = context.spare.iter().len();
    let processes = context.processes(
        Workload::Register,
        spare_clients + 2 * context.nodes.len() + 1,
    )?;
    let known = LastValues::default();
    let tasks = processes.into_iter().enumerate().map(|(at, process)| {
        run_client(
            process,
            at < spare_clients,
            context.clone(),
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
            let last = calls.iter().filter(|it| it.is_ok_after(context.until));
            check_final_reads(numbers(calls), numbers(last))
        },
    ))
}

fn numbers<'a>(
    calls: impl IntoIterator<Item = &'a Call<Input, RegisterResult>>,
) -> impl Iterator<Item = u32> {
    calls.into_iter().map(|call| call.input.0)
}

/// Checks each register separately. A definite anomaly takes precedence over undecided results.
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

/// The last value that any client saw in each register, so that compare-and-sets often succeed.
type LastValues = Arc<Mutex<HashMap<u32, u64>>>;

/// One client. With `uses_spare` it calls only the spare node, and only while that is a member.
async fn run_client(
    mut process: Process<Input, RegisterResult>,
    uses_spare: bool,
    context: TestContext,
    known: LastValues,
) -> anyhow::Result<Vec<Call<Input, RegisterResult>>> {
    let age = |at: Duration| (at.as_secs() / ROTATION_INTERVAL.as_secs()) as u32;
    let initial_client = process.store.clone();
    if uses_spare {
        process.store = context.store(context.spare.as_slice())?;
    }
    while context.is_running() {
        if uses_spare && !context.has_grown.load(Ordering::Relaxed) {
            process.pause(PAUSE_MS).await;
            continue;
        }
        let offset = process.rng.random_range(0..REGISTERS);
        let register = age(context.clock.now()) * REGISTERS + offset;
        let before = process.rng.random::<u32>() % (register + 1);
        if uses_spare && process.rng.random_bool(0.5) {
            // A new member must also have the data from before it joined.
            call(&mut process, &context, (before, RegisterOp::Read)).await;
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
        let response = call(&mut process, &context, (register, op)).await;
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
    let until = context.healed().await;
    if !context.has_grown.load(Ordering::Relaxed) {
        process.store = initial_client;
    }
    // Final reads of all registers, divided among the clients.
    let all = (age(context.until) + 1) * REGISTERS;
    let share = (process.client..all).step_by(process.count as usize);
    for register in share.take_while(|_| context.clock.now() < until) {
        let read = (register, RegisterOp::Read);
        while call(&mut process, &context, read).await.is_none()
            && process.should_retry(&context, until).await
        {}
    }
    Ok(process.into_calls())
}

async fn call(
    process: &mut Process<Input, RegisterResult>,
    context: &TestContext,
    input: Input,
) -> Option<RegisterResult> {
    let invoked = context.clock.now();
    let end = invoke(&process.store, input.0, input.1).await;
    let response = match &end {
        Completion::Ok { output, .. } => Some(*output),
        _ => None,
    };
    process.record(invoked, input, end);
    response
}

async fn invoke(
    store: &RecordingClient,
    register: u32,
    op: RegisterOp,
) -> Completion<RegisterResult> {
    let key = format!("{ROOT}register/{register}");
    let put = |value: u64| PutRequest {
        key: key.clone().into(),
        value: value.to_string().into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    match op {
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
                match first.and_then(|op| op.response) {
                    Some(response_op::Response::ResponsePut(put)) => written(put.prev_kv.as_ref()),
                    _ => RegisterResult::Mismatch,
                }
            })
        }
    }
}

/// A guard on the value, or on the key's absence.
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

/// Derives the new version from the previous key-value.
fn written(before: Option<&KeyValue>) -> RegisterResult {
    RegisterResult::Written(Some(before.map_or(0, |row| row.version) + 1))
}

fn value_and_version(found: &KeyValue) -> (u64, i64) {
    let value = std::str::from_utf8(&found.value).unwrap_or_default();
    // No client writes 0, so the checker reports an unparsable value.
    (value.parse().unwrap_or_default(), found.version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_anomaly_is_found_behind_an_undecided_register() {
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
        // No client wrote this value.
        calls.push(call(
            1,
            RegisterOp::Read,
            RegisterResult::Found(Some((7, 1))),
        ));
        assert!(!anomaly(&calls).is_undecided());
    }
}
