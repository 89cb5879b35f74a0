//! The task that advances the active roll-out while this server leads.
//!
//! Every step is stored with a compare on the record, so the task can stop at any point, and it
//! never overwrites an operator's command.

use std::time::{Duration, Instant, SystemTime};

use node_base::blocking;
use node_base::leader::{Term, while_leader};
use node_config::history::{self, Author, Undo};
use node_config::staging::record::{self, Current};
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

/// Advances, completes and reverts roll-outs.
pub struct Driver {
    pub server: StoreServer,
    pub records: Records,
    pub limits: Limits,
    pub sources: Sources,
}

/// What one leader remembers about one roll-out. The next leader starts without it.
struct Memory {
    started: Instant,
    controller: Controller,
    observer: Observer,
}

impl Driver {
    /// Never returns.
    pub async fn run(self) {
        while_leader(self.records.store(), |term| self.lead(term)).await;
    }

    async fn lead(&self, term: Term) {
        while term.is_current() {
            // Agents that are still reconnecting would look lost.
            let is_ready = !self.sources.peers.borrow().is_incomplete;
            if is_ready
                && self.has_quorum()
                && let Some(current) = record::current(&self.records.local_image())
            {
                self.drive(&term, current.rollout.change.version).await;
            }
            term.sleep(IDLE_INTERVAL).await;
        }
    }

    fn has_quorum(&self) -> bool {
        self.server.store().status().quorum
    }

    /// Returns when the roll-out of `version` has finished, or the term or its quorum is lost.
    async fn drive(&self, term: &Term, version: u64) {
        let mut memory = Memory {
            started: Instant::now(),
            controller: Controller::default(),
            observer: Observer::new(record::all(&self.records.local_image())),
        };
        let mut logged_error = None;
        while term.is_current() && self.has_quorum() {
            let image = self.records.local_image();
            let Some(current) = record::current(&image).filter(|it| it.version().0 == version)
            else {
                return;
            };
            let result = if current.rollout.is_undone() {
                self.revert(&image, &current).await
            } else {
                let next;
                (memory, next) = self.step(memory, &image, &current).await;
                match next {
                    Some(next) => self.store(&current, &next).await,
                    None => Ok(false),
                }
            };
            let error = result.as_ref().err().map(|it| it.message().to_owned());
            if let Some(error) = error.as_ref().filter(|_| error != logged_error) {
                tracing::warn!(
                    version,
                    fault = error,
                    "failed to advance the roll-out; retrying"
                );
            }
            logged_error = error;
            if !matches!(result, Ok(true)) {
                sleep(STEP_INTERVAL).await;
            }
        }
    }

    /// Observes the nodes, and returns the next state if it must be stored.
    async fn step(
        &self,
        mut memory: Memory,
        image: &Image,
        current: &Current,
    ) -> (Memory, Option<Rollout>) {
        let rollout = current.rollout.clone();
        let sample = match rollout.needs_reports() {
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
            let next = memory.controller.step(&rollout, &nodes, now);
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
        let undo = Undo {
            version,
            author: Author::skein(),
            reason: reason.clone(),
            expect: current.unchanged(),
        };
        let deadline = LeaderDeadline::internal(&self.limits);
        let result = history::revert(&self.server, image, undo, deadline).await;
        if let Err(status) = &result
            && status.code() != Code::Unavailable
            && current.rollout.revert_error.as_deref() != Some(status.message())
        {
            // It may never succeed, so operators must see the error and be able to give up.
            let mut failing = Rollout::clone(&current.rollout);
            failing.revert_error = Some(status.message().to_owned());
            self.store(current, &failing).await?;
        }
        let reverted_in = result?;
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
