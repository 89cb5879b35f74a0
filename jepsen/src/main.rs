//! Jepsen-style fault injection tests for Skein: clients record histories while a nemesis kills,
//! pauses and partitions nodes, and checkers search the histories for anomalies.
//!
//! This file enters the namespaces that isolate a run from the host, and dispatches the command.

mod access;
mod builds;
mod checker;
mod cli;
mod client;
mod clock;
mod cluster;
mod console;
mod disk;
mod edn;
mod elections;
mod history;
mod http;
mod liveness;
mod nemesis;
mod network;
mod planted_bugs;
mod preload;
mod report;
mod results;
mod run;
mod simulation;
mod sweep;
mod timeline;
mod verdict;
mod workload;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::Parser;
// Only its features are needed.
use shared_features as _;
use tokio::process::Command;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::timeout;

use cli::{Arguments, Mode};

/// Set in the process that runs inside the namespaces.
const ISOLATED: &str = "JEPSEN_APART";
/// How long an interrupted run may take to clean up, unless it is interrupted again.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(30);

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    let ended = match (&arguments.command, std::env::var_os(ISOLATED)) {
        (Some(Mode::Simulate(options)), _) => simulation::run(options),
        (_, None) => run_on_host(&arguments),
        (_, Some(_)) => run_isolated(arguments),
    };
    ended.unwrap_or_else(|error| {
        console::print_line(&format!("error: {error:#}"));
        ExitCode::from(2)
    })
}

/// The part that runs outside the namespaces.
fn run_on_host(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let (program, _) = arguments.paths();
    builds::refresh(program, arguments.planted.is_some())?;
    match &arguments.command {
        Some(Mode::Liveness(options)) if options.steps.is_empty() => {
            liveness::search(options, &arguments.output_dir()?)
        }
        _ if arguments.planted.is_some() => planted_bugs::run(arguments),
        _ => run_in_namespaces(),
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
            Some(Mode::CrashPoints(options)) => {
                Box::pin(sweep::crash_points::run(options, &dir)).await
            }
            Some(Mode::FailingDisk(options)) => sweep::failing_disk::run(options, &dir).await,
            Some(Mode::Liveness(options)) => Box::pin(liveness::replay(options, &dir)).await,
            Some(Mode::Simulate(_)) => unreachable!("a simulation needs no namespaces"),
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
