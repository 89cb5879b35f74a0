//! The tests that cannot share the machine with the others.
//!
//! Tests start in the order of their names, and one that waits for the machine occupies a test thread.
//! This module's name sorts last, so that all other tests have every thread.

mod abuse;
mod demo;
mod failure_log;
mod many_clusters;

/// Another module after this one would run with few threads, or with none until these tests end.
#[test]
fn these_tests_start_last() {
    let lines = include_str!("main.rs").lines();
    let modules = lines.filter_map(|line| line.strip_prefix("mod "));
    assert_eq!(modules.max(), Some("unshared;"));
}
