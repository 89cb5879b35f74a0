//! The task that keeps the backend close to the applied state, or removes it when it is in the way.

use std::io;
use std::time::Duration;

use store_disk::{Backend, DataDir, SharedHistogram, is_disk_full};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinError;
use tokio::time::{Instant, sleep, timeout};

use super::policy::{Pacing, Position, QUICK_BYTES, Sizes};
use super::{BackendState, write};
use crate::config::StoreConfig;
use crate::log::LogStore;
use crate::state_machine::State;

/// The interval between checks while the backend is behind, and while it is not.
const INTERVAL: Duration = Duration::from_millis(500);
const IDLE_INTERVAL: Duration = Duration::from_secs(5);
/// The interval between checks of whether the applied state is durable in the log.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The delay before a failed backend is rebuilt.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The upper bound of the first commit latency bucket, as in etcd.
const COMMIT_BUCKET: Duration = Duration::from_millis(1);

pub(crate) struct BackendTask {
    /// `None` while it is removed.
    backend: Option<Backend>,
    /// `None` while it is empty or removed.
    written: Option<BackendState>,
    data: DataDir,
    log: LogStore,
    segment_bytes: u64,
    failed_at: Option<Instant>,
    pub(crate) commit_times: SharedHistogram,
}

impl BackendTask {
    pub(crate) fn new(
        backend: Option<Backend>,
        written: Option<BackendState>,
        log: LogStore,
        config: &StoreConfig,
    ) -> Self {
        Self {
            backend,
            written,
            data: config.data.clone(),
            log,
            segment_bytes: config.wal.segment_bytes,
            failed_at: None,
            commit_times: SharedHistogram::new(COMMIT_BUCKET),
        }
    }

    /// Runs until `stop` is signalled, and then catches up if that is quick.
    pub(crate) async fn run(
        mut self,
        mut states: watch::Receiver<State>,
        mut stop: mpsc::Receiver<()>,
    ) {
        let (mut pacing, mut is_stopping) = (Pacing::default(), false);
        loop {
            let state = states.borrow_and_update().clone();
            let position = Position {
                index: state.applied_index(),
                bytes: state.bytes,
            };
            let (is_behind, lag) = (self.is_behind(&state), self.lag(&state));
            let is_due = is_behind
                && match is_stopping {
                    true => lag <= QUICK_BYTES,
                    false => pacing.is_due(position, lag, Instant::now()),
                };
            let is_due = is_due && becomes_durable(&self.log, position.index).await;
            let checked = host::spawn_blocking(move || {
                self.check(state, is_due);
                (!is_stopping).then_some(self)
            });
            self = match checked.await.map_err(JoinError::try_into_panic) {
                Ok(Some(task)) => task,
                // The store reports a panic. Any other error means that the runtime is shutting down.
                Err(Ok(panic)) => std::panic::resume_unwind(panic),
                Ok(None) | Err(Err(_)) => return,
            };
            let next = async {
                if is_behind || matches!(timeout(IDLE_INTERVAL, states.changed()).await, Ok(Err(_)))
                {
                    sleep(INTERVAL).await;
                }
            };
            is_stopping = tokio::select! {
                () = next => false,
                _ = stop.recv() => true,
            };
        }
    }

    fn is_behind(&self, newest: &State) -> bool {
        let written = self.ancestor(newest).and_then(|state| state.applied);
        written != newest.applied && newest.image.import().is_none()
    }

    /// The written state, if `newest` derives from it.
    fn ancestor(&self, newest: &State) -> Option<&State> {
        let state = &self.written.as_ref()?.state;
        (state.generation == newest.generation
            && state.image.finished_import() == newest.image.finished_import())
        .then_some(state)
    }

    /// About how many bytes it takes to catch up.
    fn lag(&self, newest: &State) -> u64 {
        let all = newest.image.resident_bytes();
        self.ancestor(newest).map_or(all, |written| {
            // `bytes` misses what came from a snapshot, and the size misses what replaced history.
            let grown = all.saturating_sub(written.image.resident_bytes());
            newest.bytes.saturating_sub(written.bytes).clamp(grown, all)
        })
    }

    fn sizes(&self, state: &State) -> Sizes {
        // Only a failed write reveals a quota.
        let is_full = self.log.failure().is_some_and(|error| is_disk_full(&error));
        Sizes {
            data: state.image.resident_bytes() + state.receipts.bytes(),
            lag: self.lag(state),
            free: if is_full {
                0
            } else {
                self.data.free_bytes().unwrap_or(0)
            },
            segment: self.segment_bytes,
        }
    }

    /// Removes the backend if it must go, and writes `state` if that `is_due`. Blocks.
    fn check(&mut self, state: State, is_due: bool) {
        if !self.log.continues_a_snapshot() {
            // A corrupt snapshot is being replaced, and until then the backend is the only copy.
            return;
        }
        let reason = self.reason_to_remove(&state);
        if self.log.is_lost() && (reason.is_some() || self.data.is_displaced()) {
            // The backend may be the last copy on disk, or that of another directory.
            return;
        }
        if let Some(reason) = reason {
            tracing::info!(
                reason,
                "removing the backend; it is rebuilt when writes are light and there is space"
            );
            self.remove();
        }
        let may_retry = self.failed_at.is_none_or(|at| at.elapsed() >= RETRY_DELAY);
        if is_due
            && may_retry
            && self.sizes(&state).can_write(self.written.is_none())
            && let Err(error) = lifecycle::run_low_priority(|| self.write(state))
        {
            tracing::error!(%error, "the backend failed; this node keeps running, and rebuilds it later");
            self.failed_at = Some(Instant::now());
            self.remove();
        }
    }

    fn reason_to_remove(&self, state: &State) -> Option<&'static str> {
        let (backend, sizes) = (self.backend.as_ref()?, self.sizes(state));
        if sizes.is_disk_low() {
            Some("the log and the snapshots need its space")
        } else if self.written.is_some()
            && (self.ancestor(state).is_none() || sizes.is_far_behind())
        {
            Some("it is outdated")
        } else {
            (!backend.has_capacity(sizes.lag, sizes.budget()))
                .then_some("it would exceed its budget")
        }
    }

    fn remove(&mut self) {
        (self.backend, self.written) = (None, None);
        if let Err(error) = Backend::wipe(&self.data) {
            tracing::warn!(%error, "failed to remove the backend");
        }
    }

    fn write(&mut self, state: State) -> io::Result<()> {
        let started = Instant::now();
        let backend = match &mut self.backend {
            Some(backend) => backend,
            removed => {
                // The removal may have failed.
                Backend::wipe(&self.data)?;
                removed.insert(Backend::open(&self.data).map_err(io::Error::other)?.0)
            }
        };
        self.written = Some(write(backend, self.written.take(), state)?);
        self.commit_times.observe(started.elapsed());
        Ok(())
    }
}

/// Waits briefly until `index` is durable in the local log. If this disk is the slowest, an applied
/// entry may so far be durable only on other members.
async fn becomes_durable(log: &LogStore, index: u64) -> bool {
    let durable = async {
        while log.durable().index() < index {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(INTERVAL, durable).await.is_ok()
}
