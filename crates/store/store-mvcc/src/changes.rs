//! The events of one revision, which is the unit that watches deliver.

use std::mem::size_of;

use smallvec::SmallVec;

use crate::key_value::SharedKeyValue;

/// All events of one revision, in operation order. A key occurs at most once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The revision.
    pub revision: i64,
    /// At least one event. A key-value's `sub` is its index in this list.
    pub events: SmallVec<[KeyEvent; 1]>,
}

/// One key's change within a revision.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyEvent {
    /// The key's state from this revision on, or a tombstone if it was deleted.
    pub kv: SharedKeyValue,
    /// The previous state, or `None` if the key did not exist or that version was compacted.
    pub prev: Option<SharedKeyValue>,
}

impl Changes {
    /// The memory accounted to a revision, excluding its key-values.
    pub(crate) fn resident_bytes(&self) -> u64 {
        let counts_and_slot = 3 * size_of::<usize>();
        let spilled = if self.events.spilled() {
            self.events.len()
        } else {
            0
        };
        (size_of::<Self>() + counts_and_slot + spilled * size_of::<KeyEvent>()) as u64
    }
}
