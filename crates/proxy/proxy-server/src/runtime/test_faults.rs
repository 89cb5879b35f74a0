//! Fault injection for tests: a config makes the workers fail if it has a cluster with one of these
//! names. Release builds do not contain this module.

use crate::context::Snapshot;

/// Call it on a worker thread, before the worker applies `snapshot`.
pub(super) fn inject(snapshot: &Snapshot) {
    let has = |name: &str| snapshot.clusters.get(name).is_some();
    assert!(
        !has("default/skein-test-crash-worker"),
        "injected worker crash"
    );
    if has("default/skein-test-panic-task") {
        for _ in 0..2 {
            tokio::task::spawn_local(async { panic!("injected task panic") });
        }
    }
    while has("default/skein-test-hang-worker") {
        std::thread::park();
    }
}

/// Crashes one worker, whatever the config, each time the file in `SKEIN_TEST_CRASH_FILE` appears.
pub(super) fn crash_on_request() {
    let file = std::env::var_os("SKEIN_TEST_CRASH_FILE");
    let is_requested = file.is_some_and(|file| std::fs::remove_file(file).is_ok());
    assert!(!is_requested, "injected worker crash");
}
