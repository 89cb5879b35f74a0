//! The handle of the audit log, and the thread that writes it. No caller waits for the disk.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use serde_json::{Value, json};
use telemetry::Registry;

use super::Failure;
use super::entry::{Entry, Outcome, Who, text};
use super::file::LogFile;
use super::queue::{Dropped, Kind, Queue};

/// The pause after a write, in which further lines collect.
const BATCH_DELAY: Duration = Duration::from_millis(5);
/// How often an idle or failing file is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum time between two reports of dropped lines.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// A write that takes this long counts as a failure, and no longer delays the exit.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The audit log of this process. Cheap to clone. The default records nothing.
#[derive(Clone, Default)]
pub struct AuditLog(Option<Arc<Shared>>);

struct Shared {
    path: PathBuf,
    node: String,
    state: Mutex<State>,
    changed: Condvar,
    metrics: Metrics,
}

struct State {
    queue: Queue,
    error: Option<String>,
    /// When the writer last finished a write, with or without success.
    heartbeat: Instant,
    is_closing: bool,
    is_closed: bool,
}

#[derive(Clone, Default)]
struct Metrics {
    dropped: Family<[(&'static str, &'static str); 1], Counter>,
    write_errors: Counter,
}

impl AuditLog {
    /// Starts the writer if there is a `path`. A file that cannot be opened is not an error here,
    /// because that must not stop the proxy: see [`Self::failure`].
    pub fn start(path: Option<&Path>, node: &str) -> io::Result<Self> {
        let Some(path) = path else {
            return Ok(Self(None));
        };
        let shared = Arc::new(Shared {
            path: path.to_owned(),
            node: node.to_owned(),
            state: Mutex::new(State {
                queue: Queue::new(Instant::now()),
                error: None,
                heartbeat: Instant::now(),
                is_closing: false,
                is_closed: false,
            }),
            changed: Condvar::new(),
            metrics: Metrics::default(),
        });
        let log = Self(Some(Arc::clone(&shared)));
        log.record("Start", json!({}));
        let thread = std::thread::Builder::new().name("audit log".to_owned());
        thread.spawn(move || shared.write_until_closed())?;
        Ok(log)
    }

    pub fn is_enabled(&self) -> bool {
        self.0.is_some()
    }

    /// Records a change that the mesh made by itself, as the action `Skein/{action}`.
    pub fn record(&self, action: &str, target: Value) {
        self.push(Kind::Change, Entry::automatic(action, target));
    }

    /// Records a denial on the admin port.
    pub fn record_denial(&self, denial: &admin::Denial<'_>) {
        if !self.is_enabled() {
            return;
        }
        let name = (denial.name.as_deref()).or_else(|| denial.client.common_name());
        let entry = Entry {
            who: Who::new(denial.client.certificate(), name),
            source: Some(denial.source),
            action: text(denial.method),
            target: json!({ "port": "admin", "path": text(denial.path) }),
            outcome: Outcome::Denied,
            code: Some("PermissionDenied".to_owned()),
            reason: None,
        };
        self.push(Kind::Attempt, entry);
    }

    /// Set while the file cannot be written.
    pub fn failure(&self) -> Option<Failure> {
        let shared = self.0.as_ref()?;
        let state = shared.lock();
        let error = match state.heartbeat.elapsed() > CHECK_INTERVAL + STALL_TIMEOUT {
            true => "a write has stalled".to_owned(),
            false => state.error.clone()?,
        };
        let path = shared.path.display().to_string();
        Some(Failure { path, error })
    }

    pub fn register(&self, registry: &mut Registry) {
        let metrics = self.0.as_ref().map(|shared| shared.metrics.clone());
        let metrics = metrics.unwrap_or_default();
        for kind in [Kind::Change, Kind::Attempt] {
            metrics.count_dropped(kind, 0);
        }
        let help = "Audit log lines dropped at a limit: `change` or `attempt`";
        registry.register("skein_audit_lines_dropped", help, metrics.dropped);
        let help = "Failed attempts to open or write the audit log";
        registry.register("skein_audit_write_errors", help, metrics.write_errors);
    }

    /// Writes the remaining lines to the disk, and stops the writer. It blocks.
    pub fn close(&self) {
        let Some(shared) = &self.0 else { return };
        self.record("Stop", json!({}));
        shared.lock().is_closing = true;
        shared.changed.notify_all();
        let silence = shared.lock().heartbeat.elapsed();
        let limit = STALL_TIMEOUT.saturating_sub(silence.saturating_sub(CHECK_INTERVAL));
        if !shared.wait(limit, |state| state.is_closed) {
            tracing::error!("the audit log has stalled; its last lines may be lost");
        }
    }

    pub(super) fn push(&self, kind: Kind, entry: Entry) {
        let Some(shared) = &self.0 else { return };
        let line = entry.into_line(&shared.node);
        let mut state = shared.lock();
        if state.queue.is_empty() {
            shared.changed.notify_all();
        }
        if !state.queue.push(kind, &line, Instant::now()) {
            shared.metrics.count_dropped(kind, 1);
        }
    }
}

impl Metrics {
    fn count_dropped(&self, kind: Kind, lines: u64) {
        let kind = match kind {
            Kind::Change => "change",
            Kind::Attempt => "attempt",
        };
        self.dropped.get_or_create(&[("kind", kind)]).inc_by(lines);
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Returns whether `condition` was met within `timeout`.
    fn wait(&self, timeout: Duration, condition: impl Fn(&State) -> bool) -> bool {
        let waited = (self.changed).wait_while_for(&mut self.lock(), |it| !condition(it), timeout);
        !waited.timed_out()
    }

    fn write_until_closed(&self) {
        let mut file = LogFile::new(self.path.clone());
        let mut next_report = Instant::now();
        while !self.lock().is_closing {
            let result = file.append(|| self.next_batch(&mut next_report));
            self.note_result(&result);
            std::thread::sleep(BATCH_DELAY);
            self.wait(CHECK_INTERVAL, |state| {
                state.is_closing || (result.is_ok() && !state.queue.is_empty())
            });
        }
        let last_batch = || self.next_batch(&mut Instant::now());
        if let Err(error) = file.append(last_batch).and_then(|()| file.sync()) {
            let queued = last_batch();
            let bytes = file.unwritten().iter().chain(&queued);
            let lost_lines = bytes.filter(|it| **it == b'\n').count();
            tracing::error!(%error, lost_lines, "failed to write the end of the audit log");
        }
        self.lock().is_closed = true;
        self.changed.notify_all();
    }

    /// The queued lines, and one about dropped lines if that is due.
    fn next_batch(&self, next_report: &mut Instant) -> Vec<u8> {
        let mut state = self.lock();
        let mut batch = state.queue.take();
        if state.queue.dropped != Dropped::default() && Instant::now() >= *next_report {
            let Dropped { changes, attempts } = std::mem::take(&mut state.queue.dropped);
            drop(state);
            *next_report = Instant::now() + REPORT_INTERVAL;
            tracing::warn!(changes, attempts, "the audit log dropped lines");
            let target = json!({ "changes": changes, "attempts": attempts });
            let line = Entry::automatic("DropLines", target).into_line(&self.node);
            batch.extend_from_slice(line.as_bytes());
        }
        batch
    }

    fn note_result(&self, result: &io::Result<()>) {
        let error = result.as_ref().err().map(ToString::to_string);
        self.metrics.write_errors.inc_by(error.is_some().into());
        let (mut state, path) = (self.lock(), self.path.display());
        match &error {
            _ if error == state.error => {}
            Some(error) => tracing::error!(
                %path,
                error,
                "failed to write the audit log; retrying; its directory must exist, be writable \
                 and have free space"
            ),
            None => tracing::info!(%path, "the audit log is writable again"),
        }
        (state.error, state.heartbeat) = (error, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_an_outage_each_line_is_written_or_reported_as_dropped() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("missing/audit");
        let log = AuditLog::start(Some(&path), "n1").unwrap();
        while log.failure().is_none() {
            std::thread::sleep(BATCH_DELAY);
        }
        for _ in 0..50 {
            log.push(
                Kind::Attempt,
                Entry::automatic("Flood", "x".repeat(100_000).into()),
            );
        }
        log.record("Change", json!({}));
        std::fs::create_dir(path.parent().unwrap()).unwrap();
        log.close();

        let written = std::fs::read_to_string(path).unwrap();
        assert_eq!(written.matches("Skein/Flood").count(), 41);
        assert!(written.contains(r#""Skein/DropLines","target":{"changes":0,"attempts":9}"#));
        assert!(written.contains("Skein/Change") && written.contains("Skein/Stop"));
    }
}
