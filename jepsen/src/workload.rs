//! The workloads: what clients do while the nemesis injects faults.
//!
//! This module has what they share: node selection, pacing and seeded randomness. Each workload
//! runs until its time is up, waits for the cluster to heal, does final reads of everything that it
//! wrote, and returns its history.

mod append;
mod config;
mod counter;
mod lease;
mod lock;
mod register;
mod rollout;
mod serializable;
mod set;
mod watch;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32};
use std::time::Duration;

use parking_lot::Mutex;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_client::{Client, ClientOptions};
use tokio::sync;
use tokio::time::sleep;

use crate::access::{Access, Cli};
use crate::client::{Ledger, RecordingClient};
use crate::clock::Clock;
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;

/// Longer than an election, and short enough that many calls overlap a fault.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The time limit for the final reads. A healthy cluster needs seconds, a busy machine a minute.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// The time limit for the final reads if the cluster did not recover.
const UNHEALTHY_FINAL_READ_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 60 });

/// The delay between attempts of a final read.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// A workload, as named on the command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum Workload {
    /// Reads, writes, deletes and compare-and-set of single keys
    Register,
    /// Transactions that append to lists and read them
    Append,
    /// Elements that must never be lost once added
    Set,
    /// Watchers of all keys, on every node
    Watch,
    /// Keys that must live as long as their lease
    Lease,
    /// Locks that must have one holder at a time
    Lock,
    /// Config changes that every node must apply atomically
    Config,
    /// Serializable reads from each node's local state
    Serializable,
    /// Staged and confirmed config changes, of which the bad ones must revert
    Rollout,
    /// Increments, each of which must count exactly once
    Counter,
}

/// What clients know about a node.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    pub(crate) ip: Ipv4Addr,
    /// The number of times that it was started.
    pub(crate) starts: Arc<AtomicU32>,
    /// The path of its log.
    pub(crate) log: Arc<Path>,
}

/// The state shared by all clients.
#[derive(Clone)]
pub(crate) struct TestContext {
    pub(crate) clock: Clock,
    pub(crate) seed: u64,
    pub(crate) access: Access,
    pub(crate) cli: Cli,
    pub(crate) nodes: Arc<[NodeInfo]>,
    /// The spare node, which is a member at times.
    pub(crate) spare: Option<NodeInfo>,
    /// Whether the spare node is currently a member.
    pub(crate) has_grown: Arc<AtomicBool>,
    /// No new operations start after this time.
    pub(crate) until: Duration,
    /// Multiplies the pauses between a client's operations.
    pub(crate) slowdown: u64,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    /// The highest revision that may have been compacted.
    pub(crate) compacted: Arc<AtomicI64>,
    /// Set once all faults are healed, to whether the cluster recovered.
    pub(crate) healed: sync::watch::Receiver<Option<bool>>,
}

/// One client: its connection, random generator and history.
pub(crate) struct Process<I, O> {
    pub(crate) store: RecordingClient,
    /// A client of all nodes, for final reads when its own node does not respond.
    any_node: RecordingClient,
    pub(crate) rng: SmallRng,
    /// A separate generator for pauses, whose number depends on timing and must not affect the
    /// operations.
    pace: SmallRng,
    slowdown: u64,
    /// Its index among the clients of its workload.
    pub(crate) client: u32,
    /// The number of clients in its workload.
    count: u32,
    /// Its process number in the history, which changes after every unknown outcome.
    number: u32,
    values_generated: u64,
    calls: Vec<Call<I, O>>,
}

impl Workload {
    /// Runs the workload to completion.
    pub(crate) async fn run(self, context: TestContext) -> anyhow::Result<WorkloadResult> {
        match self {
            Self::Register => register::run(context).await,
            Self::Append => append::run(context).await,
            Self::Set => set::run(context).await,
            Self::Watch => watch::run(context).await,
            Self::Lease => lease::run(context).await,
            Self::Lock => lock::run(context).await,
            Self::Config => config::run(context).await,
            Self::Serializable => serializable::run(context).await,
            Self::Counter => counter::run(context).await,
            Self::Rollout => rollout::run(context).await,
        }
    }
}

impl TestContext {
    /// Whether new operations may still start.
    pub(crate) fn is_running(&self) -> bool {
        self.clock.now() < self.until
    }

    /// Waits until all faults are healed, and returns the deadline for final reads. The cluster may
    /// still have no quorum.
    pub(crate) async fn healed(&self) -> Duration {
        let mut healed = self.healed.clone();
        // The sender is dropped only when the run ends.
        let healed = healed.wait_for(Option::is_some).await;
        let is_healthy = healed.is_ok_and(|healthy| *healthy == Some(true));
        self.clock.now()
            + if is_healthy {
                FINAL_READ_TIMEOUT
            } else {
                UNHEALTHY_FINAL_READ_TIMEOUT
            }
    }

    /// Waits briefly after a failed call, which can happen on a busy machine. Returns false once
    /// the deadline has passed.
    pub(crate) async fn should_retry(&self, until: Duration) -> bool {
        sleep(RETRY_DELAY).await;
        self.clock.now() < until
    }

    /// A client of these nodes.
    pub(crate) fn store(&self, nodes: &[NodeInfo]) -> anyhow::Result<RecordingClient> {
        let endpoints = nodes.iter().map(|node| format!("{}:2379", node.ip));
        let options = ClientOptions {
            deadline: CALL_TIMEOUT,
            ..self.access.client_options()
        };
        let client = Client::new(endpoints, options)?;
        Ok(RecordingClient::new(
            client,
            self.clock,
            Arc::clone(&self.ledger),
        ))
    }

    /// Creates a workload's clients. Each is bound to one node, except the last, which uses all.
    pub(crate) fn processes<I, O>(
        &self,
        workload: Workload,
        count: usize,
    ) -> anyhow::Result<Vec<Process<I, O>>> {
        let process = |client: usize| {
            let at = client % self.nodes.len();
            let nodes = match client + 1 == count {
                true => &self.nodes[..],
                false => &self.nodes[at..=at],
            };
            let number = u32::try_from(client)?;
            Ok(Process {
                store: self.store(nodes)?,
                any_node: self.store(&self.nodes)?,
                rng: self.rng(workload, client),
                pace: self.rng(workload, 500 + client),
                slowdown: self.slowdown,
                client: number,
                count: u32::try_from(count)?,
                number,
                values_generated: 0,
                calls: Vec::new(),
            })
        };
        (0..count).map(process).collect()
    }

    /// A client's own random generator, which is the same in every run with this seed.
    pub(crate) fn rng(&self, workload: Workload, client: usize) -> SmallRng {
        let stream = workload as u64 * 1_000 + client as u64;
        SmallRng::seed_from_u64(self.seed.wrapping_mul(1_000_003).wrapping_add(stream))
    }
}

impl<I, O> Process<I, O> {
    /// A value that no client of this workload has used before.
    pub(crate) fn unique_value(&mut self) -> u64 {
        self.values_generated += 1;
        self.values_generated * u64::from(self.count) + u64::from(self.client)
    }

    /// Records a completed call.
    pub(crate) fn record(&mut self, invoked: Duration, input: I, end: Completion<O>) {
        let process = self.number;
        if matches!(end, Completion::Unknown) {
            self.number += self.count;
        }
        self.calls.push(Call {
            process,
            invoked,
            input,
            completion: end,
        });
    }

    /// Whether a failed final read may be retried. Retries go to any node.
    pub(crate) async fn should_retry(&mut self, context: &TestContext, until: Duration) -> bool {
        self.store = self.any_node.clone();
        context.should_retry(until).await
    }

    /// Sleeps for a random time with this mean, in milliseconds.
    pub(crate) async fn pause(&mut self, millis: u64) {
        pause(&mut self.pace, millis * self.slowdown).await;
    }

    /// This client's history.
    pub(crate) fn into_calls(self) -> Vec<Call<I, O>> {
        self.calls
    }
}

/// Sleeps for a random time with this mean, in milliseconds.
pub(crate) async fn pause(rng: &mut SmallRng, millis: u64) {
    sleep(Duration::from_millis(rng.random_range(0..=2 * millis))).await;
}

/// Runs tasks concurrently and collects their results.
pub(crate) async fn join_all<T: Send + 'static>(
    tasks: impl IntoIterator<Item = impl Future<Output = T> + Send + 'static>,
) -> anyhow::Result<Vec<T>> {
    let tasks: Vec<_> = tasks.into_iter().map(tokio::spawn).collect();
    let mut all = Vec::with_capacity(tasks.len());
    for task in tasks {
        all.push(task.await?);
    }
    Ok(all)
}

#[cfg(test)]
impl TestContext {
    /// A context whose time is up, with one node that never responds.
    fn unreachable() -> Self {
        let node = NodeInfo {
            ip: Ipv4Addr::BROADCAST,
            starts: Arc::default(),
            log: Path::new("/dev/null").into(),
        };
        Self {
            clock: Clock::start(),
            seed: 1,
            access: Access::default(),
            cli: Cli::default(),
            nodes: Arc::new([node]),
            spare: None,
            has_grown: Arc::default(),
            until: Duration::ZERO,
            slowdown: 1,
            ledger: Arc::default(),
            compacted: Arc::default(),
            healed: sync::watch::channel(Some(false)).1,
        }
    }
}
