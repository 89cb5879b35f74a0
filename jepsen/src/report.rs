//! What a run says in the end: a table for people, `result.json` for programs, a timeline.
//!
//! Owns their forms. Never judges.

use std::io::Write;
use std::path::Path;

use serde_json::{Value, json};

use crate::Arguments;
use crate::builds::{Build, Builds};
use crate::nemesis::Happened;
use crate::timeline::{self, Band, Outcome, Timeline};
use crate::verdict::Verdict;

/// The page shows at most so many operations; of those that went well, some are left out.
const BARS_MAX: usize = 50_000;

/// Says a line, if anybody still listens.
pub(crate) fn say(line: &str) {
    let _ = writeln!(std::io::stdout(), "{line}");
}

/// Says how far a sweep is, after each twentieth of it.
pub(crate) fn say_progress(done: usize, all: usize, broken: usize) {
    if done < all && done.is_multiple_of(all.div_ceil(20)) {
        say(&format!("{done} of {all} tried, {broken} broke a promise"));
    }
}

/// Tells the verdicts on stdout, and all of it in the folder.
pub(crate) fn write(
    arguments: &Arguments,
    builds: &Builds,
    folder: &Path,
    mut verdicts: Vec<Verdict>,
    happened: &[Happened],
) -> anyhow::Result<()> {
    say(&format!(
        "{:<12} {:>10} {:>8} {:>8} {:>8}  VERDICT",
        "WORKLOAD", "OPERATIONS", "OK", "REFUSED", "UNKNOWN"
    ));
    for verdict in &verdicts {
        say(&row(verdict));
    }
    say(&format!(
        "\n{} faults in {:?}, {} nodes, seed {}; histories, logs and timeline.html: {}",
        happened.iter().filter(|one| one.was).count(),
        arguments.time,
        arguments.nodes,
        arguments.seed,
        folder.display()
    ));
    if let Some(latency) = arguments.latency {
        say(&format!("round trip between nodes: {latency:?}"));
    }
    say(&format!("tested: {builds}"));
    for one in happened {
        let (from, until) = (one.from.as_secs_f64(), one.until.as_secs_f64());
        let what = match one.was {
            true => one.what.clone(),
            false => format!("(no {}) {}", one.kind.name(), one.what),
        };
        say(&format!("{from:>8.1} s to {until:>6.1} s  {what}"));
    }
    for verdict in &verdicts {
        if let Some(violation) = &verdict.violation {
            say(&format!("\n{}: {violation}", verdict.name));
        }
    }
    let result = result(arguments, builds, &verdicts, happened);
    std::fs::write(folder.join("result.json"), format!("{result:#}\n"))?;
    let timeline = timeline(arguments, &mut verdicts, happened);
    timeline::write(&folder.join("timeline.html"), &timeline)?;
    Ok(())
}

fn row(verdict: &Verdict) -> String {
    let word = match &verdict.violation {
        None => "kept",
        Some(violation) if violation.is_undecided() => "UNDECIDED",
        Some(_) => "BROKEN",
    };
    let name = verdict.name;
    let Some(counts) = verdict.counts else {
        return format!(
            "{name:<12} {:>10} {:>8} {:>8} {:>8}  {word}",
            "", "", "", ""
        );
    };
    format!(
        "{name:<12} {:>10} {:>8} {:>8} {:>8}  {word}",
        counts.all(),
        counts.done,
        counts.refused,
        counts.unknown
    )
}

fn timeline(arguments: &Arguments, verdicts: &mut [Verdict], happened: &[Happened]) -> Timeline {
    let bars = verdicts.iter_mut();
    let mut bars: Vec<_> = bars.flat_map(|one| std::mem::take(&mut one.bars)).collect();
    let one_of = bars.len().div_ceil(BARS_MAX).max(1);
    let mut title = format!("{} nodes, seed {}", arguments.nodes, arguments.seed);
    if one_of > 1 {
        let mut at = 0;
        bars.retain(|bar| {
            at += 1;
            bar.outcome != Outcome::Done || at % one_of == 0
        });
        title += &format!("; one of {one_of} operations that went well");
    }
    let bands = happened.iter().filter(|one| one.was).map(|one| Band {
        name: one.what.clone(),
        from: one.from,
        until: one.until,
    });
    Timeline {
        title,
        bars,
        bands: bands.collect(),
    }
}

/// What programs read.
pub(crate) fn result(
    arguments: &Arguments,
    builds: &Builds,
    verdicts: &[Verdict],
    happened: &[Happened],
) -> Value {
    let verdicts = verdicts.iter().map(|verdict| {
        let counts = verdict.counts.unwrap_or_default();
        json!({
            "workload": verdict.name,
            "ok": counts.done,
            "refused": counts.refused,
            "unknown": counts.unknown,
            "violation": verdict.violation.as_ref().map(ToString::to_string),
            "broken": verdict.violation.as_ref().is_some_and(|it| !it.is_undecided()),
        })
    });
    let told = |was: bool| {
        let some = happened.iter().filter(|one| one.was == was);
        let told = some.map(|one| {
            let (from, until) = (one.from.as_secs_f64(), one.until.as_secs_f64());
            json!({ "kind": one.kind.name(), "what": one.what, "from": from, "until": until })
        });
        told.collect::<Vec<_>>()
    };
    json!({
        "program": builds.program.told(),
        "next": builds.next.as_ref().map(Build::told),
        "seed": arguments.seed,
        "seconds": arguments.time.as_secs(),
        "nodes": arguments.nodes,
        "latency_seconds": arguments.latency.unwrap_or_default().as_secs_f64(),
        "verdicts": verdicts.collect::<Vec<_>>(),
        "faults": told(true),
        "faults_that_never_were": told(false),
    })
}
