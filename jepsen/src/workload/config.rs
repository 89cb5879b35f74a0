//! Config that is applied whole, on every node.
//!
//! Owns one generation after the other: a transaction puts the same number into a Listener and into a
//! VirtualHost, and both add it to every answer. Never writes over a config that it does not know.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rand::RngExt;
use serde_json::{Value, json};
use store_api::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RequestOp, TxnRequest, compare, request_op,
};
use tokio::sync::watch as told;
use tokio::time::sleep;

use super::{Place, Process, Workload, World, pause, together};
use crate::checker::config::{self, InForce, Seen};
use crate::client::Store;
use crate::edn::Edn;
use crate::history::End;
use crate::http;
use crate::verdict::Finished;

const PORT: u16 = 8080;
const ADMIN_PORT: u16 = 9901;
/// After so many answers a node is also asked what it has in force, on average.
const ANSWERS: u32 = 10;
/// Between two changes, on average.
const CHANGE_MS: u64 = 150;
/// Between two requests to each node's proxy, on average.
const ASK_MS: u64 = 40;
/// How long nodes may take to have the last config in force once all is well.
const FOLLOW_WITHIN: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 30 });
/// The headers that tell the generation of each resource.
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

pub(super) async fn run(world: World) -> anyhow::Result<Finished> {
    // Asked at once, the writer knows all nodes, as `skein apply` does.
    let mut writers = world.processes(Workload::Config, 1)?;
    let writer = writers.pop().expect("one was asked for");
    let (tell, last) = told::channel(None);
    let asking = world.nodes.iter().enumerate();
    let asking: Vec<_> = asking
        .map(|(at, node)| tokio::spawn(ask(at, node.clone(), world.clone(), last.clone())))
        .collect();
    let (process, generation) = write(writer, &world).await;
    tell.send_replace(Some(generation));
    let asking = asking
        .into_iter()
        .map(|task| async { task.await.unwrap_or_default() });
    let told = together(asking).await?;
    let seen = told
        .iter()
        .flat_map(|one| one.seen.clone())
        .collect::<Vec<_>>();
    let in_force = told
        .into_iter()
        .flat_map(|one| one.in_force)
        .collect::<Vec<_>>();
    let nodes = world.nodes.len();
    let told = (seen, in_force);
    Ok(Finished::new(
        "config",
        process.into_calls(),
        told,
        move |_, (seen, in_force), _| {
            config::check_alike(in_force, nodes)?;
            config::check(seen, nodes, generation)
        },
    ))
}

/// Writes generation after generation; returns the last one, which is in the store if that took any in the end.
async fn write(
    mut process: Process<Generation, ()>,
    world: &World,
) -> (Process<Generation, ()>, u64) {
    let mut generation = 0;
    // The revision of the listener, where it is known.
    let mut known = Some(0);
    let mut until = None;
    loop {
        let last = !world.is_open();
        if last && until.is_none() {
            until = Some(world.healed().await);
        }
        if until.is_some_and(|until| world.clock.now() > until) {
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
        let invoked = world.clock.now();
        let request = change(generation, revision);
        let end = match process.store.txn(request).await {
            End::Done { at, output } if output.succeeded => {
                known = output.header.map(|header| header.revision);
                End::Done { at, output: () }
            }
            // A change whose fate was unknown came first.
            End::Done { at, .. } | End::Refused { at } => {
                known = None;
                End::Refused { at }
            }
            End::Unknown => {
                known = None;
                End::Unknown
            }
        };
        let done = matches!(end, End::Done { .. });
        process.note(invoked, Generation(generation), end);
        if last && done {
            return (process, generation);
        }
        process.pause(CHANGE_MS).await;
    }
}

fn key(kind: &str) -> String {
    format!("/skein/config/default/{kind}/jepsen")
}

/// The revision at which the listener was written last; 0 if it never was.
async fn revision(store: &Store) -> Option<i64> {
    let request = RangeRequest {
        key: key("Listener").into(),
        ..RangeRequest::default()
    };
    match store.range(request).await {
        End::Done { output, .. } => Some(output.kvs.first().map_or(0, |row| row.mod_revision)),
        _ => None,
    }
}

/// Both resources at once, if nobody changed them since `revision`.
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

/// What one node told.
#[derive(Debug, Default)]
struct Told {
    seen: Vec<Seen>,
    in_force: Vec<InForce>,
}

/// What it has in force, if it says so.
async fn in_force(at: usize, node: &Place) -> Option<InForce> {
    let address = SocketAddr::from((node.ip, ADMIN_PORT));
    let answer = http::get(address, "/config_dump").await.ok()?;
    let dump: Value = serde_json::from_slice(&answer.body).ok()?;
    let mut content = DefaultHasher::new();
    for part in ["resources", "refused"] {
        dump.get(part)?.to_string().hash(&mut content);
    }
    Some(InForce {
        node: at,
        revision: dump["config_revision"].as_u64()?,
        content: content.finish(),
    })
}

/// Asks one node's proxy over and over, until it answers by the last generation and the node says what it has in force.
async fn ask(at: usize, node: Place, world: World, last: told::Receiver<Option<u64>>) -> Told {
    let mut rng = world.dice(Workload::Config, 1 + at);
    let address = SocketAddr::from((node.ip, PORT));
    let Told {
        mut seen,
        in_force: mut told,
    } = Told::default();
    let mut deadline = None;
    loop {
        let start = node.starts.load(Ordering::Relaxed);
        let answer = http::get(address, "/").await;
        // An answer around a restart belongs to neither.
        let same = node.starts.load(Ordering::Relaxed) == start;
        if let Some(answer) = answer.ok().filter(|_| same) {
            let told = |name| answer.header(name).and_then(|value| value.parse().ok());
            let (listener, host) = (told(LISTENER), told(HOST));
            if listener.is_some() || host.is_some() {
                seen.push(Seen {
                    node: at,
                    start,
                    at: world.clock.now(),
                    // Half of a config that is there is told as such.
                    listener: listener.unwrap_or_default(),
                    host: host.unwrap_or_default(),
                });
            }
        }
        let known = *last.borrow();
        if let Some(last) = known {
            let now = world.clock.now();
            let deadline = *deadline.get_or_insert(now + FOLLOW_WITHIN);
            let there = seen.last().is_some_and(|seen| seen.listener == last);
            let end = if there {
                in_force(at, &node).await
            } else {
                None
            };
            told.extend(end);
            if end.is_some() || now > deadline {
                return Told {
                    seen,
                    in_force: told,
                };
            }
            sleep(Duration::from_millis(ASK_MS)).await;
        }
        if rng.random_ratio(1, ANSWERS) {
            told.extend(in_force(at, &node).await);
        }
        pause(&mut rng, ASK_MS).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::Ledger;

    #[tokio::test]
    async fn a_mesh_without_a_quorum_at_the_end_is_given_up_and_judged() {
        let ended = run(World::of_nobody()).await.expect("a history");
        let verdict = ended.judge(&Ledger::default());
        assert!(verdict.violation.is_some());
    }
}
