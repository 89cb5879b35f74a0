//! The command line.

use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use anyhow::Context;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Parser, Subcommand, ValueEnum};
use planted::Bug;

use crate::builds;
use crate::cluster::setup::Setup;
use crate::liveness;
use crate::nemesis::schedule::FaultKind;
use crate::simulation;
use crate::sweep;
use crate::workload::Workload;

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
  cargo run --release -p jepsen -- crash-points --points 500
  cargo run --release -p jepsen -- liveness --seed 100 --sequences 20")]
#[command(args_conflicts_with_subcommands = true)]
pub(crate) struct Arguments {
    /// How long the workloads run: 90s, 10m, 1h
    #[arg(long, default_value = "3m", value_parser = duration)]
    pub(crate) time: Duration,

    /// Faults to inject: `all`, `none`, or a list of kill, pause, partition, network, members,
    /// damage, compact, clock, disk-full, power, fsync, comeback, upgrade, rotate, port
    #[arg(long, default_value = ALL, value_name = "FAULT,…", value_parser = list::<FaultKind>)]
    pub(crate) faults: List<FaultKind>,

    /// A steady round-trip time between the nodes, such as 150ms or 350ms
    ///
    /// It lasts for the whole run, and faults add to it. With `--faults none`, any election after
    /// the start fails the run.
    #[arg(long, value_name = "ROUND_TRIP", value_parser = duration)]
    pub(crate) latency: Option<Duration>,

    /// Workloads to run: `all`, or a list of register, append, set, watch, lease, lock, config,
    /// serializable, rollout
    #[arg(long, default_value = ALL, value_name = "WORKLOAD,…", value_parser = list::<Workload>)]
    pub(crate) workloads: List<Workload>,

    /// The same seed gives the same schedule of faults and operations
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,

    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(3..=9))]
    pub(crate) nodes: u8,

    /// How the mesh is made
    #[arg(long, value_enum, default_value_t = Setup::Join)]
    pub(crate) setup: Setup,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    pub(crate) program: PathBuf,

    /// A build of the next minor version (`tests/compat/next-version`), for the `upgrade` fault
    #[arg(long, value_name = "FILE")]
    pub(crate) next: Option<PathBuf>,

    /// Test the harness: enable one planted bug at a time and detect each within `--time` [bugs:
    /// all]
    ///
    /// Requires a binary built with `--features planted-bugs`. Exits with 1 if a bug escapes.
    #[arg(long, value_name = "BUG,…", num_args = 0.., value_delimiter = ',')]
    #[arg(value_parser = bug_names(), conflicts_with_all = ["faults", "workloads", "latency"])]
    pub(crate) planted: Option<Vec<Bug>>,

    /// Directory for histories, logs and the timeline [default: jepsen-results/UNIX_TIME-PID]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,

    #[command(subcommand)]
    pub(crate) command: Option<Mode>,
}

/// The modes other than workloads under a nemesis.
#[derive(Debug, Subcommand)]
pub(crate) enum Mode {
    /// Records one node's disk operations, then recovers its store from a simulated power loss at
    /// each point
    CrashPoints(sweep::crash_points::Options),
    /// Fails each of one node's writes and syncs in turn, then cuts the power and verifies the
    /// store
    FailingDisk(sweep::failing_disk::Options),
    /// Runs sequences of faults and operator actions, heals only a majority, and checks that it works
    Liveness(liveness::Options),
    /// Runs the store in virtual time, with the workloads and faults that each seed draws
    Simulate(simulation::Options),
}

impl Arguments {
    /// The binary under test, and the output directory if one was given.
    pub(crate) fn paths(&self) -> (&PathBuf, &Option<PathBuf>) {
        match &self.command {
            None | Some(Mode::Simulate(_)) => (&self.program, &self.out),
            Some(Mode::CrashPoints(it)) => (&it.sweep.program, &it.sweep.out),
            Some(Mode::FailingDisk(it)) => (&it.sweep.program, &it.sweep.out),
            Some(Mode::Liveness(it)) => (&it.program, &it.out),
        }
    }

    /// Creates the output directory and returns its absolute path.
    pub(crate) fn output_dir(&self) -> anyhow::Result<PathBuf> {
        let (_, out) = self.paths();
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

/// The parser for bug names.
fn bug_names() -> impl TypedValueParser<Value = Bug> {
    let named = |name: String| Bug::ALL.into_iter().find(|bug| bug.name() == name);
    PossibleValuesParser::new(Bug::ALL.map(Bug::name))
        .map(move |name| named(name).expect("the parser accepts only bug names"))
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
