//! Write unavailability after the leader is killed or terminated.
//!
//! A put starts every few milliseconds, round-robin over the surviving members, without waiting for
//! earlier ones. Client timeouts and back-off therefore do not affect the result.

use std::time::{Duration, Instant};

use anyhow::Context;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use crate::leader::put;
use crate::store::connect;

/// The time between puts.
const PERIOD: Duration = Duration::from_millis(10);
/// The measurement fails after this long without a successful put.
const TIMEOUT: Duration = Duration::from_secs(20);
/// How long writes are observed after a graceful termination.
const OBSERVATION_TIME: Duration = Duration::from_secs(5);

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses of the surviving members, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// Process id of the leader
    #[arg(long)]
    leader: i32,
    /// `kill` measures the time to the first successful put; `term` the longest gap between
    /// successful puts, since the leader keeps serving briefly
    #[arg(long, value_enum)]
    signal: SignalKind,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum SignalKind {
    Kill,
    Term,
}

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let mut channels = Vec::new();
    for endpoint in &arguments.endpoints {
        let channel = connect(endpoint).await?;
        put(&channel).await?;
        channels.push(channel);
    }
    let leader = Pid::from_raw(arguments.leader).context("no process has id 0")?;
    let (signal, watched) = match arguments.signal {
        SignalKind::Kill => (Signal::KILL, Duration::ZERO),
        SignalKind::Term => (Signal::TERM, OBSERVATION_TIME),
    };
    let signalled = Instant::now();
    kill_process(leader, signal)?;
    let (mut succeeded, mut longest, mut failed) = (signalled, Duration::ZERO, 0);
    let mut ticks = tokio::time::interval(PERIOD);
    let mut puts = JoinSet::new();
    let mut round_robin = channels.iter().cycle();
    loop {
        tokio::select! {
            Some(put) = puts.join_next(), if !puts.is_empty() => match put? {
                Ok(()) => {
                    longest = longest.max(succeeded.elapsed());
                    succeeded = Instant::now();
                    if signalled.elapsed() >= watched {
                        let longest = longest.as_secs_f64() * 1e3;
                        return Ok(json!({ "without_writes_ms": longest, "failed": failed }));
                    }
                }
                Err(_) => failed += 1,
            },
            _ = ticks.tick() => {
                anyhow::ensure!(
                    succeeded.elapsed() < TIMEOUT,
                    "no put succeeded in {TIMEOUT:?}"
                );
                let channel = round_robin.next().context("no surviving endpoint")?.clone();
                puts.spawn(async move { put(&channel).await });
            }
        }
    }
}
