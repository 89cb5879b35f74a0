//! Whether this member's applied state is the one that the log makes.
//!
//! Owns what is known of that, and the mark of it on the disk. The members find it out by comparing
//! digests of their states as of one entry (`comparison`); a member that differs from a majority
//! answers nothing from its state until it has another's (`healing`). Never touches log and vote:
//! what is damaged is what was made of the log, so the member goes on voting and storing entries.

#[cfg(test)]
mod determinism_tests;
pub(crate) mod digest;
pub(crate) mod repair;
pub(crate) mod rounds;

use std::time::{SystemTime, UNIX_EPOCH};

use store_disk::{CorruptionMarker, DataDir};
use tokio::sync::watch;

use self::digest::{Digest, Digests};

/// What is known of the soundness of this member's state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Integrity {
    /// This member's state differs from the one that a majority has: what was found, and what
    /// happens now. Nothing is answered from the state while this is said.
    pub corruption: Option<String>,
    /// Members differ and no majority agrees: what was found, and what to do.
    pub no_majority: Option<String>,
    /// The last entry as of which this member's state was what a majority has; 0 for none yet.
    pub verified_index: u64,
    /// When that was found, in seconds since 1970; 0 for never since the start.
    pub verified_unix: u64,
    /// How often this member got another's state in place of its own since the start.
    pub repairs: u64,
}

/// What is said while the state is damaged.
const REMEDY: &str = "this member answers nothing from its state until it has that of the leader, \
                      which it gets by itself; should that come again, look at this machine's memory";

/// What is said of a state that was found damaged before a restart.
const FOUND_BEFORE_RESTART: &str = "the applied state was found to differ from the other members' before the \
                      restart";

/// Keeps the [`Integrity`] of one store.
pub(crate) struct IntegrityMonitor {
    integrity: watch::Sender<Integrity>,
    digests: Digests,
    data: DataDir,
}

impl IntegrityMonitor {
    /// `in_doubt`: the state was found damaged before, and is still the same.
    pub(crate) fn new(data: DataDir, digests: Digests, marked_corrupt: bool) -> Self {
        let corruption = marked_corrupt.then(|| format!("{FOUND_BEFORE_RESTART}; {REMEDY}"));
        let integrity = watch::Sender::new(Integrity {
            corruption,
            ..Integrity::default()
        });
        Self {
            integrity,
            digests,
            data,
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Integrity> {
        self.integrity.subscribe()
    }

    pub(crate) fn corruption(&self) -> Option<String> {
        self.integrity.borrow().corruption.clone()
    }

    pub(crate) fn is_corrupt(&self) -> bool {
        self.integrity.borrow().corruption.is_some()
    }

    pub(crate) fn digests(&self) -> &Digests {
        &self.digests
    }

    /// Hears that a majority of the voters has `digest`.
    pub(crate) async fn on_majority(&self, digest: Digest) {
        let Some(local) = self.digests.at(digest.index) else {
            return;
        };
        if local == digest {
            let now = SystemTime::now().duration_since(UNIX_EPOCH);
            self.integrity.send_modify(|integrity| {
                integrity.no_majority = None;
                integrity.verified_index = digest.index;
                integrity.verified_unix = now.map_or(0, |since| since.as_secs());
            });
        } else if local.format == digest.format {
            self.mark_corrupt(&local, &digest).await;
        }
    }

    /// Hears that members differ and nobody can tell who is right.
    pub(crate) fn on_no_majority(&self, text: String) {
        tracing::error!(fault = text, "the members' states differ");
        self.integrity
            .send_modify(|integrity| integrity.no_majority = Some(text));
    }

    async fn mark_corrupt(&self, local: &Digest, majority: &Digest) {
        let text = format!(
            "the applied state differs from the one that a majority has as of log entry {} (digest \
             {local}, theirs {majority}); {REMEDY}",
            majority.index
        );
        let is_new = self.integrity.send_if_modified(|integrity| {
            let is_new = integrity.corruption.is_none();
            integrity.corruption.get_or_insert_with(|| text.clone());
            integrity.no_majority = None;
            is_new
        });
        if !is_new {
            return;
        }
        tracing::error!(
            fault = text,
            "this member is damaged and takes itself out until it is healed"
        );
        if let Err(error) = self.save_marker(CorruptionMarker::State).await {
            // It is out all the same; only a restart would forget it, until the next comparison.
            tracing::error!(%error, "the damage cannot be noted on the disk");
        }
    }

    /// This member has another's state now, and a snapshot of it.
    pub(crate) async fn mark_repaired(&self) -> std::io::Result<()> {
        // The rows on the disk follow a moment later.
        self.save_marker(CorruptionMarker::Backend).await?;
        self.integrity.send_modify(|integrity| {
            integrity.corruption = None;
            integrity.repairs += 1;
        });
        Ok(())
    }

    async fn save_marker(&self, marker: CorruptionMarker) -> std::io::Result<()> {
        let data = self.data.clone();
        let saved = tokio::task::spawn_blocking(move || marker.save(&data));
        saved
            .await
            .unwrap_or_else(|join_error| Err(std::io::Error::other(join_error)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::state_machine::State;

    #[tokio::test]
    async fn what_is_found_is_on_the_disk_until_it_is_healed() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(dir.path()).unwrap();
        let state = State::empty();
        let states = watch::Sender::new(state.clone());
        let local = Digest::of(&state, || Ok(())).unwrap();
        let digests = Digests::new(states.subscribe());
        digests.push(state.generation, local);
        let monitor = IntegrityMonitor::new(data.clone(), digests, false);
        monitor.on_majority(local).await;
        assert!(!monitor.is_corrupt());
        assert_eq!(CorruptionMarker::load(&data).unwrap(), None);
        let length = local.length + 1;
        monitor.on_majority(Digest { length, ..local }).await;
        assert!(monitor.is_corrupt());
        assert_eq!(
            CorruptionMarker::load(&data).unwrap(),
            Some(CorruptionMarker::State)
        );
        monitor.mark_repaired().await.unwrap();
        assert!(!monitor.is_corrupt());
        assert_eq!(
            CorruptionMarker::load(&data).unwrap(),
            Some(CorruptionMarker::Backend)
        );
    }
}
