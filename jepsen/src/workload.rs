//! The workloads: what clients do while things go wrong.
//!
//! Owns what all of them share: who is asked, at what pace, by which dice, until when. Each workload
//! goes on until its time is over, waits until the mesh is healed, looks once more at all that it
//! wrote, and leaves its history to be judged. Never causes a fault.

mod append;
mod config;
mod lease;
mod lock;
mod register;
mod serializable;
mod set;
mod watch;

use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU32};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use store_client::{Client, ClientOptions};
use tokio::sync::watch as told;
use tokio::time::sleep;

use crate::client::{Ledger, RecordingClient};
use crate::clock::Clock;
use crate::history::{Call, Completion};
use crate::verdict::WorkloadResult;

/// How long a call may take. Longer than an election, and short enough that many calls meet a fault.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a workload may look once more at what it wrote. A mesh that is whole needs seconds, a busy
/// machine a minute.
const FINAL_READ_TIMEOUT: Duration = Duration::from_secs(300);
/// The same where the mesh is not whole: whoever answers does so at once.
const UNHEALTHY_FINAL_READ_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 1 } else { 60 });

/// Between two tries of that.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// What clients do, as the command line names it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, clap::ValueEnum)]
pub(crate) enum Workload {
    /// Reads, writes, deletes and compare-and-set of single keys
    Register,
    /// Transactions that append to lists and read them
    Append,
    /// Elements that must stay once they are in
    Set,
    /// Watchers of everything, on every node
    Watch,
    /// Keys that live as long as their lease
    Lease,
    /// Locks with one holder at a time
    Lock,
    /// Config that is applied whole, on every node
    Config,
    /// Reads of each node's own copy
    Serializable,
}

/// A node, as clients know it.
#[derive(Debug, Clone)]
pub(crate) struct NodeInfo {
    pub(crate) ip: Ipv4Addr,
    /// How often it was started.
    pub(crate) starts: Arc<AtomicU32>,
    /// What it says.
    pub(crate) log: Arc<Path>,
}

/// What every client knows.
#[derive(Clone)]
pub(crate) struct TestContext {
    pub(crate) clock: Clock,
    pub(crate) seed: u64,
    pub(crate) nodes: Arc<[NodeInfo]>,
    /// One more, which is a member from time to time …
    pub(crate) spare: Option<NodeInfo>,
    /// … and whether it is one now.
    pub(crate) has_grown: Arc<AtomicBool>,
    /// Nobody begins anything new after it.
    pub(crate) until: Duration,
    pub(crate) ledger: Arc<Mutex<Ledger>>,
    /// How far history may be compacted by now.
    pub(crate) compacted: Arc<AtomicI64>,
    /// Says once that all faults are over, and whether the mesh is whole then.
    pub(crate) healed: told::Receiver<Option<bool>>,
}

/// One client: whom it asks, its dice, and what it saw.
pub(crate) struct Process<I, O> {
    pub(crate) store: RecordingClient,
    /// For when that one does not answer.
    any_node: RecordingClient,
    pub(crate) rng: SmallRng,
    /// For pauses alone: how many there are is a matter of time, and what it asks must not be.
    pace: SmallRng,
    /// Its place among the clients of its workload.
    pub(crate) client: u32,
    /// How many of them there are.
    count: u32,
    /// Its number in histories: a new one after every call whose fate is unknown.
    number: u32,
    values_generated: u64,
    calls: Vec<Call<I, O>>,
}

impl Workload {
    /// Runs it to its end.
    pub(crate) async fn run(self, world: TestContext) -> anyhow::Result<WorkloadResult> {
        match self {
            Self::Register => register::run(world).await,
            Self::Append => append::run(world).await,
            Self::Set => set::run(world).await,
            Self::Watch => watch::run(world).await,
            Self::Lease => lease::run(world).await,
            Self::Lock => lock::run(world).await,
            Self::Config => config::run(world).await,
            Self::Serializable => serializable::run(world).await,
        }
    }
}

impl TestContext {
    /// Whether there is time for something new.
    pub(crate) fn is_running(&self) -> bool {
        self.clock.now() < self.until
    }

    /// Waits until all faults are over; returns until when anybody may ask, for the mesh may have no
    /// quorum even then.
    pub(crate) async fn healed(&self) -> Duration {
        let mut healed = self.healed.clone();
        // Whoever would say it is gone only when the run is, too.
        let healed = healed.wait_for(Option::is_some).await;
        let is_healthy = healed.is_ok_and(|healthy| *healthy == Some(true));
        self.clock.now()
            + if is_healthy {
                FINAL_READ_TIMEOUT
            } else {
                UNHEALTHY_FINAL_READ_TIMEOUT
            }
    }

    /// Waits a moment after a call that failed, for one may be lost on a busy machine. False if it is too
    /// late for another: the mesh has no quorum.
    pub(crate) async fn should_retry(&self, until: Duration) -> bool {
        sleep(RETRY_DELAY).await;
        self.clock.now() < until
    }

    /// A client of these nodes.
    pub(crate) fn store(&self, nodes: &[NodeInfo]) -> anyhow::Result<RecordingClient> {
        let endpoints = nodes.iter().map(|node| format!("{}:2379", node.ip));
        let options = ClientOptions {
            deadline: CALL_TIMEOUT,
            ..ClientOptions::default()
        };
        let client = Client::new(endpoints, options)?;
        Ok(RecordingClient::new(
            client,
            self.clock,
            Arc::clone(&self.ledger),
        ))
    }

    /// So many clients of a workload. Each is bound to one node, but the last one knows all.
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
                client: number,
                count: u32::try_from(count)?,
                number,
                values_generated: 0,
                calls: Vec::new(),
            })
        };
        (0..count).map(process).collect()
    }

    /// The dice of one client: its own, and the same in every run with this seed.
    pub(crate) fn rng(&self, workload: Workload, client: usize) -> SmallRng {
        let own = workload as u64 * 1_000 + client as u64;
        SmallRng::seed_from_u64(self.seed.wrapping_mul(1_000_003).wrapping_add(own))
    }
}

impl<I, O> Process<I, O> {
    /// A number that no client of the workload has drawn before.
    pub(crate) fn unique_value(&mut self) -> u64 {
        self.values_generated += 1;
        self.values_generated * u64::from(self.count) + u64::from(self.client)
    }

    /// Notes a call that ended.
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

    /// Whether a last look that failed may be tried again. From then on any node is asked.
    pub(crate) async fn should_retry(&mut self, world: &TestContext, until: Duration) -> bool {
        self.store = self.any_node.clone();
        world.should_retry(until).await
    }

    /// Waits for a random time of so many milliseconds on average.
    pub(crate) async fn pause(&mut self, millis: u64) {
        pause(&mut self.pace, millis).await;
    }

    /// What it saw.
    pub(crate) fn into_calls(self) -> Vec<Call<I, O>> {
        self.calls
    }
}

/// Waits for a random time of so many milliseconds on average.
pub(crate) async fn pause(rng: &mut SmallRng, millis: u64) {
    sleep(Duration::from_millis(rng.random_range(0..=2 * millis))).await;
}

/// Runs tasks at the same time, and gathers what they return.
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
    /// One whose time is over, with a node that never answers.
    fn unreachable() -> Self {
        let node = NodeInfo {
            ip: Ipv4Addr::BROADCAST,
            starts: Arc::default(),
            log: Path::new("/dev/null").into(),
        };
        Self {
            clock: Clock::start(),
            seed: 1,
            nodes: Arc::new([node]),
            spare: None,
            has_grown: Arc::default(),
            until: Duration::ZERO,
            ledger: Arc::default(),
            compacted: Arc::default(),
            healed: told::channel(Some(false)).1,
        }
    }
}
