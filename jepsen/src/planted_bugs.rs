//! Tests the harness itself: enables one planted bug at a time, each of which must be detected.
//!
//! Each attempt is an ordinary run in its own process. A bug counts as detected only if the same
//! run passes without it.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Context;
use planted::{Bug, VARIABLE};
use serde_json::Value;

use crate::cli::Arguments;
use crate::console::print_line;

/// The length of one attempt. Each attempt uses a new seed.
const ATTEMPT_SECONDS: u64 = 40;

/// The faults that trigger a bug, and the workloads that should detect it.
const fn scenario(bug: Bug) -> (&'static str, &'static str) {
    match bug {
        Bug::AckBeforeSync => ("power", "register,set"),
        Bug::ForgottenVote => ("comeback", "register,set"),
        Bug::EarlyPurge => ("kill", "register,set"),
        Bug::StaleFollower => ("partition", "register"),
        Bug::StaleLeader => ("partition", "register"),
        Bug::LostEvent => ("none", "watch"),
        Bug::ShortLease => ("members", "lease"),
        Bug::HalfConfig => ("none", "config"),
        // A write with an id takes effect once even if its entry is applied again. Only `counter`
        // sends writes without one.
        Bug::AppliedTwice | Bug::LostReceipt => ("kill", "counter"),
        Bug::ReusedLogIds
        | Bug::ForgottenRenewal
        | Bug::UnreachableLeader
        | Bug::ForgottenElection
        | Bug::InheritedCommit => {
            panic!("only the simulation has the faults for this bug")
        }
    }
}

/// Tests the selected bugs and prints a table. Succeeds if none escaped.
pub(crate) fn run(arguments: &Arguments) -> anyhow::Result<ExitCode> {
    let program = arguments.program.display();
    let code =
        std::fs::read(&arguments.program).with_context(|| format!("cannot read {program}"))?;
    let has_bugs = code
        .windows(VARIABLE.len())
        .any(|text| text == VARIABLE.as_bytes());
    anyhow::ensure!(
        has_bugs,
        "{program} has no planted bugs; build it with --features planted-bugs"
    );
    let dir = arguments.output_dir()?;
    let selected = arguments.planted.as_deref().unwrap_or_default();
    let selected = if selected.is_empty() {
        &Bug::ALL
    } else {
        selected
    };
    print_line(&format!(
        "{:<16} {:<16} {:>6}  FOUND BY",
        "BUG", "FAULTS", "AFTER"
    ));
    let mut escaped = false;
    for &bug in selected {
        let (found_by, after) = detect(arguments, &dir, bug)?;
        escaped |= found_by.is_empty();
        let found_by = match found_by.is_empty() {
            true => "ESCAPED".to_owned(),
            false => found_by.join(", "),
        };
        let (name, faults, after) = (bug.name(), scenario(bug).0, after.as_secs());
        print_line(&format!("{name:<16} {faults:<16} {after:>4} s  {found_by}"));
    }
    print_line(&format!(
        "\nhistories, logs and timelines: {}",
        dir.display()
    ));
    Ok(ExitCode::from(u8::from(escaped)))
}

/// Returns the checkers that detected a bug (none if time ran out), and how long it took.
fn detect(arguments: &Arguments, dir: &Path, bug: Bug) -> anyhow::Result<(Vec<String>, Duration)> {
    let started = Instant::now();
    for seed in arguments.seed.. {
        let dir = dir.join(format!("{}-{seed}", bug.name()));
        let broken = invalid_checkers(&attempt(arguments, &dir, bug, seed, true)?);
        let after = started.elapsed();
        if !broken.is_empty() {
            let without = dir.with_extension("without");
            let result = attempt(arguments, &without, bug, seed, false)?;
            let failed = checker_names(&result, |verdict| !verdict["violation"].is_null());
            anyhow::ensure!(
                failed.is_empty(),
                "{} fails even without the bug; see {}",
                failed.join(", "),
                without.display()
            );
            return Ok((broken, after));
        }
        if after > arguments.time {
            break;
        }
    }
    Ok((Vec::new(), started.elapsed()))
}

/// Runs once, with or without the bug, and returns its `result.json`.
fn attempt(
    arguments: &Arguments,
    dir: &Path,
    bug: Bug,
    seed: u64,
    planted: bool,
) -> anyhow::Result<Value> {
    let (faults, workloads) = scenario(bug);
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(format!("--faults={faults}"));
    command.arg(format!("--workloads={workloads}"));
    command.arg(format!("--seed={seed}"));
    command.arg(format!("--time={ATTEMPT_SECONDS}s"));
    command.arg(format!("--nodes={}", arguments.nodes));
    command.arg(format!("--setup={}", arguments.setup.name()));
    command.arg("--program").arg(&arguments.program);
    command.arg("--out").arg(dir);
    // Prevents a rebuild without the bugs.
    command.env_remove("CARGO");
    match planted {
        true => command.env(VARIABLE, bug.name()),
        false => command.env_remove(VARIABLE),
    };
    let output = command.output()?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    anyhow::ensure!(
        matches!(output.status.code(), Some(0 | 1)),
        "the run with {} failed to start: {stdout}",
        bug.name()
    );
    let result = std::fs::read(dir.join("result.json"))?;
    Ok(serde_json::from_slice(&result)?)
}

/// The checkers that found an anomaly. An undecided one has found nothing.
fn invalid_checkers(result: &Value) -> Vec<String> {
    checker_names(result, |verdict| verdict["broken"] == true)
}

/// The names of the verdicts that match `filter`.
fn checker_names(result: &Value, filter: impl Fn(&Value) -> bool) -> Vec<String> {
    let verdicts = result["verdicts"].as_array().map_or(&[][..], Vec::as_slice);
    let names = verdicts.iter().filter(|verdict| filter(verdict));
    let names = names.filter_map(|verdict| verdict["workload"].as_str());
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::builds::Builds;
    use crate::checker::Anomaly;
    use crate::report;
    use crate::verdict::Verdict;

    #[test]
    fn a_checker_that_gave_up_has_not_found_a_bug() {
        let verdict = |name, anomaly| Verdict {
            name,
            anomaly,
            ..Verdict::default()
        };
        let lost = Anomaly {
            summary: "lost".to_owned(),
            evidence: Vec::new(),
        };
        let verdicts = [
            verdict("set", Some(lost)),
            verdict("register", Some(Anomaly::undecided("too much"))),
            verdict("watch", None),
        ];
        let result = report::result(
            &Arguments::parse_from(["jepsen"]),
            &Builds::default(),
            &verdicts,
            &[],
        );
        assert_eq!(invalid_checkers(&result), ["set"]);
    }
}
