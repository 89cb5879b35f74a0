//! Skein under faults, after Jepsen's method: clients write down what they see while nodes are killed,
//! paused and cut off, and checkers say whether any promise was broken.
//!
//! Owns the arguments, and the namespaces in which a run is apart from the host. The run itself is `run`.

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

/// Set where the program runs apart from the host.
const ISOLATED: &str = "JEPSEN_APART";
/// How long an interrupted run may take to end, unless there is a second interrupt.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);
/// Told instead of a list.
const ALL: &str = "all";

/// Runs Skein under faults and judges what its clients saw
///
/// Exits with 0 if every promise was kept, with 1 if one was broken (the table says which, the folder
/// holds what shows it), and with 2 if there was no run.
#[derive(Debug, Parser)]
#[command(after_help = "Examples:
  cargo run --release -p jepsen -- --time 10m --faults kill,partition --seed 7
  cargo run --release -p jepsen -- --faults none --workloads watch --nodes 5
  cargo run --release -p jepsen -- --faults none --latency 350ms
  cargo run --release -p jepsen -- crash-points --points 500")]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Arguments {
    /// How long the workloads go on: 90s, 10m, 1h
    #[arg(long, default_value = "3m", value_parser = duration)]
    time: Duration,

    /// What goes wrong: `all`, `none`, or some of kill, pause, partition, network, members, damage, compact,
    /// clock, disk-full, power, fsync, comeback, upgrade
    #[arg(long, default_value = ALL, value_name = "FAULT,…", value_parser = list::<FaultKind>)]
    faults: List<FaultKind>,

    /// A steady round-trip time between the nodes, such as 150ms or 350ms
    ///
    /// It lasts for the whole run, and faults add to it. With `--faults none`, any election after the
    /// start fails the run.
    #[arg(long, value_name = "ROUND_TRIP", value_parser = duration)]
    latency: Option<Duration>,

    /// What clients do: `all`, or some of register, append, set, watch, lease, lock, config,
    /// serializable
    #[arg(long, default_value = ALL, value_name = "WORKLOAD,…", value_parser = list::<Workload>)]
    workloads: List<Workload>,

    /// The same seed gives the same schedule of faults and operations
    #[arg(long, default_value_t = 1)]
    seed: u64,

    /// How many nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    nodes: u8,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    program: PathBuf,

    /// A build of the next minor version, which `tests/next-version` makes: for the fault `upgrade`
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,

    /// Show that the harness can see: plant one bug after the other into the program, and find each
    /// within `--time` [bugs: all]
    ///
    /// Needs a program built with `--features planted-bugs`. Exits with 1 if one escapes.
    #[arg(long, value_name = "BUG,…", num_args = 0.., value_delimiter = ',')]
    #[arg(value_parser = planted_bugs::bugs(), conflicts_with_all = ["faults", "workloads", "latency"])]
    planted: Option<Vec<Bug>>,

    /// Where histories, logs and the timeline go [default: jepsen-results/SECONDS-PROCESS, by the clock]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,

    #[command(subcommand)]
    instead: Option<SweepCommand>,
}

/// How every point of one node's life is tried.
#[derive(Debug, clap::Args)]
pub(crate) struct SweepOptions {
    /// So many points, drawn by the seed, instead of all
    #[arg(long, value_name = "N")]
    points: Option<usize>,

    /// Decides which points are tried, and whatever else is left to chance
    #[arg(long, default_value_t = 1)]
    seed: u64,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    program: PathBuf,

    /// Where disks and logs are left [default: jepsen-results/SECONDS-PROCESS, by the clock]
    #[arg(long, value_name = "DIR")]
    out: Option<PathBuf>,
}

/// Another way to break things.
#[derive(Debug, Subcommand)]
enum SweepCommand {
    /// Records what one node does to its disk, and opens its store on what a power loss may leave at
    /// each point of that
    CrashPoints(sweep::crash_points::Options),
    /// Lets each write and each sync of one node fail in turn, then takes its power, and looks what is there
    FailingDisk(sweep::failing_disk::Options),
}

impl Arguments {
    fn sweep(&self) -> Option<&SweepOptions> {
        self.instead.as_ref().map(|command| match command {
            SweepCommand::CrashPoints(options) => &options.sweep,
            SweepCommand::FailingDisk(options) => &options.sweep,
        })
    }

    /// Where results go, made if it was missing.
    fn output_dir(&self) -> anyhow::Result<PathBuf> {
        let out = self.sweep().map_or(&self.out, |sweep| &sweep.out);
        let dir = match out {
            Some(dir) => dir.clone(),
            None => {
                let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH)?;
                // Two that begin in the same second do not meet.
                let name = format!("{}-{}", now.as_secs(), std::process::id());
                PathBuf::from("jepsen-results").join(name)
            }
        };
        std::fs::create_dir_all(&dir).with_context(|| format!("cannot make {}", dir.display()))?;
        // Nodes are told whole paths.
        Ok(dir.canonicalize()?)
    }
}

/// What was named, or all there is.
#[derive(Debug, Clone)]
pub(crate) struct List<T> {
    pub(crate) items: Vec<T>,
    /// It was asked for as a whole: what cannot be is left out.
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
    let known: Vec<String> = known.map(|item| item.get_name().to_owned()).collect();
    format!("`{name}` is none of {ALL}, none, {}", known.join(", "))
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

/// What is done on the host.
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

/// Runs this very program again where it has a network and processes of its own. All of them end
/// with it, and it ends with this one.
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
    // An interrupt is for both, and the other one has disks to put away then.
    let aborted = async {
        interrupts.recv().await;
        timeout(CLEANUP_TIMEOUT, interrupts.recv()).await
    };
    let status = tokio::select! {
        status = child.wait() => status?,
        _ = aborted => anyhow::bail!("interrupted; the disks of the nodes may be lost"),
    };
    let code = status.code().and_then(|code| u8::try_from(code).ok());
    Ok(ExitCode::from(code.unwrap_or(2)))
}

/// One thread: the cores belong to the nodes. It also is the one that the nodes may not outlive.
#[tokio::main(flavor = "current_thread")]
async fn run_isolated(arguments: Arguments) -> anyhow::Result<ExitCode> {
    let dir = arguments.output_dir()?;
    let run = async {
        match &arguments.instead {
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
            anyhow::bail!("interrupted; {} has the logs so far", dir.display())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_say_what_they_mean() {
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
