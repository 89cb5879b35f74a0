//! Runs the store's simulation: a few seconds of CPU time for each seed.

use std::process::{Command, Output};

fn run(arguments: &[&str]) -> Output {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    command.arg("simulate").args(arguments);
    command.output().expect("jepsen runs")
}

fn report(arguments: &[&str]) -> String {
    let output = run(arguments);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{arguments:?}: {text}");
    text.into_owned()
}

/// The hash of one seed's network traffic.
fn trace(arguments: &[&str]) -> String {
    let report = report(arguments);
    let found = report.lines().find_map(|it| it.split_once("trace "));
    found.expect("the report has a trace").1.to_owned()
}

#[test]
fn the_first_seeds_pass() {
    let report = report(&["--seeds", "60"]);
    assert!(report.starts_with("60 passed, 0 failed"), "{report}");
    for compared in [" key histories", " restores"] {
        let (before, _) = report.split_once(compared).unwrap();
        let count: u32 = before.rsplit(' ').next().unwrap().parse().unwrap();
        assert!(count >= 15, "{report}");
    }
}

#[test]
fn a_seed_repeats_its_trace() {
    let traces = ["61", "62", "63"].map(|seed| trace(&["--seed", seed]));
    let repeated = [
        // The logs must not change a run either.
        trace(&["--seed", "61", "--log", "info"]),
        trace(&["--seed", "62"]),
        trace(&["--seed", "63"]),
    ];
    assert_eq!(traces, repeated);
    assert_ne!(traces[0], traces[1]);
}

/// The search starts at a cheap seed that reads registers. It tries one at a time, because with
/// `--seeds` the other cores would run further seeds while the first one is confirmed.
#[test]
fn a_planted_stale_read_is_found() {
    let finds_it = |seed: u32| {
        let output = run(&["--seed", &seed.to_string(), "--planted", "stale-follower"]);
        let report = String::from_utf8_lossy(&output.stdout);
        let is_found = report.contains("failed: ");
        let expected = i32::from(!is_found);
        assert_eq!(output.status.code(), Some(expected), "{seed}: {report}");
        is_found
    };
    assert!((6..206).any(finds_it));
}
