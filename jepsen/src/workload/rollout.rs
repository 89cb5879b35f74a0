//! The roll-out workload: good, bad, confirmed and unconfirmed changes, one at a time, while every
//! node's proxy gets requests.
//!
//! Each change makes one VirtualHost respond with a new generation number. The policy reverts a
//! stage that cannot be judged, so every roll-out must end without an operator.

mod operator;

use std::net::SocketAddr;
use std::time::Duration;

use rand::seq::SliceRandom;
use tokio::sync::watch;

use super::{Process, TestContext, Workload, pause};
use crate::checker::rollout::{self, ChangeKind, Observed, Operation, Served};
use crate::clock::Clock;
use crate::edn::Edn;
use crate::history::Completion;
use crate::http;
use crate::verdict::WorkloadResult;
use operator::{Operator, PORT};

/// The mean time between roll-outs. The `config` workload can write only then.
const IDLE_MS: u64 = 2500;
/// The mean time between polls of the roll-out's status.
const POLL_MS: u64 = 200;
/// The mean time between requests to each node's proxy.
const REQUEST_MS: u64 = 40;
/// How long nodes may take to apply the last config after the last roll-out has ended.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(60);

impl Edn<u64> for Operation {
    fn name(&self) -> &'static str {
        match self {
            Self::Apply(_, ChangeKind::Good) => "apply-good",
            Self::Apply(_, ChangeKind::Bad) => "apply-bad",
            Self::Apply(_, ChangeKind::Confirmed) => "apply-confirmed",
            Self::Apply(_, ChangeKind::Unconfirmed) => "apply-unconfirmed",
            Self::Confirm(_) => "confirm",
        }
    }

    fn value(&self, version: Option<&u64>) -> String {
        let (Self::Apply(generation, _) | Self::Confirm(generation)) = self;
        let version = version.map_or_else(|| "nil".to_owned(), u64::to_string);
        format!("[{generation} {version}]")
    }
}

pub(super) async fn run(context: TestContext) -> anyhow::Result<WorkloadResult> {
    let mut writers = context.processes(Workload::Rollout, 1)?;
    let mut writer = writers.pop().expect("one writer was created");
    let nodes = context.nodes.len();
    let (sender, last) = watch::channel(None);
    let poll = |node| tokio::spawn(poll_proxy(node, context.clone(), last.clone()));
    let pollers: Vec<_> = (0..nodes).map(poll).collect();
    let mut observed = write(&mut writer, &context).await;
    sender.send_replace(Some(observed.final_generation()));
    for poller in pollers {
        observed.served.extend(poller.await?);
    }
    Ok(WorkloadResult::new(
        "rollout",
        writer.into_calls(),
        observed,
        move |calls, observed, _| rollout::check(calls, observed, nodes),
    ))
}

/// Rolls out successive generations, and waits for the last roll-out to end.
async fn write(process: &mut Process<Operation, u64>, context: &TestContext) -> Observed {
    let mut operator = Operator::new(process.store.clone());
    while context.is_running() && !operator.set_up().await {
        process.pause(POLL_MS).await;
    }
    let (mut kinds, mut was_accepted) = (Vec::new(), false);
    while context.is_running() {
        if kinds.is_empty() {
            // Dealt from a shuffled deck, so that a short run has every kind.
            use ChangeKind::{Bad, Confirmed, Good, Unconfirmed};
            kinds = vec![Good, Good, Bad, Bad, Confirmed, Unconfirmed];
            kinds.shuffle(&mut process.rng);
        }
        let kind = kinds.pop().expect("the deck was refilled");
        was_accepted |= change(process, &mut operator, context.clock, kind).await;
        while context.is_running() && !operator.is_idle().await {
            process.pause(POLL_MS).await;
        }
        operator.read_history().await;
        process.pause(IDLE_MS).await;
    }
    let until = context.healed().await;
    // A run has time for only a few changes, and the faults may have refused them all. The healed
    // cluster must then accept one.
    while !was_accepted && context.should_retry(until).await {
        was_accepted = operator.is_idle().await
            && operator.set_up().await
            && change(process, &mut operator, context.clock, ChangeKind::Good).await;
    }
    while !(operator.is_idle().await && operator.read_history().await) {
        if !context.should_retry(until).await {
            break;
        }
    }
    operator.into_observed()
}

/// Starts the roll-out of a new generation, and returns whether it was accepted.
async fn change(
    process: &mut Process<Operation, u64>,
    operator: &mut Operator,
    clock: Clock,
    kind: ChangeKind,
) -> bool {
    let (generation, invoked) = (process.unique_value(), clock.now());
    let end = operator.apply(generation, kind).await;
    process.record(invoked, Operation::Apply(generation, kind), end.clone());
    let Completion::Ok { output, .. } = end else {
        return false;
    };
    if kind == ChangeKind::Confirmed {
        process.pause(POLL_MS).await;
        let invoked = clock.now();
        let end = operator.confirm(output).await;
        process.record(invoked, Operation::Confirm(generation), end);
    }
    true
}

/// Sends requests to one node's proxy until it serves the last generation.
async fn poll_proxy(
    node: usize,
    context: TestContext,
    last: watch::Receiver<Option<u64>>,
) -> Vec<Served> {
    let mut rng = context.rng(Workload::Rollout, 1 + node);
    let address = SocketAddr::from((context.nodes[node].ip, PORT));
    let mut served: Vec<Served> = Vec::new();
    let mut deadline = None;
    loop {
        let expected = *last.borrow();
        let response = http::get(address, "/").await.ok();
        let at = context.clock.now();
        // Until the first change, the response is a 404 or that of the `config` workload.
        let generation = response.map(|it| String::from_utf8_lossy(&it.body).parse().unwrap_or(0));
        if let Some(generation) = generation
            && served.last().is_none_or(|it| it.generation != generation)
        {
            served.push(Served {
                node,
                at,
                generation,
            });
        }
        if expected.is_some()
            && (generation == expected || at > *deadline.get_or_insert(at + PROPAGATION_TIMEOUT))
        {
            return served;
        }
        pause(&mut rng, REQUEST_MS).await;
    }
}
