//! The in-memory index of the log: the location of every accepted entry, written or not, and a
//! bounded cache of the newest payloads. It does no I/O.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;

use super::record::{Kind, Record};
use super::segment::Segment;
use super::summary::{RecordError, Summary};

/// The location of an entry's record. Kept small, because there is one per log entry.
#[derive(Debug, Clone, Copy)]
pub(super) struct Location {
    pub(super) segment: u64,
    pub(super) offset: u32,
    pub(super) payload_bytes: u32,
}

impl Location {
    /// Marks an entry that is not on disk yet. Segments are numbered from 1.
    const UNWRITTEN: Self = Self {
        segment: 0,
        offset: 0,
        payload_bytes: 0,
    };

    fn is_written(self) -> bool {
        self.segment != Self::UNWRITTEN.segment
    }
}

#[derive(Debug, Clone, Copy)]
struct Slot {
    /// Distinguishes entries that had the same index before and after a truncation.
    ticket: u64,
    location: Location,
}

/// Where a reader gets an entry's payload.
pub(super) enum Source {
    Cached(Bytes),
    Stored(Arc<Segment>, Location),
}

#[derive(Debug)]
pub(super) struct LogIndex {
    summary: Summary,
    /// How many of the oldest entries were in segments that no longer exist.
    missing_entries: u64,
    /// One for each remaining entry in `summary.first..summary.next`.
    slots: VecDeque<Slot>,
    /// The payloads of the newest `cache.len()` entries, which include all unwritten ones.
    cache: VecDeque<Bytes>,
    cache_bytes: usize,
    cache_bytes_max: usize,
    segments: BTreeMap<u64, Arc<Segment>>,
    last_ticket: u64,
}

impl LogIndex {
    pub(super) fn new(cache_bytes_max: usize) -> Self {
        Self {
            summary: Summary::default(),
            missing_entries: 0,
            slots: VecDeque::new(),
            cache: VecDeque::new(),
            cache_bytes: 0,
            cache_bytes_max,
            segments: BTreeMap::new(),
            last_ticket: 0,
        }
    }

    /// An index that starts at a segment's head. Only the number of earlier entries is known;
    /// [`Self::missing`] reports whether any of them is still needed.
    pub(super) fn from_head(summary: Summary, cache_bytes_max: usize) -> Self {
        Self {
            missing_entries: summary.next - summary.first,
            summary,
            ..Self::new(cache_bytes_max)
        }
    }

    pub(super) fn summary(&self) -> &Summary {
        &self.summary
    }

    pub(super) fn segments(&self) -> impl DoubleEndedIterator<Item = &Arc<Segment>> {
        self.segments.values()
    }

    pub(super) fn add_segment(&mut self, segment: Arc<Segment>) {
        self.segments.insert(segment.number, segment);
    }

    /// Removes the oldest segment if all of its entries are purged. Never removes the newest.
    pub(super) fn take_purged_segment(&mut self, purged: u64) -> Option<Arc<Segment>> {
        let second = self.segments.values().nth(1)?;
        if second.start_index > purged.saturating_add(1) {
            return None;
        }
        self.segments.pop_first().map(|(_, segment)| segment)
    }

    /// Applies a record. Returns the ticket that identifies an entry in [`Self::set_location`].
    pub(super) fn apply(&mut self, record: &Record) -> Result<u64, RecordError> {
        self.summary.apply(record)?;
        match record.kind {
            Kind::Entry => self.push(record),
            Kind::Truncate => {
                let kept = self.summary.next - self.summary.first;
                self.missing_entries = self.missing_entries.min(kept);
                let kept = usize::try_from(kept - self.missing_entries)
                    .expect("fewer entries than before");
                for _ in kept..self.slots.len() {
                    self.slots.pop_back();
                    let dropped = self.cache.pop_back();
                    self.cache_bytes -= dropped.map_or(0, |payload| payload.len());
                }
            }
            Kind::Purge => {
                let kept = self.summary.next - self.summary.first;
                self.missing_entries = kept.saturating_sub(self.slots.len() as u64);
                let kept = usize::try_from(kept - self.missing_entries)
                    .expect("fewer entries than before");
                while self.slots.len() > kept {
                    self.slots.pop_front();
                }
                while self.cache.len() > kept {
                    self.evict_oldest();
                }
            }
            Kind::Head | Kind::Vote | Kind::Committed => {}
        }
        Ok(self.last_ticket)
    }

    fn push(&mut self, record: &Record) {
        self.last_ticket += 1;
        self.slots.push_back(Slot {
            ticket: self.last_ticket,
            location: Location::UNWRITTEN,
        });
        self.cache_bytes += record.payload.len();
        self.cache.push_back(record.payload.clone());
        self.evict();
    }

    /// Records where an entry was written, unless it has since been truncated or purged.
    pub(super) fn set_location(&mut self, index: u64, ticket: u64, location: Location) {
        let slot = index
            .checked_sub(self.summary.first + self.missing_entries)
            .and_then(|at| self.slots.get_mut(usize::try_from(at).ok()?))
            .filter(|slot| slot.ticket == ticket);
        if let Some(slot) = slot {
            slot.location = location;
        }
    }

    /// Shrinks the cache to its limit. Unwritten entries are never evicted.
    pub(super) fn evict(&mut self) {
        while self.cache_bytes > self.cache_bytes_max {
            let oldest = self.slots.len() - self.cache.len();
            if self
                .slots
                .get(oldest)
                .is_none_or(|slot| !slot.location.is_written())
            {
                return;
            }
            self.evict_oldest();
        }
    }

    fn evict_oldest(&mut self) {
        let dropped = self.cache.pop_front();
        self.cache_bytes -= dropped.map_or(0, |payload| payload.len());
    }

    /// Drops the placeholder payloads that recovery inserted.
    pub(super) fn clear_cache(&mut self) {
        self.cache.clear();
        self.cache_bytes = 0;
    }

    /// The first and last index of the entries that the log should have but no segment contains.
    pub(super) fn missing(&self) -> Option<(u64, u64)> {
        let last = self.missing_entries.checked_sub(1)?;
        Some((self.summary.first, self.summary.first + last))
    }

    /// The entries in `range` that the log has, in order.
    pub(super) fn sources(&self, range: Range<u64>) -> impl Iterator<Item = (u64, Source)> {
        let first = self.summary.first + self.missing_entries;
        let range = range.start.max(first)..range.end.min(self.summary.next);
        let uncached = self.slots.len() - self.cache.len();
        range.map_while(move |index| {
            let at = usize::try_from(index - first).ok()?;
            let source = match at.checked_sub(uncached) {
                Some(at) => Source::Cached(self.cache[at].clone()),
                None => {
                    let location = self.slots[at].location;
                    Source::Stored(Arc::clone(self.segments.get(&location.segment)?), location)
                }
            };
            Some((index, source))
        })
    }

    #[cfg(test)]
    pub(super) fn cache_bytes(&self) -> usize {
        self.cache_bytes
    }
}

impl Source {
    /// Payload bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            Self::Cached(payload) => payload.len(),
            Self::Stored(_, location) => location.payload_bytes as usize,
        }
    }
}
