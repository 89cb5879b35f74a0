//! The events of one revision, which is the unit that watches deliver.

use std::ops::Deref;
use std::slice;
use std::sync::Arc;

use crate::stored::SharedKeyValue;

/// The memory accounted to a revision, and to each event if it has several. Members of all releases
/// must agree on both.
const REVISION_BYTES: u64 = 64;
const EVENT_BYTES: u64 = 16;

/// All events of one revision, in operation order. A key occurs at most once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Changes {
    /// The revision.
    pub revision: i64,
    /// At least one event. A key-value's `sub` is its index in this list.
    pub events: Events,
}

/// A list that is cheap to clone, and allocates nothing for a single event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Events(List);

#[derive(Debug, Clone, PartialEq, Eq)]
enum List {
    One(KeyEvent),
    Several(Arc<[KeyEvent]>),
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
        match &self.events.0 {
            List::One(_) => REVISION_BYTES,
            List::Several(events) => REVISION_BYTES + events.len() as u64 * EVENT_BYTES,
        }
    }
}

impl FromIterator<KeyEvent> for Events {
    fn from_iter<I: IntoIterator<Item = KeyEvent>>(events: I) -> Self {
        let mut events = events.into_iter().peekable();
        Self(match events.next() {
            Some(only) if events.peek().is_none() => List::One(only),
            first => List::Several(first.into_iter().chain(events).collect()),
        })
    }
}

impl Deref for Events {
    type Target = [KeyEvent];

    #[inline]
    fn deref(&self) -> &[KeyEvent] {
        match &self.0 {
            List::One(event) => slice::from_ref(event),
            List::Several(events) => events,
        }
    }
}

impl<'a> IntoIterator for &'a Events {
    type Item = &'a KeyEvent;
    type IntoIter = slice::Iter<'a, KeyEvent>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}
