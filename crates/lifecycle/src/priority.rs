//! Work that nobody waits for, behind what somebody waits for.

use std::panic::resume_unwind;
use std::sync::{Mutex, PoisonError};
use std::thread;

/// How much this yields to others (`nice`): it gets a quarter of what an equal would get, so it goes
/// on even where all cores are busy for ever.
const NICENESS: i32 = 5;

/// From now on this thread yields to all others. It cannot take that back without special rights.
pub fn lower_thread_priority() {
    // On Linux this is the calling thread alone. Where it is refused, all are equal, as before.
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(fault = %error, "background work runs as everything else does");
    }
}

/// Does `work` on a thread of its own that yields to all others; on this one, if the system has no
/// more threads. Blocks until it is done.
pub fn run_low_priority<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    let slot = Mutex::new(Some(work));
    let run = || {
        let work = slot.lock().unwrap_or_else(PoisonError::into_inner).take();
        work.expect("it is run once")()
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
    fn the_work_yields_and_its_caller_does_not() {
        let before = getpriority_process(None).unwrap();
        let during = run_low_priority(|| getpriority_process(None).unwrap());
        assert_eq!(during, before.max(NICENESS));
        assert_eq!(getpriority_process(None).unwrap(), before);
    }

    #[test]
    #[should_panic(expected = "on purpose")]
    fn a_panic_is_the_callers() {
        run_low_priority(|| panic!("on purpose"));
    }
}
