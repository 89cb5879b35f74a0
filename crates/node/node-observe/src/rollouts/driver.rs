//! The task that advances the active roll-out while this server leads, and then watches it.
//!
//! Every step is stored with a compare on the record, so the task can stop at any point, and it
//! never overwrites an operator's command.

use std::time::{Duration, Instant, SystemTime};

use model::ConfigRevision;
use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_base::state::records::Change;
use node_config::history::{self, Author, Undo};
use node_config::staging::record::{self, Current, Watched};
use node_trust::records::Records;
use rollout::{Controller, Now, Rollout, State};
use store_mvcc::Image;
use store_server::{LeaderDeadline, Limits, StoreServer};
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::rollouts::observer::Observer;
pub use crate::rollouts::observer::Sources;

/// How often the task looks for a roll-out.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
/// The pause between two steps.
const STEP_INTERVAL: Duration = Duration::from_millis(500);
/// The same after the last stage, unless the bake time is shorter.
const WATCH_INTERVAL: Duration = Duration::from_secs(5);

/// Advances, completes and reverts roll-outs.
pub struct Driver {
    pub server: StoreServer,
    pub records: Records,
    pub limits: Limits,
    pub sources: Sources,
}

/// What one leader remembers about one roll-out. The next leader starts without it.
struct Memory {
    version: u64,
    started: Instant,
    controller: Controller,
    observer: Observer,
}

impl Memory {
    fn new(image: &Image, version: u64) -> Self {
        Self {
            version,
            started: Instant::now(),
            controller: Controller::default(),
            observer: Observer::new(record::all(image)),
        }
    }
}

impl Driver {
    /// Never returns.
    pub async fn run(self) {
        while_leader(self.records.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        let (mut memory, mut watch_at) = (None, Instant::now());
        while term.is_current() {
            // Agents that are still reconnecting would look lost.
            let is_ready = !self.sources.peers.borrow().is_incomplete;
            if is_ready && self.has_quorum() {
                let current = record::current(&self.records.local_image());
                if let Some(current) = current {
                    memory = Some(self.drive(&term, current.rollout.change.version).await);
                    watch_at = Instant::now();
                } else if watch_at <= Instant::now() {
                    let pause = self.watch(&mut memory).await;
                    watch_at = Instant::now() + pause;
                }
            }
            term.sleep(IDLE_INTERVAL).await;
        }
    }

    fn has_quorum(&self) -> bool {
        self.server.store().status().quorum
    }

    /// Returns when the roll-out of `version` has finished, or the term or its quorum is lost.
    async fn drive(&self, term: &Term, version: u64) -> Memory {
        let mut memory = Memory::new(&self.records.local_image(), version);
        let mut logged_error = None;
        while term.is_current() && self.has_quorum() {
            let image = self.records.local_image();
            let Some(current) = record::current(&image).filter(|it| it.version().0 == version)
            else {
                break;
            };
            let result = if current.rollout.is_undone() {
                self.revert(&image, &current).await
            } else {
                let next;
                (memory, next) = self.step(memory, &image, &current.rollout).await;
                match next {
                    Some(next) => self.store(&current, &next).await,
                    None => Ok(false),
                }
            };
            let error = result.as_ref().err().map(|it| it.message().to_owned());
            if let Some(error) = error.as_ref().filter(|_| error != logged_error) {
                tracing::warn!(version, error, "failed to advance the roll-out; retrying");
            }
            logged_error = error;
            if !matches!(result, Ok(true)) {
                sleep(STEP_INTERVAL).await;
            }
        }
        memory
    }

    /// One step for the roll-out that is watched, if any. Returns the pause before the next.
    async fn watch(&self, memory: &mut Option<Memory>) -> Duration {
        let (image, known) = (self.records.local_image(), memory.take());
        let Some(watched) = record::watched(&image) else {
            return WATCH_INTERVAL;
        };
        let version = watched.rollout.change.version;
        let known = known.filter(|it| it.version == version);
        let known = known.unwrap_or_else(|| Memory::new(&image, version));
        let (known, next) = self.step(known, &image, &watched.rollout).await;
        *memory = Some(known);
        let next = match next {
            Some(next) => Some(next),
            None => self.revert_late(&image, &watched).await,
        };
        let bake = Duration::from_millis(watched.rollout.policy.bake_ms);
        let pause = bake.clamp(STEP_INTERVAL, WATCH_INTERVAL);
        let Some(next) = next else { return pause };
        let change = record::amend(watched.unchanged(), &next);
        // After a failed write, the next step decides the same.
        if !self.records.commit(change).await.unwrap_or(false) {
            return pause;
        }
        if next.late_harm != watched.rollout.late_harm
            && let Some(reason) = next.late_warning()
        {
            tracing::warn!(version, reason, "found harm after a roll-out");
        }
        next.late_revert_reason().map_or(pause, |_| Duration::ZERO)
    }

    /// Reverts the watched version if that is due, and returns the record to store if it is refused.
    /// Admission refuses it if a version has followed `image`.
    async fn revert_late(&self, image: &Image, watched: &Watched) -> Option<Rollout> {
        let reason = watched.rollout.late_revert_reason()?;
        let version = ConfigRevision(watched.rollout.change.version);
        let result = self
            .undo(image, version, &reason, watched.unchanged())
            .await;
        let status = result.err().filter(|it| it.code() != Code::Unavailable)?;
        let mut kept = watched.rollout.clone();
        kept.end_watch(&format!("the revert failed: {}", status.message()));
        Some(kept)
    }

    /// Observes the nodes, and returns the next state if it must be stored.
    async fn step(
        &self,
        mut memory: Memory,
        image: &Image,
        rollout: &Rollout,
    ) -> (Memory, Option<Rollout>) {
        let rollout = rollout.clone();
        let sample = match rollout.needs_reports() || rollout.is_watched() {
            true => Some(memory.observer.sample(&self.sources, &rollout).await),
            false => None,
        };
        let (config, image) = (self.sources.config.clone(), image.clone());
        // The work grows with the mesh and the config.
        blocking::run(move || {
            let observe = |sample| {
                let config = config.at_least(&image).clone();
                memory.observer.observe(sample, &rollout, config)
            };
            let nodes = sample.map(observe).unwrap_or_default();
            let now = Now {
                unix_ms: record::unix_ms(SystemTime::now()),
                monotonic: memory.started.elapsed(),
            };
            let is_last = image.config_revision().0 == rollout.change.version;
            let next = match rollout.is_active() {
                true => memory.controller.step(&rollout, &nodes, now),
                false => memory.controller.watch(&rollout, &nodes, now, is_last),
            };
            (memory, next)
        })
        .await
    }

    /// Returns whether a revert is due.
    async fn store(&self, current: &Current, next: &Rollout) -> Result<bool, Status> {
        let change = record::store_step(&self.records.local_image(), current, next);
        let is_stored = self.records.commit(change).await?;
        if is_stored {
            log_transition(&current.rollout, next);
        }
        Ok(is_stored && next.is_undone())
    }

    /// Commits the version that undoes the failed one. Returns whether it did.
    async fn revert(&self, image: &Image, current: &Current) -> Result<bool, Status> {
        let (version, reason) = (current.version(), &current.rollout.reason);
        let result = self.undo(image, version, reason, current.unchanged()).await;
        if let Err(status) = &result
            && status.code() != Code::Unavailable
            && current.rollout.revert_error.as_deref() != Some(status.message())
        {
            // It may never succeed, so operators must see the error and be able to give up.
            let mut failing = Rollout::clone(&current.rollout);
            failing.revert_error = Some(status.message().to_owned());
            self.store(current, &failing).await?;
        }
        result
    }

    async fn undo(
        &self,
        image: &Image,
        version: ConfigRevision,
        reason: &str,
        expect: Change,
    ) -> Result<bool, Status> {
        let undo = Undo {
            version,
            author: Author::skein(),
            reason: reason.to_owned(),
            expect,
        };
        let deadline = LeaderDeadline::internal(&self.limits);
        let reverted_in = history::revert(&self.server, image, undo, deadline).await?;
        if let Some(revision) = reverted_in {
            tracing::warn!(%version, %revision, reason, "reverted a config version");
            let target = serde_json::json!({ "version": version.0, "config_revision": revision.0 });
            self.sources.info.audit.record("RevertConfig", target);
        }
        Ok(reverted_in.is_some())
    }
}

fn log_transition(before: &Rollout, after: &Rollout) {
    if (before.state, before.stage) == (after.state, after.stage) {
        return;
    }
    let (version, state, summary) = (after.change.version, after.state.as_str(), after.summary());
    match after.state {
        State::Paused => tracing::warn!(version, state, summary, "a roll-out has paused"),
        _ if after.is_undone() => tracing::warn!(version, state, summary, "a roll-out has failed"),
        _ => tracing::info!(version, state, summary, "a roll-out has advanced"),
    }
}
