//! The applied state, and the channels on which it is published.

use std::io;
use std::sync::Arc;

use model::RESERVED_PREFIX;
use planted::Bug;
use store_mvcc::{Image, SCAN_BUDGET};
use tokio::sync::{Mutex, watch};

use crate::receipts::Receipts;
use crate::snapshot::{self, Values};
use crate::state_machine::uncompacted::Uncompacted;
use crate::types::{LogId, SnapshotMeta, StoredMembership};

/// The applied state: an image, with its log position and membership.
#[derive(Debug, Clone)]
pub(crate) struct State {
    pub(crate) image: Image,
    pub(crate) receipts: Receipts,
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: Arc<StoredMembership>,
    /// The total size of the batches applied since the store started.
    pub(crate) bytes: u64,
    /// Incremented when a snapshot or a repair replaces the state. Images of different generations
    /// do not derive from each other.
    pub(crate) generation: u64,
    /// The index at which the state was loaded or received. Only later entries were applied here.
    pub(crate) base_index: u64,
}

impl State {
    pub(crate) fn empty() -> Self {
        Self {
            image: Image::default(),
            receipts: Receipts::default(),
            applied: None,
            membership: Arc::new(StoredMembership::default()),
            bytes: 0,
            generation: 0,
            base_index: 0,
        }
    }

    /// Reads the state from a snapshot. Blocks.
    pub(crate) fn from_snapshot(
        snapshot: &store_disk::Snapshot,
        values: Values<'_>,
    ) -> io::Result<Self> {
        let meta = snapshot::meta(snapshot)?;
        let base_index = meta.last_log_id.map_or(0, |id| id.index);
        let (image, receipts) = snapshot::read(snapshot, values)?;
        Ok(Self {
            image,
            receipts,
            applied: meta.last_log_id,
            membership: Arc::new(meta.last_membership),
            bytes: 0,
            generation: 0,
            base_index,
        })
    }

    pub(crate) fn applied_index(&self) -> u64 {
        self.applied.map_or(0, |id| id.index)
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        let mut last_log_id = self.applied;
        if planted::is(Bug::AppliedTwice)
            && let Some(last) = &mut last_log_id
        {
            last.index = last.index.saturating_sub(1);
        }
        SnapshotMeta {
            last_log_id,
            last_membership: StoredMembership::clone(&self.membership),
        }
    }
}

/// The channels on which the state machine publishes its latest state.
#[derive(Debug, Clone)]
pub(crate) struct Published {
    pub(crate) states: watch::Sender<State>,
    pub(crate) images: watch::Sender<Image>,
    /// See [`crate::Store::own_changes`].
    pub(crate) own_changes: watch::Sender<()>,
    /// Never ahead of the image.
    pub(crate) applied: watch::Sender<u64>,
    /// The state at the latest corruption check checkpoint, until the digest task takes it.
    pub(crate) checkpoints: watch::Sender<Option<State>>,
    pub(crate) uncompacted: Uncompacted,
    /// Held while writing a snapshot or repairing, so that a snapshot of the replaced state cannot
    /// be written after the repair.
    pub(crate) snapshot_lock: Arc<Mutex<()>>,
}

impl Published {
    pub(crate) fn new(state: &State) -> Self {
        Self {
            states: watch::Sender::new(state.clone()),
            images: watch::Sender::new(state.image.clone()),
            own_changes: watch::Sender::new(()),
            applied: watch::Sender::new(state.applied_index()),
            checkpoints: watch::Sender::new(None),
            uncompacted: Uncompacted::default(),
            snapshot_lock: Arc::default(),
        }
    }

    pub(super) fn publish(&self, state: State) {
        let applied = state.applied_index();
        let before = self.images.send_replace(state.image.clone());
        if !is_only_client_write(&before, &state.image) {
            self.own_changes.send_replace(());
        }
        self.states.send_replace(state);
        self.applied.send_replace(applied);
    }
}

/// Whether there are new revisions in `after`, which are few and change no reserved key.
fn is_only_client_write(before: &Image, after: &Image) -> bool {
    let Ok(changes) = after.changes_since(before.revision() + 1) else {
        return false;
    };
    let mut events = changes.flat_map(|changes| &changes.events).enumerate();
    after.revision() > before.revision()
        && after.meta().version == before.meta().version
        && events.all(|(at, event)| {
            at < SCAN_BUDGET && !event.kv.key().starts_with(RESERVED_PREFIX.as_bytes())
        })
}

#[cfg(test)]
mod tests {
    use store_mvcc::{Command, Machine, Proposal, PutOp};

    use super::*;

    #[test]
    fn only_writes_of_clients_keys_are_not_own_changes() {
        let (mut machine, published) = (Machine::new(), Published::new(&State::empty()));
        let mut own_changes = published.own_changes.subscribe();
        let batches: [(&[&str], bool); 4] = [
            (&["a", "/skein"], false),
            (&["a", "/skein/endpoints/a", "b"], true),
            (&["b"], false),
            (&[], true),
        ];
        for (keys, is_own) in batches {
            for key in keys {
                let put = Command::Put(PutOp::new(*key, "value"));
                machine.apply(&Proposal::new(put)).result.unwrap();
            }
            let image = machine.image();
            published.publish(State {
                image,
                ..State::empty()
            });
            assert_eq!(own_changes.has_changed().unwrap(), is_own, "{keys:?}");
            own_changes.mark_unchanged();
        }
    }
}
