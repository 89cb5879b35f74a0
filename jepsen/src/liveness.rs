//! The liveness mode: after any sequence of faults and operator actions, a running majority works.
//!
//! | module | responsibility |
//! |---|---|
//! | `sequence` | The steps, their text form, and drawing them from a seed |
//! | `majority` | Choosing the servers to heal |
//! | `clients` | The writer, the agent's traffic, watches and locks |
//! | `mesh` | The machines, their faults and their membership |
//! | `operator` | The procedures of the manual |
//! | `checks` | What must hold in the end |

mod checks;
mod clients;
mod majority;
mod mesh;
mod operator;
mod sequence;

use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

use anyhow::Context;
use parking_lot::Mutex;

use self::mesh::Mesh;
use self::sequence::{Step, Target};
use crate::builds::{self, Builds};
use crate::clock::Clock;
use crate::console::print_line;

/// Starts each line that reports a violated guarantee.
const BROKEN: &str = "BROKEN ";

#[derive(Debug, clap::Args)]
pub(crate) struct Options {
    /// Replay these steps, such as `stop:3 replace:1 keep:faulty kill:others`
    #[arg(value_name = "STEP", conflicts_with_all = ["seed", "sequences", "shrink"])]
    pub(crate) steps: Vec<Step>,

    /// The seed of the first sequence; with a list, of the first of several series
    #[arg(long, default_value = "1", value_delimiter = ',')]
    seed: Vec<u64>,

    /// The number of sequences, with consecutive seeds
    #[arg(long, default_value_t = 1)]
    sequences: u64,

    /// How many sequences run side by side
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u8).range(1..))]
    jobs: u8,

    /// After a failure, drop each step without which the same check still fails
    #[arg(long)]
    shrink: bool,

    /// The binary under test; under `cargo run` the default one is built first
    #[arg(long, default_value = builds::RELEASE, value_name = "FILE")]
    pub(crate) program: PathBuf,

    /// A build of the next minor version. Without one, `upgrade` restarts the same binary
    #[arg(long, value_name = "FILE")]
    next: Option<PathBuf>,

    /// Directory for the logs and disks of failed sequences [default: jepsen-results/UNIX_TIME-PID]
    #[arg(long, value_name = "DIR")]
    pub(crate) out: Option<PathBuf>,
}

/// Runs the given steps, and returns whether every check passed.
pub(crate) async fn replay(options: &Options, dir: &Path) -> anyhow::Result<bool> {
    let builds = Builds::new(&options.program, options.next.as_deref())?;
    let changes_clocks = options.steps.iter().any(|step| step.action.changes_clock());
    let mut mesh = Mesh::found(builds, dir, changes_clocks).await?;
    let clock = Clock::start();
    let report = |text: String| print_line(&format!("{:6.1}  {text}", clock.now().as_secs_f32()));
    let (last, first): (Vec<Step>, Vec<Step>) =
        (options.steps.iter()).partition(|step| step.target == Some(Target::Others));
    for step in first {
        report(format!(
            "{step} {}",
            operator::perform(&mut mesh, step).await?
        ));
    }
    mesh.choose_majority().await;
    for step in last {
        report(format!(
            "{step} {}",
            operator::perform(&mut mesh, step).await?
        ));
    }
    mesh.heal_majority()?;
    report(format!("healed {}", mesh.names(&mesh.majority)));
    let violations = checks::run(&mut mesh).await?;
    for violation in &violations {
        print_line(&format!("{BROKEN}{violation}"));
    }
    report(format!("{} checks failed", violations.len()));
    Ok(violations.is_empty())
}

/// Runs the sequence of each seed in its own process and namespaces.
pub(crate) fn search(options: &Options, dir: &Path) -> anyhow::Result<ExitCode> {
    let series = |first: &u64| *first..first.saturating_add(options.sequences);
    let seeds = Mutex::new(options.seed.iter().flat_map(series));
    let work = || -> Vec<_> {
        let seeds = std::iter::from_fn(|| seeds.lock().next());
        seeds.map(|seed| run_seed(options, seed, dir)).collect()
    };
    let results: anyhow::Result<Vec<bool>> = std::thread::scope(|scope| {
        let workers: Vec<_> = (0..options.jobs).map(|_| scope.spawn(work)).collect();
        let joined = workers.into_iter().map(|worker| worker.join());
        joined
            .flat_map(|it| it.expect("a worker does not panic"))
            .collect()
    });
    let results = results?;
    let failed = results.iter().filter(|passed| !**passed).count();
    print_line(&format!(
        "{} passed, {failed} failed",
        results.len() - failed
    ));
    Ok(ExitCode::from(u8::from(failed > 0)))
}

fn run_seed(options: &Options, seed: u64, dir: &Path) -> anyhow::Result<bool> {
    let mut steps = sequence::generate(seed);
    let mut evidence = dir.join(seed.to_string());
    let Some(mut output) = failure(options, &steps, &evidence)? else {
        print_line(&format!("seed {seed} passed: {}", sequence::text(&steps)));
        return Ok(true);
    };
    for position in (0..steps.len()).rev().filter(|_| options.shrink) {
        let mut fewer = steps.clone();
        fewer.remove(position);
        let attempt = dir.join(format!("{seed}-{position}"));
        if !fewer.is_empty()
            && let Some(again) = failure(options, &fewer, &attempt)?
            && first_check(&again) == first_check(&output)
        {
            (steps, output, evidence) = (fewer, again, attempt);
        }
    }
    print_line(&format!(
        "seed {seed} FAILED; the logs are in {}\n{output}replay: jepsen liveness {}",
        evidence.display(),
        sequence::text(&steps)
    ));
    Ok(false)
}

/// The name of the first check that failed.
fn first_check(output: &str) -> Option<&str> {
    output
        .lines()
        .find_map(|line| line.strip_prefix(BROKEN)?.split(':').next())
}

/// Replays `steps` in the new directory `dir`. Returns the output, and keeps `dir`, if they fail.
fn failure(options: &Options, steps: &[Step], dir: &Path) -> anyhow::Result<Option<String>> {
    std::fs::create_dir(dir).with_context(|| format!("cannot create {}", dir.display()))?;
    let mut command = Command::new(std::env::current_exe()?);
    // The binary has been built already.
    command.env_remove("CARGO").arg("liveness");
    command.args(steps.iter().map(Step::to_string));
    command
        .arg("--program")
        .arg(&options.program)
        .arg("--out")
        .arg(dir);
    if let Some(next) = &options.next {
        command.arg("--next").arg(next);
    }
    let output = command.output()?;
    if output.status.success() {
        std::fs::remove_dir_all(dir)?;
        return Ok(None);
    }
    Ok(Some(
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned(),
    ))
}
