//! A thread that watches the workers and the local administrator's files.
//!
//! It shares no runtime with anything that a config could block. A dead or stuck worker cannot be
//! replaced, so the watchdog restarts the whole process: at once during a probation, where the
//! quarantine ends a series of restarts, and otherwise with a back-off.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use node_base::state::hold::Failure;
use node_config::safety::supervisor::ConfigSupervisor;
use proxy_server::{WorkerLiveness, WorkerState};

const INTERVAL: Duration = Duration::from_millis(500);
/// The consecutive checks that must find a stalled worker. With the three seconds until a worker
/// counts as stalled, this makes ten. Time in which the whole process was suspended is not counted.
const STALLED_CHECKS_MAX: u32 = 14;

/// Starts the thread, which ends with the last handle to `supervisor`.
pub fn start(supervisor: &Arc<ConfigSupervisor>, workers: WorkerLiveness) -> io::Result<()> {
    // A shared lock on the directory shows `skein config pin` that a node is running.
    let directory = File::open(supervisor.data_dir()).ok();
    let supervisor = Arc::downgrade(supervisor);
    let thread = std::thread::Builder::new().name("watchdog".to_owned());
    let run = move || {
        let _locked = directory.filter(|directory| directory.lock_shared().is_ok());
        watch(&supervisor, &workers);
    };
    thread.spawn(run).map(drop)
}

fn watch(supervisor: &Weak<ConfigSupervisor>, workers: &WorkerLiveness) {
    let mut detector = Detector::default();
    let started = Instant::now();
    let mut planned_restart = None;
    loop {
        std::thread::sleep(INTERVAL);
        let Some(supervisor) = supervisor.upgrade() else {
            return;
        };
        supervisor.read_instructions();
        let states: Vec<WorkerState> = workers.states().collect();
        match detector.check(&states, workers.panics()) {
            Finding::Healthy => {
                planned_restart = None;
                supervisor.pass_if_due(Instant::now());
            }
            Finding::Inconclusive => {}
            Finding::Panics(count) => {
                for _ in 0..count {
                    if !supervisor.fail(Failure::WorkerPanicked) {
                        break;
                    }
                }
            }
            Finding::WorkerLost(failure) if supervisor.fail(failure) => {
                supervisor.prepare_exit();
                restart(failure);
            }
            Finding::WorkerLost(failure) => {
                tracing::error!(error = %failure, "a worker is not serving");
                planned_restart =
                    Some((failure, supervisor.plan_restart(failure, started.elapsed())));
            }
        }
        if let Some((failure, uptime)) = planned_restart
            && started.elapsed() >= uptime
            && !supervisor.is_stopping()
        {
            supervisor.prepare_exit();
            restart(failure);
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Finding {
    Healthy,
    /// A worker may recover, or its loss is already reported.
    Inconclusive,
    /// This many tasks have panicked since the last check. Their workers still serve.
    Panics(u64),
    WorkerLost(Failure),
}

#[derive(Debug, Default)]
struct Detector {
    panics: u64,
    stalled_checks: u32,
    has_crashed: bool,
}

impl Detector {
    fn check(&mut self, workers: &[WorkerState], panics: u64) -> Finding {
        let new_panics = panics - std::mem::replace(&mut self.panics, panics);
        if workers.contains(&WorkerState::Crashed) {
            return match std::mem::replace(&mut self.has_crashed, true) {
                true => Finding::Inconclusive,
                false => Finding::WorkerLost(Failure::WorkerPanicked),
            };
        }
        self.stalled_checks = match workers.contains(&WorkerState::Stalled) {
            true => self.stalled_checks.saturating_add(1),
            false => 0,
        };
        match (self.stalled_checks, new_panics) {
            (STALLED_CHECKS_MAX, _) => Finding::WorkerLost(Failure::WorkerHung),
            (0, 0) => Finding::Healthy,
            (_, 0) => Finding::Inconclusive,
            (_, count) => Finding::Panics(count),
        }
    }
}

/// Under systemd the process exits, so that the next one inherits the stored sockets. Otherwise it
/// replaces itself: there may be nothing to restart it, and a rollback needs the store's quorum.
fn restart(failure: Failure) -> ! {
    tracing::error!(error = %failure, "restarting the node");
    telemetry::flush_log();
    if std::env::var_os("NOTIFY_SOCKET").is_none() {
        let arguments = std::env::args_os().skip(1);
        let error = match std::env::current_exe() {
            Ok(program) => Command::new(program).args(arguments).exec(),
            Err(error) => error,
        };
        tracing::error!(%error, "failed to restart the node; exiting");
        telemetry::flush_log();
    }
    std::process::exit(1)
}

#[cfg(test)]
mod tests {
    use WorkerState::{Crashed, Draining, Running, Stalled};

    use super::*;

    #[test]
    fn only_an_uninterrupted_stall_is_a_hang() {
        let mut detector = Detector::default();
        for last in [Running, Stalled] {
            for _ in 1..STALLED_CHECKS_MAX {
                let finding = detector.check(&[Running, Stalled], 0);
                assert_eq!(finding, Finding::Inconclusive);
            }
            let expected = match last {
                Stalled => Finding::WorkerLost(Failure::WorkerHung),
                _ => Finding::Healthy,
            };
            assert_eq!(detector.check(&[Running, last], 0), expected);
        }
        assert_eq!(detector.check(&[Stalled], 0), Finding::Inconclusive);
    }

    #[test]
    fn a_crash_of_several_workers_is_one_failure() {
        let mut detector = Detector::default();
        assert_eq!(detector.check(&[Running, Running], 1), Finding::Panics(1));
        assert_eq!(detector.check(&[Running, Draining], 1), Finding::Healthy);
        let lost = Finding::WorkerLost(Failure::WorkerPanicked);
        assert_eq!(detector.check(&[Crashed, Crashed], 3), lost);
        assert_eq!(detector.check(&[Crashed; 2], 3), Finding::Inconclusive);
    }
}
