//! Watch filters, and batches of encoded events that all watchers with the same filter share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::{Bytes, BytesMut};
use prost::encoding::{encode_key, encode_varint, encoded_len_varint, key_len};
use prost::{Message, encoding::WireType};
use store_api::mvccpb::{Event, event::EventType};
use store_mvcc::{KeyEvent, KeyRange, config_history};

/// The number of `WatchResponse.events`.
const EVENTS_FIELD: u32 = 11;
/// A batch is closed at the first revision boundary past this size. That keeps it below a client's
/// usual message limit of 4 MiB, unless a single revision is larger.
pub(crate) const BATCH_BYTES: usize = 1 << 20;

/// The events that a watcher receives. Watchers with equal filters share encoded batches.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct WatchFilter {
    pub(crate) range: KeyRange,
    pub(crate) puts: bool,
    pub(crate) deletes: bool,
    /// Events include the previous key-value.
    pub(crate) prev_kv: bool,
}

impl WatchFilter {
    pub(crate) fn matches(&self, changed: &KeyEvent) -> bool {
        let kind = if changed.kv.is_tombstone() {
            self.deletes
        } else {
            self.puts
        };
        let key = changed.kv.key();
        let is_hidden =
            || config_history::is_protected(key) && config_history::hides_keys(&self.range);
        kind && self.range.contains(key) && !is_hidden()
    }
}

/// The encoded events of one or more complete revisions.
#[derive(Debug)]
pub(crate) struct Batch {
    /// The first revision that the batch covers.
    pub(crate) first: i64,
    /// The last revision that the batch covers, inclusive.
    pub(crate) last: i64,
    events: Bytes,
    /// One for each event, in order.
    ends: Vec<EventEnd>,
}

#[derive(Debug, Clone, Copy)]
struct EventEnd {
    revision: i64,
    /// The end of the event in the batch's bytes.
    offset: usize,
}

impl Batch {
    /// All events.
    pub(crate) fn events(&self) -> &Bytes {
        &self.events
    }

    /// The part from revision `first` on, which shares these bytes; `None` if it has no events.
    pub(crate) fn since(&self, first: i64) -> Option<Self> {
        let (before, rest) =
            (self.ends).split_at(self.ends.partition_point(|end| end.revision < first));
        let start = before.last().map_or(0, |end| end.offset);
        let moved = |end: &EventEnd| EventEnd {
            offset: end.offset - start,
            ..*end
        };
        (!rest.is_empty()).then(|| Self {
            first,
            last: self.last,
            events: self.events.slice(start..),
            ends: rest.iter().map(moved).collect(),
        })
    }

    /// Splits the events into fragments of at most `max` bytes. A larger event gets its own
    /// fragment.
    pub(crate) fn fragments(&self, max: usize) -> Vec<Bytes> {
        let mut fragments = Vec::new();
        let mut start = 0;
        let mut end = 0;
        for &EventEnd { offset: next, .. } in &self.ends {
            if next - start > max && end > start {
                fragments.push(self.events.slice(start..end));
                start = end;
            }
            end = next;
        }
        fragments.push(self.events.slice(start..end));
        fragments
    }
}

/// Counts the bytes of delivered batches that are still in memory. Clones share the count.
#[derive(Debug, Clone, Default)]
pub(super) struct BufferedBytes(Arc<AtomicUsize>);

impl BufferedBytes {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts the events of `batch` until the last reference to them is dropped.
    pub(super) fn count(&self, mut batch: Batch) -> Batch {
        let guard = self.hold(batch.events.len());
        batch.events = Bytes::from_owner(Counted(batch.events, guard));
        batch
    }

    /// Counts `bytes` until the guard is dropped.
    pub(super) fn hold(&self, bytes: usize) -> BufferedGuard {
        self.0.fetch_add(bytes, Ordering::Relaxed);
        BufferedGuard(self.clone(), bytes)
    }
}

pub(super) struct BufferedGuard(BufferedBytes, usize);

impl Drop for BufferedGuard {
    fn drop(&mut self) {
        let Self(BufferedBytes(all), bytes) = self;
        all.fetch_sub(*bytes, Ordering::Relaxed);
    }
}

struct Counted(
    Bytes,
    #[expect(dead_code, reason = "the bytes count until this is dropped")] BufferedGuard,
);

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Collects events into batches.
#[derive(Debug)]
pub(crate) struct Encoder {
    first: i64,
    /// The revision of the newest event.
    newest: i64,
    buffer: BytesMut,
    ends: Vec<EventEnd>,
}

impl Encoder {
    /// An encoder whose first batch starts at revision `first`.
    pub(crate) fn from(first: i64) -> Self {
        Self {
            first,
            newest: first,
            buffer: BytesMut::new(),
            ends: Vec::new(),
        }
    }

    /// Call before adding the events of `revision`. Returns the batch so far if it is full, so that
    /// no revision is split.
    pub(crate) fn close_full(&mut self, revision: i64) -> Option<Batch> {
        let full = revision > self.newest && self.buffer.len() >= BATCH_BYTES;
        if full { self.close(revision - 1) } else { None }
    }

    /// Adds an event of `revision`, the newest so far.
    pub(crate) fn add(&mut self, filter: &WatchFilter, revision: i64, changed: &KeyEvent) {
        self.newest = revision;
        let event = event(filter, changed);
        let length = event.encoded_len();
        let prefix = key_len(EVENTS_FIELD) + encoded_len_varint(length as u64);
        self.buffer.reserve(prefix + length);
        encode_key(EVENTS_FIELD, WireType::LengthDelimited, &mut self.buffer);
        encode_varint(length as u64, &mut self.buffer);
        event.encode_raw(&mut self.buffer);
        let offset = self.buffer.len();
        self.ends.push(EventEnd { revision, offset });
    }

    /// Closes the batch at revision `last`; `None` if there are no events in it.
    pub(crate) fn close(&mut self, last: i64) -> Option<Batch> {
        let first = std::mem::replace(&mut self.first, last + 1);
        if self.ends.is_empty() {
            return None;
        }
        let events = self.buffer.split().freeze();
        Some(Batch {
            first,
            last,
            events,
            ends: std::mem::take(&mut self.ends),
        })
    }
}

/// Builds an event as etcd does: a delete has only the key and its revision.
fn event(filter: &WatchFilter, changed: &KeyEvent) -> Event {
    let kind = if changed.kv.is_tombstone() {
        EventType::Delete
    } else {
        EventType::Put
    };
    let prev = changed.prev.as_ref().filter(|_| filter.prev_kv);
    Event {
        r#type: kind.into(),
        kv: Some(store_raft::convert::kv_to_pb(&changed.kv)),
        prev_kv: prev.map(store_raft::convert::kv_to_pb),
    }
}
