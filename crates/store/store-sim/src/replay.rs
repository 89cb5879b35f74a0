//! Runs a test in a process of its own, in which the seed decides every random number.
//!
//! Hash maps, `select!` and openraft's timeouts take no seed, but all get theirs from `getrandom`. A
//! preloaded library replaces that call, and stops the real clocks.

use std::cell::Cell;
use std::process::Command;
use std::{env, fs, io, thread};

use crate::world::{network, run};

/// The environment variable that holds the seed.
pub const SEED_VARIABLE: &str = "SIMULATION_SEED";
/// Set in a test's own process, to the file in which it reports that it has run.
const REPORT_VARIABLE: &str = "SIMULATION_REPORT";

thread_local! {
    /// Whether this thread's test has passed in its own process, with all of its simulations.
    static HAS_PASSED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `main` as a simulation in a test, which may do so several times.
///
/// Each run of the test has a new seed, unless [`SEED_VARIABLE`] is set. A failure prints it.
pub fn test(main: impl Future<Output = ()>) {
    with_seed(|seed| run(seed, main));
}

/// Like [`test()`], for a test that needs the output of [`run`].
pub fn with_seed(body: impl FnOnce(u64)) {
    if let Some(seed) = own_seed() {
        body(seed);
        report("");
    } else if !HAS_PASSED.replace(true) {
        run_in_child(chosen_seed().unwrap_or_else(|| rand::random::<u32>().into()));
    }
}

/// Runs `main` with this seed, and returns its [`crate::Network::trace`]. Every call in one test must
/// pass the same `main`, because the test's own process runs only the first.
pub fn trace(seed: u64, main: impl Future<Output = ()>) -> String {
    let Some(seed) = own_seed() else {
        return run_in_child(seed);
    };
    let trace = run(seed, async {
        main.await;
        network().trace()
    });
    report(&format!("{trace:016x}"));
    std::process::exit(0)
}

/// A command that runs this program again, with random numbers from `seed`.
///
/// # Errors
/// The program's path is unknown.
pub fn seeded_command(seed: u64) -> io::Result<Command> {
    let mut command = Command::new(env::current_exe()?);
    command.env("LD_PRELOAD", concat!(env!("OUT_DIR"), "/seed.so"));
    command.env(SEED_VARIABLE, seed.to_string());
    Ok(command)
}

fn chosen_seed() -> Option<u64> {
    let text = env::var(SEED_VARIABLE).ok()?;
    Some(text.parse().expect("the seed is a number"))
}

/// The seed, if this is a test's own process.
fn own_seed() -> Option<u64> {
    env::var_os(REPORT_VARIABLE).and_then(|_| chosen_seed())
}

fn report(text: &str) {
    let path = env::var_os(REPORT_VARIABLE).expect("this is a test's own process");
    fs::write(path, text).expect("the scratch directory is writable");
}

/// Runs the calling test, and returns its report.
fn run_in_child(seed: u64) -> String {
    let (thread, dir) = (thread::current(), testkit::scratch_dir());
    let name = thread.name().expect("a test's thread has its name");
    let path = dir.path().join("report");
    let output = seeded_command(seed).and_then(|mut command| {
        command.args([name, "--exact", "--include-ignored", "--nocapture"]);
        command.arg("--test-threads=1");
        command.env(REPORT_VARIABLE, &path).output()
    });
    let output = output.expect("the test can run itself");
    assert!(
        output.status.success(),
        "{}\nthe simulation failed ({}); replay it with {SEED_VARIABLE}={seed}",
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()),
        output.status
    );
    fs::read_to_string(path).expect("the test's own process has run a simulation")
}
