//! The counter workload: each client puts its own key again and again, and the key's version counts.
//!
//! Every other client sends no write ids, as an etcd client would, so only followers retry for it.

use store_api::etcdserverpb::PutRequest;
use store_api::etcdserverpb::kv_client::KvClient;

use super::{Process, TestContext, Workload, join_all};
use crate::checker::{check_final_reads, counter};
use crate::edn::Edn;
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;

const PAUSE_MS: u64 = 40;

/// Increments the counter of this client, and returns its new value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Increment(u32);

impl Edn<i64> for Increment {
    fn name(&self) -> &'static str {
        "increment"
    }

    fn value(&self, count: Option<&i64>) -> String {
        format!(
            "[{} {}]",
            self.0,
            count.map_or_else(|| "nil".to_owned(), i64::to_string)
        )
    }
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let processes = context.processes(Workload::Counter, context.nodes.len() + 1)?;
    let tasks = processes
        .into_iter()
        .map(|process| run_client(process, context.clone()));
    let calls = join_all(tasks).await?.concat();
    Ok(WorkloadResult::new(
        "counter",
        calls,
        (),
        move |calls, (), _| {
            counter::check(calls)?;
            let last = calls.iter().filter(|it| it.is_ok_after(context.until));
            check_final_reads(calls.iter().map(|it| it.input), last.map(|it| it.input))
        },
    ))
}

async fn run_client(
    mut process: Process<Increment, i64>,
    context: TestContext,
) -> Vec<Call<Increment, i64>> {
    while context.is_running() {
        increment(&mut process, &context).await;
        process.pause(PAUSE_MS).await;
    }
    let until = context.healed().await;
    while !increment(&mut process, &context).await && process.should_retry(&context, until).await {}
    process.into_calls()
}

/// Returns whether it succeeded.
async fn increment(process: &mut Process<Increment, i64>, context: &TestContext) -> bool {
    let (invoked, client) = (context.clock.now(), process.store.client());
    let request = PutRequest {
        key: format!("counter/{}", process.client).into(),
        prev_kv: true,
        ..PutRequest::default()
    };
    let put = |channel| async { KvClient::new(channel).put(request.clone()).await };
    let result = match process.client % 2 {
        0 => client.write(put).await,
        _ => client.write_once(put).await,
    };
    let end = process
        .store
        .completion(result)
        .map(|it| it.into_inner().prev_kv.map_or(0, |kv| kv.version) + 1);
    let is_ok = matches!(end, Completion::Ok { .. });
    process.record(invoked, Increment(process.client), end);
    is_ok
}
