//! The config workload: changes must be applied atomically on every node.
//!
//! Each transaction writes the same generation number to a Listener and a VirtualHost, and both add
//! it to every response as a header. Each write is guarded on the previous one.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use serde_json::{Value, json};
use store_api::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op,
};
use tokio::sync::watch;
use tokio::time::sleep;

use super::{NodeInfo, Process, TestContext, Workload, join_all, pause};
use crate::checker::config::{self, ActiveConfig, ProxyResponse};
use crate::client::RecordingClient;
use crate::edn::Edn;
use crate::history::Completion;
use crate::http;
use crate::verdict::WorkloadResult;

const PORT: u16 = 8080;
/// On average, a node's active config is fetched once per this many requests.
const CONFIG_DUMP_RATIO: u32 = 10;
/// The mean time between changes.
const CHANGE_MS: u64 = 150;
/// The mean time between requests to each node's proxy.
const REQUEST_MS: u64 = 40;
/// How long nodes may take to apply the last config after healing.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });
/// The headers that carry each resource's generation.
const LISTENER: &str = "x-listener";
const HOST: &str = "x-host";

/// The number that one change puts into both resources.
#[derive(Debug, Clone, Copy)]
struct Generation(u64);

impl Edn<()> for Generation {
    fn name(&self) -> &'static str {
        "write"
    }

    fn value(&self, _: Option<&()>) -> String {
        self.0.to_string()
    }
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    // A single writer uses all nodes, as `skein apply` does.
    let mut writers = context.processes(Workload::Config, 1)?;
    let writer = writers.pop().expect("one writer was created");
    let (sender, last) = watch::channel(None);
    let pollers = context.nodes.iter().enumerate();
    let pollers: Vec<_> = pollers
        .map(|(at, node)| tokio::spawn(poll_proxy(at, node.clone(), context.clone(), last.clone())))
        .collect();
    let (process, generation) = write(writer, &context).await;
    sender.send_replace(Some(generation));
    let pollers = pollers
        .into_iter()
        .map(|task| async { task.await.unwrap_or_default() });
    let observations = join_all(pollers).await?;
    let seen = observations
        .iter()
        .flat_map(|node| node.seen.clone())
        .collect::<Vec<_>>();
    let active = observations
        .into_iter()
        .flat_map(|node| node.active)
        .collect::<Vec<_>>();
    let nodes = context.nodes.len();
    let evidence = (seen, active);
    Ok(WorkloadResult::new(
        "config",
        process.into_calls(),
        evidence,
        move |_, (seen, active), _| {
            config::check_consistent(active, nodes)?;
            config::check(seen, nodes, generation)
        },
    ))
}

/// Writes successive generations and returns the last, which is committed if the store recovered.
async fn write(
    mut process: Process<Generation, ()>,
    context: &TestContext,
) -> (Process<Generation, ()>, u64) {
    let mut generation = 0;
    // The listener's modification revision, if known.
    let mut known = Some(0);
    let mut until = None;
    loop {
        let last = !context.is_running();
        if last && until.is_none() {
            until = Some(context.healed().await);
        }
        if until.is_some_and(|until| context.clock.now() > until) {
            return (process, generation);
        }
        generation += 1;
        let revision = match known {
            Some(revision) => revision,
            None => match revision(&process.store).await {
                Some(revision) => revision,
                None => {
                    process.pause(CHANGE_MS).await;
                    continue;
                }
            },
        };
        let invoked = context.clock.now();
        let request = change(generation, revision);
        let end = match process.store.txn(request).await {
            Completion::Ok { at, output } if output.succeeded => {
                known = output.header.map(|header| header.revision);
                Completion::Ok { at, output: () }
            }
            // An earlier change with an unknown outcome may have taken effect.
            Completion::Ok { at, .. } | Completion::Fail { at } => {
                known = None;
                Completion::Fail { at }
            }
            Completion::Unknown => {
                known = None;
                Completion::Unknown
            }
        };
        let done = matches!(end, Completion::Ok { .. });
        process.record(invoked, Generation(generation), end);
        if last && done {
            return (process, generation);
        }
        process.pause(CHANGE_MS).await;
    }
}

fn key(kind: &str) -> String {
    format!("/skein/config/default/{kind}/jepsen")
}

/// The listener's modification revision; 0 if it does not exist.
async fn revision(store: &RecordingClient) -> Option<i64> {
    let request = RangeRequest {
        key: key("Listener").into(),
        ..RangeRequest::default()
    };
    match store.range(request).await {
        Completion::Ok { output, .. } => Some(output.kvs.first().map_or(0, |row| row.mod_revision)),
        _ => None,
    }
}

/// Writes both resources, guarded on the listener being at `revision`.
fn change(generation: u64, revision: i64) -> TxnRequest {
    let headers = |name: &str| {
        let generation = generation.to_string();
        json!({ "response": { "set": { name: generation } } })
    };
    let resources = [
        json!({
            "kind": "Listener", "bind": format!(":{PORT}"), "protocol": "http",
            "headers": headers(LISTENER),
        }),
        json!({
            "kind": "VirtualHost", "domains": ["*"], "headers": headers(HOST),
            "routes": [{ "respond": { "status": 200, "body": "ok" } }],
        }),
    ];
    let unchanged = Compare {
        result: compare::CompareResult::Equal.into(),
        target: compare::CompareTarget::Mod.into(),
        key: key("Listener").into(),
        target_union: Some(compare::TargetUnion::ModRevision(revision)),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![unchanged],
        success: resources.map(put).into(),
        failure: Vec::new(),
    }
}

fn put(mut resource: Value) -> RequestOp {
    let key = key(resource["kind"].as_str().unwrap_or_default());
    resource["schema"] = 1.into();
    resource["namespace"] = "default".into();
    resource["name"] = "jepsen".into();
    let put = PutRequest {
        key: key.into(),
        value: resource.to_string().into(),
        ..PutRequest::default()
    };
    RequestOp {
        request: Some(request_op::Request::RequestPut(put)),
    }
}

/// What was observed from one node.
#[derive(Debug, Default)]
struct Observations {
    seen: Vec<ProxyResponse>,
    active: Vec<ActiveConfig>,
}

/// Fetches a node's active config.
async fn active_config(at: usize, context: &TestContext) -> Option<ActiveConfig> {
    let dump = context
        .access
        .admin_page(context.nodes[at].ip, "/config_dump");
    let dump = dump.await.ok()?;
    let mut content = DefaultHasher::new();
    for part in ["resources", "refused"] {
        dump.get(part)?.to_string().hash(&mut content);
    }
    Some(ActiveConfig {
        node: at,
        revision: dump["config_revision"].as_u64()?,
        content: content.finish(),
    })
}

/// Polls one node's proxy until it serves the last generation and the node has reported its active
/// config.
async fn poll_proxy(
    at: usize,
    node: NodeInfo,
    context: TestContext,
    last: watch::Receiver<Option<u64>>,
) -> Observations {
    let mut rng = context.rng(Workload::Config, 1 + at);
    let address = SocketAddr::from((node.ip, PORT));
    let Observations {
        mut seen,
        active: mut configs,
    } = Observations::default();
    let mut deadline = None;
    loop {
        let start = node.starts.load(Ordering::Relaxed);
        let response = http::get(address, "/").await;
        // A response that overlaps a restart cannot be attributed to either run.
        let same = node.starts.load(Ordering::Relaxed) == start;
        if let Some(response) = response.ok().filter(|_| same) {
            let generation = |name| response.header(name).and_then(|value| value.parse().ok());
            let (listener, host) = (generation(LISTENER), generation(HOST));
            if listener.is_some() || host.is_some() {
                seen.push(ProxyResponse {
                    node: at,
                    start,
                    at: context.clock.now(),
                    // A missing header counts as generation 0, which the checker reports.
                    listener: listener.unwrap_or_default(),
                    host: host.unwrap_or_default(),
                });
            }
        }
        let known = *last.borrow();
        if let Some(last) = known {
            let now = context.clock.now();
            let deadline = *deadline.get_or_insert(now + PROPAGATION_TIMEOUT);
            let is_current = seen.last().is_some_and(|seen| seen.listener == last);
            let end = if is_current {
                active_config(at, &context).await
            } else {
                None
            };
            configs.extend(end);
            if end.is_some() || now > deadline {
                return Observations {
                    seen,
                    active: configs,
                };
            }
            sleep(Duration::from_millis(REQUEST_MS)).await;
        }
        if rng.random_ratio(1, CONFIG_DUMP_RATIO) {
            configs.extend(active_config(at, &context).await);
        }
        pause(&mut rng, REQUEST_MS).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Ledger;

    #[tokio::test]
    async fn a_cluster_that_never_recovers_still_gets_a_verdict() {
        let ended = run(TestContext::unreachable()).await.expect("a history");
        let verdict = ended.check(&Ledger::default());
        assert!(verdict.anomaly.is_some());
    }
}
