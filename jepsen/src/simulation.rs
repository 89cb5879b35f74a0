//! The deterministic simulation: the store's production code on the machines of `store-sim`.
//!
//! This file runs each seed in its own process, so that the seed decides every random number.

mod cluster;
mod episode;
mod fault;
mod key_history;
mod lease_holder;
mod lock_holder;
mod reverts;
mod scenario;
mod server;

use std::fmt;
use std::process::ExitCode;
use std::thread;

use anyhow::Context;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use parking_lot::Mutex;
use planted::Bug;
use rustix::process::{Resource, Rlimit};
use rustix::time::ClockId;
use serde_json::{Value, json};
use tracing_subscriber::fmt::format::Writer;

use crate::console::print_line;

/// Set in the process that runs one seed.
const CHILD_VARIABLE: &str = "SIMULATION_CHILD";
/// Virtual time stops while a task spins, so only a limit on CPU time ends such a run. One that
/// waits for the longest TTL of a lock takes up to a third of this.
const CPU_SECONDS_MAX: u64 = 90;

/// The options of `simulate`.
#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u32,
    /// Number of seeds to run
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    seeds: u32,
    /// Print the faults and the servers' logs, with a filter such as `info,openraft=off`
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
    /// Test the simulation: succeed at the first seed that fails with this bug and passes without it
    #[arg(long, value_name = "BUG", value_parser = bug_names())]
    planted: Option<Bug>,
}

#[derive(Default)]
struct Totals {
    passed: u32,
    failed: u32,
    histories: u64,
    restores: u64,
    simulated_seconds: f64,
    cpu_seconds: f64,
}

pub(crate) fn run(options: &Options) -> anyhow::Result<ExitCode> {
    if std::env::var_os(CHILD_VARIABLE).is_some() {
        return run_here(std::env::var(store_sim::SEED_VARIABLE)?.parse()?, options);
    }
    let first = u64::from(options.seed);
    let (seeds, totals) = (
        Mutex::new(first..first + u64::from(options.seeds)),
        Mutex::<Totals>::default(),
    );
    let next = || {
        seeds
            .lock()
            .next()
            .filter(|_| options.planted.is_none() || totals.lock().failed == 0)
    };
    let work = || std::iter::from_fn(next).try_for_each(|seed| try_seed(seed, options, &totals));
    let cores = thread::available_parallelism()?.get();
    thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        workers
            .into_iter()
            .try_for_each(|it| it.join().expect("a worker does not panic"))
    })?;
    let Totals {
        passed,
        failed,
        histories,
        restores,
        simulated_seconds,
        cpu_seconds,
    } = totals.into_inner();
    print_line(&format!(
        "{passed} passed, {failed} failed; compared {histories} key histories and {restores} restores; \
         simulated {simulated_seconds:.0} s in {cpu_seconds:.1} s of CPU time"
    ));
    Ok(ExitCode::from(u8::from(
        (failed > 0) != options.planted.is_some(),
    )))
}

fn try_seed(seed: u64, options: &Options, totals: &Mutex<Totals>) -> anyhow::Result<()> {
    let result = run_in_child(seed, options.planted, options)?;
    let violation = result["violation"].as_str();
    totals.lock().failed += u32::from(violation.is_some());
    if let Some(violation) = violation {
        print_line(&format!("seed {seed} failed: {violation}"));
        anyhow::ensure!(
            options.planted.is_none() || run_in_child(seed, None, options)?["violation"].is_null(),
            "seed {seed} fails even without the bug"
        );
    }
    if let Some(trace) = result["trace"].as_u64().filter(|_| options.seeds == 1) {
        print_line(&format!("seed {seed} has the trace {trace:016x}"));
    }
    let mut totals = totals.lock();
    totals.passed += u32::from(violation.is_none());
    totals.histories += result["histories"].as_u64().unwrap_or_default();
    totals.restores += result["restores"].as_u64().unwrap_or_default();
    totals.simulated_seconds += result["simulated"].as_f64().unwrap_or_default();
    totals.cpu_seconds += result["cpu"].as_f64().unwrap_or_default();
    Ok(())
}

fn run_in_child(seed: u64, bug: Option<Bug>, options: &Options) -> anyhow::Result<Value> {
    let dir = testkit::scratch_dir();
    let mut command = store_sim::seeded_command(seed)?;
    command.arg("simulate").current_dir(dir.path());
    command.args(bug.map(|bug| format!("--planted={}", bug.name())));
    command.args(options.log.iter().map(|filter| format!("--log={filter}")));
    command.env(CHILD_VARIABLE, "1");
    let output = command
        .stderr(std::io::stderr())
        .output()
        .context("cannot run a seed")?;
    let crashed = |_| json!({ "violation": format!("its process ended with {}", output.status) });
    Ok(serde_json::from_slice(&output.stdout).unwrap_or_else(crashed))
}

/// Runs one seed in the working directory, and prints its result as JSON.
fn run_here(seed: u64, options: &Options) -> anyhow::Result<ExitCode> {
    let limit = Some(CPU_SECONDS_MAX);
    rustix::process::setrlimit(
        Resource::Cpu,
        Rlimit {
            current: limit,
            maximum: limit,
        },
    )?;
    // tokio would hide the panic of a task.
    std::panic::set_hook(Box::new(|panic| {
        print_line(&json!({ "violation": panic.to_string() }).to_string());
        std::process::exit(1);
    }));
    if let Some(bug) = options.planted {
        planted::enable(bug);
    }
    // Always installed, because it draws random numbers, and a run must not depend on its logs.
    let filter = options.log.as_deref().unwrap_or("off");
    let prefix: fn(&mut Writer<'_>) -> fmt::Result = |line| match store_sim::current_ip() {
        Some(ip) => write!(line, "{:7.3} {ip:10}", store_sim::elapsed().as_secs_f64()),
        None => Ok(()),
    };
    let logger = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_timer(prefix);
    logger.with_ansi(false).with_writer(std::io::stderr).init();
    let result = store_sim::run(seed, async {
        let outcome = Box::pin(scenario::run(seed)).await;
        // rustix does not call the C library, whose clocks are stopped.
        let cpu = rustix::time::clock_gettime(ClockId::ProcessCPUTime);
        json!({
            "violation": outcome.as_ref().err().map(|error| format!("{error:#}")),
            "histories": outcome.as_ref().map_or(0, |it| it.histories),
            "restores": outcome.as_ref().map_or(0, |it| it.restores),
            "trace": store_sim::network().trace(),
            "simulated": store_sim::elapsed().as_secs_f64(),
            "cpu": cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9,
        })
    });
    print_line(&result.to_string());
    Ok(ExitCode::SUCCESS)
}

fn bug_names() -> impl TypedValueParser<Value = Bug> {
    let named = |name: String| Bug::SIMULATED.into_iter().find(|bug| bug.name() == name);
    PossibleValuesParser::new(Bug::SIMULATED.map(Bug::name))
        .try_map(move |name| named(name).ok_or("unknown bug"))
}
