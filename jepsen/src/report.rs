//! The results of a run: a table on stdout, `result.json`, and the timeline.

use std::path::Path;

use serde_json::{Value, json};

use crate::builds::{Build, Builds};
use crate::cli::Arguments;
use crate::console::print_line;
use crate::nemesis::FaultRecord;
use crate::timeline::{self, Band, Outcome, Timeline};
use crate::verdict::Verdict;

/// Maximum operations on the timeline. Beyond it, successful ones are sampled.
const BARS_MAX: usize = 50_000;

/// Prints the verdicts and writes the result files into `dir`.
pub(crate) fn write(
    arguments: &Arguments,
    builds: &Builds,
    dir: &Path,
    mut verdicts: Vec<Verdict>,
    records: &[FaultRecord],
) -> anyhow::Result<()> {
    print_line(&format!(
        "{:<12} {:>10} {:>8} {:>8} {:>8}  VERDICT",
        "WORKLOAD", "OPERATIONS", "OK", "REFUSED", "UNKNOWN"
    ));
    for verdict in &verdicts {
        print_line(&row(verdict));
    }
    print_line(&format!(
        "\n{} faults in {:?}, {} nodes, seed {}; histories, logs and timeline.html: {}",
        records.iter().filter(|record| record.injected).count(),
        arguments.time,
        arguments.nodes,
        arguments.seed,
        dir.display()
    ));
    if let Some(latency) = arguments.latency {
        print_line(&format!("round trip between nodes: {latency:?}"));
    }
    print_line(&format!("tested: {builds}"));
    for record in records {
        let (from, until) = (record.from.as_secs_f64(), record.until.as_secs_f64());
        let description = match record.injected {
            true => record.description.clone(),
            false => format!("(no {}) {}", record.kind.name(), record.description),
        };
        print_line(&format!("{from:>8.1} s to {until:>6.1} s  {description}"));
    }
    for verdict in &verdicts {
        if let Some(anomaly) = &verdict.anomaly {
            print_line(&format!("\n{}: {anomaly}", verdict.name));
        }
    }
    let result = result(arguments, builds, &verdicts, records);
    std::fs::write(dir.join("result.json"), format!("{result:#}\n"))?;
    let timeline = timeline(arguments, &mut verdicts, records);
    timeline::write(&dir.join("timeline.html"), &timeline)?;
    Ok(())
}

fn row(verdict: &Verdict) -> String {
    let word = match &verdict.anomaly {
        None => "kept",
        Some(anomaly) if anomaly.is_undecided() => "UNDECIDED",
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

fn timeline(arguments: &Arguments, verdicts: &mut [Verdict], records: &[FaultRecord]) -> Timeline {
    let bars = verdicts.iter_mut();
    let mut bars: Vec<_> = bars
        .flat_map(|verdict| std::mem::take(&mut verdict.bars))
        .collect();
    let stride = bars.len().div_ceil(BARS_MAX).max(1);
    let mut title = format!("{} nodes, seed {}", arguments.nodes, arguments.seed);
    if stride > 1 {
        let mut at = 0;
        bars.retain(|bar| {
            at += 1;
            bar.outcome != Outcome::Done || at % stride == 0
        });
        title += &format!("; showing 1 in {stride} successful operations");
    }
    let bands = records
        .iter()
        .filter(|record| record.injected)
        .map(|record| Band {
            name: record.description.clone(),
            from: record.from,
            until: record.until,
        });
    Timeline {
        title,
        bars,
        bands: bands.collect(),
    }
}

/// The contents of `result.json`.
pub(crate) fn result(
    arguments: &Arguments,
    builds: &Builds,
    verdicts: &[Verdict],
    records: &[FaultRecord],
) -> Value {
    let verdicts = verdicts.iter().map(|verdict| {
        let counts = verdict.counts.unwrap_or_default();
        json!({
            "workload": verdict.name,
            "ok": counts.done,
            "refused": counts.refused,
            "unknown": counts.unknown,
            "violation": verdict.anomaly.as_ref().map(ToString::to_string),
            "broken": verdict.anomaly.as_ref().is_some_and(|it| !it.is_undecided()),
        })
    });
    let faults = |injected: bool| {
        let matching = records.iter().filter(|record| record.injected == injected);
        let entries = matching.map(|record| {
            let (from, until) = (record.from.as_secs_f64(), record.until.as_secs_f64());
            json!({ "kind": record.kind.name(), "what": record.description, "from": from, "until": until })
        });
        entries.collect::<Vec<_>>()
    };
    json!({
        "program": builds.program.to_json(),
        "next": builds.next.as_ref().map(Build::to_json),
        "seed": arguments.seed,
        "seconds": arguments.time.as_secs(),
        "nodes": arguments.nodes,
        "setup": arguments.setup.name(),
        "latency_seconds": arguments.latency.unwrap_or_default().as_secs_f64(),
        "verdicts": verdicts.collect::<Vec<_>>(),
        "faults": faults(true),
        "faults_that_never_were": faults(false),
    })
}
