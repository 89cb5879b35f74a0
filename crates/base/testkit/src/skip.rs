//! Reports the tests that this machine cannot run.

use std::io::Write;
use std::process::Command;

/// Names the current test and why it is skipped, even though Cargo hides the output of a passing test.
pub fn report_skipped(reason: &str) {
    let thread = std::thread::current();
    let line = format!("SKIPPED {}: {reason}\n", thread.name().unwrap_or("a test"));
    // Only the printing macros are captured.
    std::io::stderr().write_all(line.as_bytes()).unwrap();
}

/// Like [`report_skipped`], for something that CI must have: with `CI=true`, the test fails.
#[track_caller]
pub fn skip(reason: &str) {
    assert!(std::env::var("CI").as_deref() != Ok("true"), "{reason}");
    report_skipped(reason);
}

/// Whether `command` fails or is not installed, in which case the test [is skipped](skip).
#[track_caller]
pub fn cannot_run(command: &mut Command, reason: &str) -> bool {
    let works = command.output().is_ok_and(|it| it.status.success());
    if !works {
        skip(reason);
    }
    !works
}
