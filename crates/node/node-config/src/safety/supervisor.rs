//! The handle through which a node reports what it runs and how that fails, and learns its
//! [`Restrictions`].

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mesh_report::event::{Event, EventKind};
use mesh_report::view::Severity;
use model::{ConfigRevision, MeshId, NodeName};
use node_base::last_known_good::previous;
use node_base::state::event_log::{EventLog, now_ms};
use node_base::state::hold::Failure;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use crate::safety::ledger::{DEATHS_WITHOUT_FALLBACK_MAX, FAILURES_MAX, Ledger};
use crate::safety::pin;
use crate::safety::restrictions::Restrictions;

/// For how long after a version is applied a failure counts against it.
const PROBATION: Duration = Duration::from_secs(60);

/// The longest that a restart for a lost worker is delayed, counted from the start of the process.
const RESTART_BACKOFF_MAX: Duration = Duration::from_secs(60);

/// Supervises the configs of one process. Methods that change its state block on the disk.
#[derive(Debug)]
pub struct ConfigSupervisor {
    data_dir: PathBuf,
    name: NodeName,
    events: EventLog,
    is_clean_start: bool,
    /// A copy of the ledger's, whose lock is held during writes.
    crashes_ms: Vec<u64>,
    state: Mutex<State>,
    restrictions: watch::Sender<Restrictions>,
}

#[derive(Debug)]
struct State {
    ledger: Ledger,
    probation_started: Instant,
    is_stopping: bool,
    /// Whether the last write failed, so that an error is logged once.
    is_unsaved: bool,
    is_pin_unreadable: bool,
}

impl ConfigSupervisor {
    /// Loads the pin and the quarantines, and counts the crash of the previous process, if any.
    pub fn open(data_dir: &Path, name: NodeName, events: EventLog) -> Self {
        let mut ledger = Ledger::load(data_dir).unwrap_or_else(|error| {
            tracing::warn!(%error, "failed to load the quarantined config versions");
            Ledger::default()
        });
        let boot_id = std::fs::read_to_string("/proc/sys/kernel/random/boot_id");
        let boot_id = boot_id.unwrap_or_default().trim().to_owned();
        if ledger.boot_id != boot_id {
            (ledger.boot_id, ledger.on_probation) = (boot_id, None);
        }
        for event in &ledger.events {
            events.record(event.clone());
        }
        let interrupted = ledger
            .on_probation
            .filter(|_| !pin::is_retry_requested(data_dir));
        let mut supervisor = Self {
            data_dir: data_dir.to_owned(),
            name,
            events,
            is_clean_start: !ledger.is_running,
            crashes_ms: Vec::new(),
            restrictions: watch::Sender::new(Restrictions {
                pin: None,
                mesh_id: ledger.mesh_id,
                quarantines: ledger.quarantines(),
            }),
            state: Mutex::new(State {
                ledger,
                probation_started: Instant::now(),
                is_stopping: false,
                is_unsaved: false,
                is_pin_unreadable: false,
            }),
        };
        if let Some(revision) = interrupted {
            let kept = previous::load(data_dir).unwrap_or_default();
            let mut earlier = kept.iter().map(|it| it.revision.0);
            let failures_max = match earlier.any(|it| 0 < it && it < revision.0) {
                true => FAILURES_MAX,
                false => DEATHS_WITHOUT_FALLBACK_MAX,
            };
            supervisor.count_failure(Failure::ProcessDied, failures_max);
        }
        supervisor.update(&mut supervisor.lock(), |ledger| ledger.start(now_ms()));
        supervisor.crashes_ms = supervisor.state.get_mut().ledger.crashes_ms.clone();
        supervisor.read_instructions();
        supervisor
    }

    pub fn data_dir(&self) -> &Path {
        &self.data_dir
    }

    /// Whether the previous process shut down cleanly, or there was none.
    pub fn is_clean_start(&self) -> bool {
        self.is_clean_start
    }

    /// The times of the recent starts that followed no clean stop, including this one.
    pub fn crashes_ms(&self) -> &[u64] {
        &self.crashes_ms
    }

    pub fn restrictions(&self) -> watch::Receiver<Restrictions> {
        self.restrictions.subscribe()
    }

    /// Call it before the node compiles a version that it is not running yet. That may
    /// quarantine the version, if `digest` shows that it repeats a quarantined one.
    pub fn begin(&self, mesh_id: Option<MeshId>, revision: ConfigRevision, digest: u64) {
        self.start_probation(|ledger| ledger.begin(mesh_id, revision, digest));
    }

    /// Call it before the node returns to a config that it ran before. A pinned config is never on
    /// probation, because the administrator has chosen it.
    pub fn resume(&self, mesh_id: Option<MeshId>, revision: ConfigRevision) {
        let is_pinned = self.restrictions.borrow().pin.is_some();
        match is_pinned {
            true => self.suspend(),
            false => self.start_probation(|ledger| ledger.resume(mesh_id, revision)),
        }
    }

    /// Forgets the failures of the versions after `revision`, which the mesh no longer has.
    pub fn forget_after(&self, revision: ConfigRevision) {
        self.update(&mut self.lock(), |ledger| ledger.forget_after(revision));
    }

    /// Forgets the quarantine of `revision` if `digest` shows that another config has its number.
    pub fn forget_if_replaced(&self, revision: ConfigRevision, digest: u64) {
        self.update(&mut self.lock(), |ledger| {
            ledger.forget_if_replaced(revision, digest)
        });
    }

    /// Records a requested shutdown. After this, no exit of the process counts as a crash.
    pub fn stop(&self) {
        self.prepare_exit();
        self.update(&mut self.lock(), |ledger| ledger.is_running = false);
    }

    /// Keeps the end of this process from counting as a further failure.
    pub fn prepare_exit(&self) {
        self.lock().is_stopping = true;
        self.suspend();
    }

    pub fn is_stopping(&self) -> bool {
        self.lock().is_stopping
    }

    /// Records the loss of a worker for which no version is to blame, and returns the uptime at
    /// which to restart. That doubles with each process in a row that loses one early.
    pub fn plan_restart(&self, failure: Failure, uptime: Duration) -> Duration {
        let event = Event::new(
            EventKind::Node,
            &self.name,
            format!("restarts because {failure}"),
        );
        let event = event.with_severity(Severity::Error).at(now_ms());
        self.events.record(event.clone());
        let mut state = self.lock();
        let earlier = match uptime < RESTART_BACKOFF_MAX {
            true => state.ledger.worker_restarts,
            false => 0,
        };
        self.update(&mut state, |ledger| {
            ledger.worker_restarts = earlier.saturating_add(1);
            ledger.keep_event(event);
        });
        match state.is_unsaved {
            // The next process would not know that it has to wait longer.
            true => RESTART_BACKOFF_MAX,
            false => Duration::from_secs(2_u64.saturating_pow(earlier)).min(RESTART_BACKOFF_MAX),
        }
    }

    /// Ends the probation if it has lasted long enough. Call it while the workers are healthy.
    pub fn pass_if_due(&self, now: Instant) {
        let mut state = self.lock();
        let is_due = now.saturating_duration_since(state.probation_started) >= PROBATION;
        if is_due && state.ledger.on_probation.is_some() {
            self.update(&mut state, Ledger::pass);
        }
    }

    /// Counts a worker's failure against the version on probation. Returns `false` if there is
    /// none, or if the next process would not learn of the failure.
    pub fn fail(&self, failure: Failure) -> bool {
        self.count_failure(failure, FAILURES_MAX)
    }

    /// Stops counting failures until the next config is applied.
    fn suspend(&self) {
        self.update(&mut self.lock(), |ledger| ledger.on_probation = None);
    }

    pub(super) fn lift(&self, revision: ConfigRevision) {
        self.update(&mut self.lock(), |ledger| ledger.lift(revision));
        tracing::info!(%revision, "lifted the quarantine of a config version");
        let message = format!("lifted the quarantine of version {revision}");
        let event = Event::new(EventKind::Config, &self.name, message);
        self.events.record(event.with_version(revision.0));
    }

    /// Picks up the local administrator's pin, and a request to retry.
    pub fn read_instructions(&self) {
        let pin = pin::load(&self.data_dir);
        let was_unreadable = std::mem::replace(&mut self.lock().is_pin_unreadable, pin.is_err());
        if pin::take_retry_request(&self.data_dir) {
            let quarantines = self.restrictions.borrow().quarantines.clone();
            quarantines.iter().for_each(|it| self.lift(it.revision));
        }
        match pin {
            Ok(pin) => self.set_pin(pin),
            Err(error) if !was_unreadable => tracing::error!(
                %error,
                "failed to read the config pin; run `skein config pin` or `unpin` again"
            ),
            Err(_) => {}
        }
    }

    fn set_pin(&self, pin: Option<ConfigRevision>) {
        let replace = |it: &mut Restrictions| std::mem::replace(&mut it.pin, pin) != pin;
        if !self.restrictions.send_if_modified(replace) {
            return;
        }
        let event = |message: String| Event::new(EventKind::Config, &self.name, message);
        if let Some(revision) = pin {
            self.suspend();
            tracing::warn!(%revision, "the config is pinned; this node ignores config changes");
            let event = event(format!("is pinned to version {revision}")).with_version(revision.0);
            self.events.record(event.with_severity(Severity::Warning));
        } else {
            tracing::info!("the config is no longer pinned");
            self.events.record(event("is no longer pinned".to_owned()));
        }
    }

    fn start_probation(&self, change: impl FnOnce(&mut Ledger)) {
        let mut state = self.lock();
        if !state.is_stopping {
            state.probation_started = Instant::now();
            self.update(&mut state, change);
        }
    }

    fn count_failure(&self, failure: Failure, failures_max: u32) -> bool {
        let mut state = self.lock();
        let Some(revision) = state.ledger.on_probation else {
            return false;
        };
        let message = if self.update(&mut state, |ledger| ledger.fail(failure, failures_max)) {
            tracing::error!(
                %revision,
                error = %failure,
                "quarantined a config version after repeated failures; using the one before"
            );
            format!("quarantined version {revision}: {failure}")
        } else {
            tracing::warn!(%revision, error = %failure, "a failure followed a new config version");
            format!("failed right after version {revision}: {failure}")
        };
        let event = Event::new(EventKind::Config, &self.name, message).with_version(revision.0);
        let event = event.with_severity(Severity::Error).at(now_ms());
        self.events.record(event.clone());
        self.update(&mut state, |ledger| ledger.keep_event(event));
        !state.is_unsaved
    }

    /// Changes the ledger, saves it, and publishes its quarantines.
    fn update<T>(&self, state: &mut State, change: impl FnOnce(&mut Ledger) -> T) -> T {
        let before = state.ledger.clone();
        let result = change(&mut state.ledger);
        if state.ledger == before {
            return result;
        }
        let saved = state.ledger.save(&self.data_dir);
        // At a start and a stop, the control plane reports an unwritable data directory.
        let is_news = !state.is_unsaved && state.ledger.on_probation.is_some();
        if let (Err(error), true) = (&saved, is_news) {
            tracing::warn!(
                %error,
                "failed to save the config probation; a crash would not lead to a fallback"
            );
        }
        state.is_unsaved = saved.is_err();
        let quarantines = state.ledger.quarantines();
        self.restrictions.send_if_modified(|restrictions| {
            restrictions.mesh_id = state.ledger.mesh_id;
            std::mem::replace(&mut restrictions.quarantines, quarantines)
                != restrictions.quarantines
        });
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl Drop for ConfigSupervisor {
    /// An exit with an error, such as a port in use, does not count as a crash.
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.stop();
        }
    }
}

#[cfg(test)]
mod tests {
    use node_base::last_known_good::ConfigWriter;
    use proxy_config::ConfigSet;

    use super::*;

    const TWO: ConfigRevision = ConfigRevision(2);

    fn open(dir: &Path) -> ConfigSupervisor {
        ConfigSupervisor::open(dir, "n1".parse().unwrap(), EventLog::default())
    }

    /// A data directory with these revisions as its configs.
    fn data_dir(revisions: &[u64]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        let writer = ConfigWriter::new(dir.path().to_owned());
        for revision in revisions.iter().copied().map(ConfigRevision) {
            writer.save(&ConfigSet::default(), None, revision).unwrap();
        }
        dir
    }

    /// The number of processes that run version 2 and die after `act`, until it is quarantined.
    fn deaths_until_quarantine(dir: &Path, act: impl Fn(&ConfigSupervisor)) -> Option<usize> {
        (0..8).find(|run| {
            let supervisor = open(dir);
            if !supervisor.restrictions().borrow().admits(None, TWO) {
                return true;
            }
            match run {
                0 => supervisor.begin(None, TWO, 0),
                _ => supervisor.resume(None, TWO),
            }
            act(&supervisor);
            std::mem::forget(supervisor);
            false
        })
    }

    #[test]
    fn two_deaths_quarantine_a_version_or_five_if_it_is_the_only_one() {
        let deaths = |revisions| deaths_until_quarantine(data_dir(revisions).path(), |_| {});
        assert_eq!(deaths(&[1, 2]), Some(2));
        assert_eq!(deaths(&[1]), Some(2), "it died before saving version 2");
        assert_eq!(deaths(&[2]), Some(5));
    }

    #[test]
    fn a_stop_a_reboot_and_a_late_crash_do_not_count() {
        let deaths =
            |act: fn(&ConfigSupervisor)| deaths_until_quarantine(data_dir(&[1, 2]).path(), act);
        assert_eq!(deaths(|it| it.pass_if_due(Instant::now())), Some(2));
        assert_eq!(
            deaths(|it| it.pass_if_due(Instant::now() + PROBATION)),
            None
        );
        assert_eq!(deaths(ConfigSupervisor::stop), None);
        let reboot = |it: &ConfigSupervisor| {
            it.update(&mut it.lock(), |ledger| ledger.boot_id = "earlier".into());
        };
        assert_eq!(deaths(reboot), None);
    }

    #[test]
    fn restarts_back_off_up_to_a_limit_until_a_process_lasts() {
        let dir = data_dir(&[1]);
        let plan = |dir: &Path, uptime| {
            open(dir)
                .plan_restart(Failure::WorkerPanicked, Duration::from_secs(uptime))
                .as_secs()
        };
        let planned = [0, 0, 0, 0, 0, 0, 0, 0, 60, 0].map(|uptime| plan(dir.path(), uptime));
        assert_eq!(planned, [1, 2, 4, 8, 16, 32, 60, 60, 1, 2]);
        assert_eq!(plan(&dir.path().join("missing"), 0), 60);
    }

    #[test]
    fn a_request_to_retry_lifts_the_quarantine_once() {
        let dir = data_dir(&[1, 2]);
        assert_eq!(deaths_until_quarantine(dir.path(), |_| {}), Some(2));
        assert_eq!(open(dir.path()).events.recent().len(), 2);
        pin::request_retry(dir.path()).unwrap();
        assert_eq!(deaths_until_quarantine(dir.path(), |_| {}), Some(1));
    }
}
