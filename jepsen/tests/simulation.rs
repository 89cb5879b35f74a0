//! Runs the store's simulation: about a minute of CPU time.

use std::process::Command;

fn report(arguments: &[&str]) -> String {
    let mut command = Command::new(env!("CARGO_BIN_EXE_jepsen"));
    let output = command
        .arg("simulate")
        .args(arguments)
        .output()
        .expect("jepsen runs");
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{arguments:?}: {text}");
    text.into_owned()
}

/// Returns the report without its last line, which has the CPU time.
fn simulate(arguments: &[&str]) -> String {
    report(arguments)
        .trim_end()
        .rsplit_once('\n')
        .unwrap_or_default()
        .0
        .to_owned()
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
    let trace = |seed| {
        simulate(&["--seed", seed])
            .split_once("trace")
            .unwrap()
            .1
            .to_owned()
    };
    let traces = ["61", "62", "63"].map(trace);
    assert_eq!(traces, ["61", "62", "63"].map(trace));
    assert_ne!(traces[0], traces[1]);
    assert!(simulate(&["--seed", "61", "--log", "info"]).ends_with(&traces[0]));
}

#[test]
fn a_planted_stale_read_is_found() {
    let report = simulate(&["--seeds", "200", "--planted", "stale-follower"]);
    assert!(report.contains("failed: "), "{report}");
}
