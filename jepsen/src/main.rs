//! Jepsen-style fault injection tests for Skein: clients record histories while a nemesis kills,
//! pauses and partitions nodes, and checkers search the histories for anomalies.
//!
//! This file enters the namespaces that isolate a run from the host, and dispatches the command.

mod builds;
mod checker;
mod client;
mod clock;
mod cluster;
mod disk;
mod edn;
mod elections;
mod history;
mod http;
mod nemesis;
mod network;
mod planted_bugs;
mod report;
mod run;
mod sweep;
mod timeline;
mod verdict;
mod workload;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::{Parser, Subcommand, ValueEnum};
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use nemesis::schedule::FaultKind;
use planted::Bug;
use workload::Workload;

/// Set in the process that runs inside the namespaces.
const ISOLATED: &str = "JEPSEN_APART";
/// How long an interrupted run may take to clean up, unless it is interrupted again.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// The list value that selects everything.
const ALL: &str = "all";

/// Runs Skein under injected faults and checks the histories of its clients
///
/// Exits with 0 if all guarantees held, with 1 if one was violated or could not be checked (the
/// table says which, and the output directory has the evidence), and with 2 if the test could not
/// run.
#[derive(Debug, Parser)]
#[command(after_help = "Examples:
  cargo run --release -p jepsen -- --time 10m --faults kill,partition --seed 7
  cargo run --release -p jepsen -- --faults none --workloads watch --nodes 5
  cargo run --release -p jepsen -- --faults none --latency 350ms
  cargo run --release -p jepsen -- crash-points --points 500")]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Arguments {
    /// How long the workloads run: 90s, 10m, 1h
    #[arg(long, default_value = "3m", value_parser = duration)]
    time: Duration,

    /// Faults to inject: `all`, `none`, or a list of kill, pause, partition, network, members,
    /// damage, compact, clock, disk-full, power, fsync, comeback, upgrade
    #[arg(long, default_value = ALL, value_name = "FAULT,…", value_parser = list::<FaultKind>)]
    faults: List<FaultKind>,

    /// A steady round-trip time between the nodes, such as 150ms or 350ms
    ///
    /// It lasts for the whole run, and faults add to it. With `--faults none`, any election after the
    /// start fails the run.
    #[arg(long, value_name = "ROUND_TRIP", value_parser = duration)]
    latency: Option<Duration>,

    /// Workloads to run: `all`, or a list of register, append, set, watch, lease, lock, config,
    /// serializable
    #[arg(long, default_value = ALL, value_name = "WORKLOAD,…", value_parser = list::<Workload>)]
    workloads: List<Workload>,

    /// The same seed gives the same schedule of faults and operations
    #[arg(long, default_value_t = 1)]
    seed: u64,

    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    program: PathBuf,

    /// A build of the next minor version, from `tests/next-version`, for the `upgrade` fault
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,

    /// Test the harness: enable one planted bug at a time and detect each within `--time` [bugs:
    /// all]
    ///
    /// Requires a binary built with `--features planted-bugs`. Exits with 1 if a bug escapes.
    #[arg(long, value_name = "BUG,…", num_args = 0.., value_delimiter = ',')]
    #[arg(value_parser = planted_bugs::bugs(), conflicts_with_all = ["faults", "workloads", "latency"])]
    planted: Option<Vec<Bug>>,

    /// Directory for histories, logs and the timeline [default: jepsen-results/UNIX_TIME-PID]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,

    #[command(subcommand)]
    command: Option<SweepCommand>,
}

/// The options that both sweeps share.
#[derive(Debug, clap::Args)]
pub(crate) struct SweepOptions {
    /// Test a random sample of this many points instead of all
    #[arg(long, value_name = "N")]
    points: Option<usize>,

    /// Seed for the sample of points and all other random choices
    #[arg(long, default_value_t = 1)]
    seed: u64,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    program: PathBuf,

    /// Directory for disks and logs [default: jepsen-results/UNIX_TIME-PID]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// The single-node sweeps.
#[derive(Debug, Subcommand)]
enum SweepCommand {
    /// Records one node's disk operations, then recovers its store from a simulated power loss at
    /// each point
    CrashPoints(sweep::crash_points::Options),
    /// Fails each of one node's writes and syncs in turn, then cuts the power and verifies the
    /// store
    FailingDisk(sweep::failing_disk::Options),
}

impl Arguments {
    fn sweep(&self) -> Option<&SweepOptions> {
        self.command.as_ref().map(|command| match command {
            SweepCommand::CrashPoints(options) => &options.sweep,
            SweepCommand::FailingDisk(options) => &options.sweep,
        })
    }

    /// Creates the output directory and returns its absolute path.
    fn output_dir(&self) -> anyhow::Result<PathBuf> {
        let out = self.sweep().map_or(&self.out, |sweep| &sweep.out);
        let dir = match out {
            Some(dir) => dir.clone(),
            None => {
                let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
                // The process id separates runs that start in the same second.
                let name = format!("{}-{}", now.as_secs(), std::process::id());
                PathBuf::from("jepsen-results").join(name)
            }
        };
        std::fs::create_dir_all(&dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        // Nodes are given absolute paths.
        Ok(dir.canonicalize()?)
    }
}

/// A list option: the named items, or all of them.
#[derive(Debug, Clone)]
pub(crate) struct List<T> {
    pub(crate) items: Vec<T>,
    /// Whether `all` was given, in which case unavailable items are skipped.
    pub(crate) is_all: bool,
}

fn list<T: ValueEnum>(text: &str) -> Result<List<T>, String> {
    let items = match text {
        ALL => Ok(T::value_variants().to_vec()),
        "none" => Ok(Vec::new()),
        _ => text
            .split(',')
            .map(|name| T::from_str(name, false).map_err(|_| unknown_value::<T>(name)))
            .collect(),
    };
    Ok(List {
        items: items?,
        is_all: text == ALL,
    })
}

fn unknown_value<T: ValueEnum>(name: &str) -> String {
    let known = T::value_variants().iter();
    let known = known.filter_map(ValueEnum::to_possible_value);
    let known: Vec<String> = known.map(|value| value.get_name().to_owned()).collect();
    format!(
        "unknown value `{name}`; expected {ALL}, none, or any of {}",
        known.join(", ")
    )
}

fn duration(text: &str) -> Result<Duration, String> {
    match proxy_config::parse_duration(text) {
        Ok(Duration::ZERO) => Err("expected a duration above zero, such as 90s".to_owned()),
        parsed => parsed.map_err(|error| error.to_string()),
    }
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let ended = match std::env::var_os(ISOLATED) {
        None => run_on_host(&arguments),
        Some(_) => run_isolated(arguments),
    };
    ended.unwrap_or_else(|error| {
        report::print_line(&format!("error: {error:#}"));
        ExitCode::from(2)
    })
}

/// The part that runs outside the namespaces.
fn run_on_host(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let program = arguments
        .sweep()
        .map_or(&arguments.program, |sweep| &sweep.program);
    builds::refresh(program, arguments.planted.is_some())?;
    match arguments.planted {
        Some(_) => planted_bugs::run(arguments),
        None => run_in_namespaces(),
    }
}

/// Re-executes this program in new network and PID namespaces. Everything in them exits with it,
/// and it exits with this process.
#[tokio::main(flavor = "current_thread")]
async fn run_in_namespaces() -> anyhow::Result<ExitCode> {
    let mut interrupts = signal(SignalKind::interrupt())?;
    let mut command = Command::new("setpriv");
    command.args(["--pdeathsig", "KILL", "unshare", "--net", "--pid", "--fork"]);
    command.args(["--kill-child", "--mount-proc"]);
    if !rustix::process::geteuid().is_root() {
        command.arg("--map-root-user");
    }
    let executable = std::env::current_exe()?;
    command.arg(executable).args(std::env::args_os().skip(1));
    let child = command.env(ISOLATED, "1").spawn();
    let mut child = child.context("cannot run setpriv; install util-linux")?;
    // Both processes receive an interrupt, and the child needs time to save the nodes' disks.
    let aborted = async {
        interrupts.recv().await;
        timeout(CLEANUP_TIMEOUT, interrupts.recv()).await
    };
    let status = tokio::select! {
        status = child.wait() => status?,
        _ = aborted => anyhow::bail!("interrupted; the nodes' disks may be lost"),
    };
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(2)))
}

/// Single-threaded, to leave the cores to the nodes. The nodes must not outlive this thread.
#[tokio::main(flavor = "current_thread")]
async fn run_isolated(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let dir = arguments.output_dir()?;
    let run = async {
        match &arguments.command {
            Some(SweepCommand::CrashPoints(options)) => {
                sweep::crash_points::run(options, &dir).await
            }
            Some(SweepCommand::FailingDisk(options)) => {
                sweep::failing_disk::run(options, &dir).await
            }
            None => run::run(&arguments, &dir).await,
        }
    };
    tokio::select! {
        passed = run => Ok(ExitCode::from(u8::from(!passed?))),
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            anyhow::bail!("interrupted; the logs so far are in {}", dir.display())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_parsed_and_validated() {
        let parse = |text: &str| Arguments::try_parse_from(text.split(' '));
        let some = parse("jepsen --time 2m --faults kill,disk-full --workloads set").unwrap();
        assert_eq!(some.time, Duration::from_secs(120));
        assert_eq!(some.faults.items, [FaultKind::Kill, FaultKind::DiskFull]);
        assert_eq!(some.workloads.items, [Workload::Set]);
        let distant = parse("jepsen --latency 0.35s").unwrap();
        assert_eq!(distant.latency, Some(Duration::from_millis(350)));
        let all = parse("jepsen").unwrap();
        assert_eq!(all.faults.items.len(), FaultKind::value_variants().len());
        assert!(
            parse("jepsen --faults none")
                .unwrap()
                .faults
                .items
                .is_empty()
        );
        for wrong in ["--time 5", "--time 0s", "--faults flood", "--nodes 2"] {
            assert!(parse(&format!("jepsen {wrong}")).is_err(), "{wrong}");
        }
    }
}
