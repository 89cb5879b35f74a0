//! The corruption check: detects and repairs a member whose applied state differs from the others'.
//!
//! The members compare digests of their state at the same log index ([`rounds`]). A member that
//! differs from the majority persists a corruption marker and stops serving from its state until it
//! has received the leader's ([`repair`]). The log and the vote are not affected, so it keeps
//! voting and storing entries.

#[cfg(test)]
mod determinism_tests;
pub(crate) mod digest;
#[cfg(test)]
mod recorded_logs_tests;
pub(crate) mod repair;
pub(crate) mod rounds;

use std::time::UNIX_EPOCH;

use store_disk::{CorruptionMarker, DataDir};
use tokio::sync::watch;

use self::digest::{Digest, Digests};
use crate::status::integrity::Integrity;

const REMEDY: &str = "this member serves no requests from its state until it has fetched the leader's, which it \
     does automatically; if this happens again, check this machine's memory";

const FOUND_BEFORE_RESTART: &str = "the applied state was found to differ from the other members' before the \
                      restart";

/// Maintains this member's [`Integrity`] and its corruption marker.
pub(crate) struct IntegrityMonitor {
    integrity: watch::Sender<Integrity>,
    digests: Digests,
    data: DataDir,
}

impl IntegrityMonitor {
    /// `marked_corrupt` means that the state failed a check before the restart and was not
    /// repaired.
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

    /// Handles the result that a majority of the voters has `digest`.
    pub(crate) async fn on_majority(&self, digest: Digest) {
        let Some(local) = self.digests.at(digest.index) else {
            return;
        };
        if local == digest {
            let now = host::wall_clock().duration_since(UNIX_EPOCH);
            self.integrity.send_modify(|integrity| {
                integrity.no_majority = None;
                integrity.verified_index = digest.index;
                integrity.verified_unix = now.map_or(0, |since| since.as_secs());
            });
        } else if local.format == digest.format {
            self.mark_corrupt(&local, &digest).await;
        }
    }

    /// Handles the result that the members differ and there is no majority.
    pub(crate) fn on_no_majority(&self, text: String) {
        tracing::error!(error = text, "the members' states differ");
        self.integrity
            .send_modify(|integrity| integrity.no_majority = Some(text));
    }

    async fn mark_corrupt(&self, local: &Digest, majority: &Digest) {
        let text = format!(
            "the applied state differs from the majority's at log entry {} (local digest \
             {local}, majority {majority}); {REMEDY}",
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
            error = text,
            "this member's state is corrupt; it stops serving requests until it is repaired"
        );
        if let Err(error) = self.save_marker(CorruptionMarker::State).await {
            // The member has still stopped serving. Only a restart would forget that, until the
            // next check.
            tracing::error!(%error, "failed to save the corruption marker");
        }
    }

    /// Records that this member now has the leader's state, and a snapshot of it.
    pub(crate) async fn mark_repaired(&self) -> std::io::Result<()> {
        // The backend is rebuilt shortly after, so it is still marked.
        self.save_marker(CorruptionMarker::Backend).await?;
        self.integrity.send_modify(|integrity| {
            integrity.corruption = None;
            integrity.repairs += 1;
        });
        Ok(())
    }

    async fn save_marker(&self, marker: CorruptionMarker) -> std::io::Result<()> {
        let data = self.data.clone();
        let saved = host::spawn_disk_io(move || marker.save(&data));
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
    async fn the_marker_follows_detection_and_repair() {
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
