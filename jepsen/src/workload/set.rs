//! The set workload: each element is a key, and a read fetches all of them.

use rand::RngExt;
use store_api::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use store_client::prefix_end;

use super::{Process, TestContext, Workload, join_all};
use crate::checker::{check_final_reads, set};
use crate::client::{ROOT, RecordingClient};
use crate::edn::{self, Edn};
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;

const PAUSE_MS: u64 = 100;
/// One in this many calls is a read, since reads grow with the set.
const READ_RATIO: u32 = 60;

/// An operation on the set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Input {
    Add(u64),
    Read,
}

/// All elements for a read; empty for an add.
type Output = Vec<u64>;

/// Jepsen's `set`.
impl Edn<Output> for Input {
    fn name(&self) -> &'static str {
        match self {
            Self::Add(_) => "add",
            Self::Read => "read",
        }
    }

    fn value(&self, output: Option<&Output>) -> String {
        match (self, output) {
            (Self::Add(element), _) => element.to_string(),
            (Self::Read, Some(elements)) => edn::list(elements),
            (Self::Read, None) => "nil".to_owned(),
        }
    }
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let processes = context.processes(Workload::Set, context.nodes.len() + 1)?;
    let tasks = processes
        .into_iter()
        .map(|process| run_client(process, context.clone()));
    let calls = join_all(tasks).await?.concat();
    Ok(WorkloadResult::new(
        "set",
        calls,
        (),
        move |calls, (), _| {
            let (mut adds, mut reads) = (Vec::new(), Vec::new());
            for call in calls {
                let Call {
                    process, invoked, ..
                } = *call;
                match call.input {
                    Input::Add(element) => adds.push(Call {
                        process,
                        invoked,
                        input: element,
                        completion: call.completion.clone().map(drop),
                    }),
                    Input::Read => reads.push(Call {
                        process,
                        invoked,
                        input: (),
                        completion: call.completion.clone(),
                    }),
                }
            }
            set::check(&adds, &reads)?;
            let last = reads.iter().filter(|it| it.is_ok_after(context.until));
            check_final_reads(["all elements"], last.map(|_| "all elements"))
        },
    ))
}

async fn run_client(
    mut process: Process<Input, Output>,
    context: TestContext,
) -> Vec<Call<Input, Output>> {
    while context.is_running() {
        let input = match process.rng.random_range(0..READ_RATIO) {
            0 => Input::Read,
            _ => Input::Add(process.unique_value()),
        };
        call(&mut process, &context, input).await;
        process.pause(PAUSE_MS).await;
    }
    let until = context.healed().await;
    while !call(&mut process, &context, Input::Read).await
        && process.should_retry(&context, until).await
    {}
    process.into_calls()
}

/// Runs and records an operation, and returns whether it succeeded.
async fn call(process: &mut Process<Input, Output>, context: &TestContext, input: Input) -> bool {
    let invoked = context.clock.now();
    let end = invoke(&process.store, input).await;
    let done = matches!(end, Completion::Ok { .. });
    process.record(invoked, input, end);
    done
}

async fn invoke(store: &RecordingClient, input: Input) -> Completion<Output> {
    let prefix = format!("{ROOT}set/");
    match input {
        Input::Add(element) => {
            let request = PutRequest {
                key: format!("{prefix}{element}").into(),
                ..PutRequest::default()
            };
            store.put(request).await.map(|_| Vec::new())
        }
        Input::Read => {
            let request = RangeRequest {
                range_end: prefix_end(prefix.as_bytes()),
                key: prefix.clone().into(),
                keys_only: true,
                ..RangeRequest::default()
            };
            let end = store.range(request).await;
            end.map(|response| elements(&response, prefix.len()))
        }
    }
}

fn elements(response: &RangeResponse, prefix: usize) -> Vec<u64> {
    let texts = response.kvs.iter().map(|row| &row.key[prefix..]);
    let number = |text| std::str::from_utf8(text).ok()?.parse().ok();
    // No client adds 0, so the checker reports an unparsable key.
    texts.map(|text| number(text).unwrap_or_default()).collect()
}
