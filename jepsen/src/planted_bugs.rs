//! Whether the harness can see: bugs planted into the program, one at a time, each of which must be found.
//!
//! Owns which faults and workloads should find which bug. Each try is an ordinary run, in a process of its
//! own. A bug counts as found only if the same run keeps all promises without it.

use std::path::Path;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::Context;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use planted::{Bug, VARIABLE};
use serde_json::Value;

use crate::Arguments;
use crate::report::say;

/// How long one try goes on. The next one has another seed.
const TRY_SECONDS: u64 = 40;

/// Reads the names of bugs.
pub(crate) fn bugs() -> impl TypedValueParser<Value = Bug> {
    let named = |name: String| Bug::ALL.into_iter().find(|bug| bug.name() == name);
    PossibleValuesParser::new(Bug::ALL.map(Bug::name))
        .map(move |name| named(name).expect("only names of bugs pass"))
}

/// The faults under which a bug shows, and the workloads that should see it.
const fn setting(bug: Bug) -> (&'static str, &'static str) {
    match bug {
        Bug::AckBeforeSync => ("power", "register,set"),
        Bug::ForgottenVote => ("comeback", "register,set"),
        Bug::AppliedTwice => ("kill", "register,watch"),
        Bug::EarlyPurge => ("kill", "register,set"),
        Bug::StaleFollower => ("partition", "register"),
        Bug::StaleLeader => ("partition", "register"),
        Bug::LostEvent => ("none", "watch"),
        Bug::ShortLease => ("members", "lease"),
        Bug::HalfConfig => ("none", "config"),
    }
}

/// Tries all that were asked for, and says how it went; success if none escaped.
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
    let folder = arguments.folder()?;
    let asked = arguments.planted.as_deref().unwrap_or_default();
    let asked = if asked.is_empty() { &Bug::ALL } else { asked };
    say(&format!(
        "{:<16} {:<16} {:>6}  FOUND BY",
        "BUG", "FAULTS", "AFTER"
    ));
    let mut escaped = false;
    for &bug in asked {
        let (found_by, after) = hunt(arguments, &folder, bug)?;
        escaped |= found_by.is_empty();
        let found_by = match found_by.is_empty() {
            true => "ESCAPED".to_owned(),
            false => found_by.join(", "),
        };
        let (name, faults, after) = (bug.name(), setting(bug).0, after.as_secs());
        say(&format!("{name:<16} {faults:<16} {after:>4} s  {found_by}"));
    }
    say(&format!(
        "\nhistories, logs and timelines: {}",
        folder.display()
    ));
    Ok(ExitCode::from(u8::from(escaped)))
}

/// Who found a bug, and how long that took; nobody, if its time was over before.
fn hunt(arguments: &Arguments, folder: &Path, bug: Bug) -> anyhow::Result<(Vec<String>, Duration)> {
    let begun = Instant::now();
    for seed in arguments.seed.. {
        let folder = folder.join(format!("{}-{seed}", bug.name()));
        let broken = broken(&attempt(arguments, &folder, bug, seed, true)?);
        let after = begun.elapsed();
        if !broken.is_empty() {
            let without = folder.with_extension("without");
            let result = attempt(arguments, &without, bug, seed, false)?;
            let not_kept = named(&result, |one| !one["violation"].is_null());
            anyhow::ensure!(
                not_kept.is_empty(),
                "{} is not kept without a bug, too; see {}",
                not_kept.join(", "),
                without.display()
            );
            return Ok((broken, after));
        }
        if after > arguments.time {
            break;
        }
    }
    Ok((Vec::new(), begun.elapsed()))
}

/// One run, with the bug or without it; returns what it says for programs.
fn attempt(
    arguments: &Arguments,
    folder: &Path,
    bug: Bug,
    seed: u64,
    planted: bool,
) -> anyhow::Result<Value> {
    let (faults, workloads) = setting(bug);
    let mut command = Command::new(std::env::current_exe()?);
    command.arg(format!("--faults={faults}"));
    command.arg(format!("--workloads={workloads}"));
    command.arg(format!("--seed={seed}"));
    command.arg(format!("--time={TRY_SECONDS}s"));
    command.arg(format!("--nodes={}", arguments.nodes));
    command.arg("--program").arg(&arguments.program);
    command.arg("--out").arg(folder);
    // It is built, and with the bugs.
    command.env_remove("CARGO");
    match planted {
        true => command.env(VARIABLE, bug.name()),
        false => command.env_remove(VARIABLE),
    };
    let output = command.output()?;
    let said = String::from_utf8_lossy(&output.stdout);
    anyhow::ensure!(
        matches!(output.status.code(), Some(0 | 1)),
        "there was no run with {}: {said}",
        bug.name()
    );
    let result = std::fs::read(folder.join("result.json"))?;
    Ok(serde_json::from_slice(&result)?)
}

/// Who found something. A checker that gave up has found nothing.
fn broken(result: &Value) -> Vec<String> {
    named(result, |one| one["broken"] == true)
}

/// The names of those verdicts.
fn named(result: &Value, which: impl Fn(&Value) -> bool) -> Vec<String> {
    let verdicts = result["verdicts"].as_array().map_or(&[][..], Vec::as_slice);
    let names = verdicts.iter().filter(|one| which(one));
    let names = names.filter_map(|one| one["workload"].as_str());
    names.map(str::to_owned).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::builds::Builds;
    use crate::checker::Violation;
    use crate::report;
    use crate::verdict::Verdict;

    #[test]
    fn a_checker_that_gave_up_has_not_found_a_bug() {
        let verdict = |name, violation| Verdict {
            name,
            violation,
            ..Verdict::default()
        };
        let lost = Violation {
            what: "lost".to_owned(),
            evidence: Vec::new(),
        };
        let verdicts = [
            verdict("set", Some(lost)),
            verdict("register", Some(Violation::undecided("too much"))),
            verdict("watch", None),
        ];
        let result = report::result(
            &Arguments::parse_from(["jepsen"]),
            &Builds::default(),
            &verdicts,
            &[],
        );
        assert_eq!(broken(&result), ["set"]);
    }
}
