//! Runs background work at a lower scheduling priority.

use std::panic::resume_unwind;
use std::thread;

use parking_lot::Mutex;

/// The `nice` value of background threads. They get about a quarter of the CPU time of a normal
/// thread, so they make progress even when all cores are busy.
const NICENESS: i32 = 5;

/// Lowers the scheduling priority of the calling thread. Raising it again requires privileges.
pub fn lower_thread_priority() {
    // On Linux this affects only the calling thread.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "failed to lower the priority of a background thread");
    }
}

/// Runs `work` on a new low-priority thread and blocks until it returns. Falls back to the calling
/// thread if no thread can be spawned.
pub fn run_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let slot = Mutex::new(Some(work));
    let run = || {
        let work = slot.lock().take();
        work.expect("the work runs only once")()
    };
    let run_niced = || {
        lower_thread_priority();
        run()
    };
    let joined =
        thread::scope(
            |scope| match thread::Builder::new().spawn_scoped(scope, run_niced) {
                Ok(thread) => thread.join(),
                Err(_) => Ok(run()),
            },
        );
    joined.unwrap_or_else(|panic| resume_unwind(panic))
}

#[cfg(test)]
mod tests {
    use rustix::process::getpriority_process;

    use super::*;

    #[test]
    fn lowers_the_priority_of_the_work_but_not_of_the_caller() {
        let before = getpriority_process(None).unwrap();
        let during = run_low_priority(|| getpriority_process(None).unwrap());
        assert_eq!(during, before.max(NICENESS));
        assert_eq!(getpriority_process(None).unwrap(), before);
    }

    #[test]
    #[should_panic(expected = "on purpose")]
    fn a_panic_propagates_to_the_caller() {
        run_low_priority(|| panic!("on purpose"));
    }
}
