//! Ties a child process to the demo or test that started it.

use rustix::process::{Pid, Signal, getppid, set_parent_process_death_signal};

/// The environment variable with the id of the process that a child must not outlive.
pub const PARENT_VARIABLE: &str = "SKEIN_PARENT_PID";

/// Makes this process exit when its parent does, even if the parent is killed with SIGKILL. Does
/// nothing unless [`PARENT_VARIABLE`] is set.
pub fn exit_with_parent() {
    let Some(parent) = std::env::var(PARENT_VARIABLE)
        .ok()
        .and_then(|pid| pid.parse().ok())
    else {
        return;
    };
    // If this fails, the demo still stops its children on Ctrl-C.
    let _ = set_parent_process_death_signal(Some(Signal::TERM));
    let orphaned = getppid().map(Pid::as_raw_pid) != Some(parent);
    if orphaned {
        std::process::exit(1);
    }
}
