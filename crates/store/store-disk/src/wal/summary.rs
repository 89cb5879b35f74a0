//! The state that a sequence of records produces, apart from the entries' payloads.
//!
//! The handle, the writer and recovery all apply records through this module, so they cannot
//! disagree.

use bincode::{Decode, Encode};
use bytes::Bytes;

use super::record::{Kind, Record};
use crate::codec::{self, CodecError, Format};

pub(super) const HEAD_FORMAT: Format = Format {
    magic: *b"SKwh",
    version: 1,
};

/// The last purged entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Purged {
    /// The last purged index.
    pub index: u64,
    /// The caller's id for that entry.
    pub id: Bytes,
}

/// The log's bounds, `first..next`, and the metadata saved with it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) first: u64,
    pub(super) next: u64,
    pub(super) purged: Option<Purged>,
    pub(super) vote: Option<Bytes>,
    pub(super) committed: Option<Bytes>,
}

/// A record that is invalid after the preceding ones.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RecordError {
    #[error("entry {found} cannot follow entry {}; entries must be contiguous", .expected.wrapping_sub(1))]
    Gap { expected: u64, found: u64 },
    #[error("a record of {0} bytes exceeds the limit of {max}; split it", max = super::ENTRY_BYTES_MAX)]
    TooLarge(usize),
    #[error("the segment's head record does not match the preceding records")]
    Head,
    #[error("the segment's head record is unreadable: {0}")]
    Unreadable(#[from] CodecError),
}

#[derive(Encode, Decode)]
struct HeadRecord {
    first: u64,
    next: u64,
    purged: Option<(u64, Vec<u8>)>,
    vote: Option<Vec<u8>>,
    committed: Option<Vec<u8>>,
}

impl Summary {
    /// Whether the log holds no entries.
    pub(super) fn is_empty(&self) -> bool {
        self.first == self.next
    }

    /// Checks that an entry with this index may be appended. The very first entry may have any
    /// index.
    pub(super) fn check_entry(&self, index: u64) -> Result<(), RecordError> {
        let any_index = self.is_empty() && self.purged.is_none();
        if index != u64::MAX && (any_index || index == self.next) {
            return Ok(());
        }
        Err(RecordError::Gap {
            expected: self.next,
            found: index,
        })
    }

    /// Applies one record.
    pub(super) fn apply(&mut self, record: &Record) -> Result<(), RecordError> {
        match record.kind {
            Kind::Entry => {
                self.check_entry(record.index)?;
                if self.is_empty() {
                    self.first = record.index;
                }
                self.next = record.index + 1;
            }
            Kind::Vote => self.vote = Some(record.payload.clone()),
            Kind::Committed => self.committed = Some(record.payload.clone()),
            Kind::Truncate => self.next = self.next.min(record.index).max(self.first),
            Kind::Purge => self.purge(record.index, &record.payload),
            Kind::Head if Self::from_head(&record.payload)? == *self => {}
            Kind::Head => return Err(RecordError::Head),
        }
        Ok(())
    }

    /// Whether purging up to `index` changes anything.
    pub(super) fn advances_purge(&self, index: u64) -> bool {
        self.purged
            .as_ref()
            .is_none_or(|purged| purged.index < index)
    }

    fn purge(&mut self, index: u64, id: &Bytes) {
        if self.advances_purge(index) {
            self.purged = Some(Purged {
                index,
                id: id.clone(),
            });
            // This may be past the end: after a snapshot is installed, the log continues after it.
            self.first = self.first.max(index.saturating_add(1));
            self.next = self.next.max(self.first);
        }
    }

    /// The record at the head of a new segment.
    pub(super) fn to_head(&self) -> Record {
        let vec = |bytes: &Bytes| bytes.to_vec();
        let head = HeadRecord {
            first: self.first,
            next: self.next,
            purged: self
                .purged
                .as_ref()
                .map(|purged| (purged.index, purged.id.to_vec())),
            vote: self.vote.as_ref().map(vec),
            committed: self.committed.as_ref().map(vec),
        };
        let payload = Bytes::from(codec::encode(HEAD_FORMAT, &head));
        Record {
            kind: Kind::Head,
            index: 0,
            payload,
        }
    }

    /// Reads the payload of a head record.
    pub(super) fn from_head(payload: &[u8]) -> Result<Self, CodecError> {
        let head: HeadRecord = codec::decode(HEAD_FORMAT, payload)?;
        if head.first > head.next {
            let reason = format!(
                "the first index {} is after the next index {}",
                head.first, head.next
            );
            return Err(CodecError::Malformed(reason));
        }
        Ok(Self {
            first: head.first,
            next: head.next,
            purged: head.purged.map(|(index, id)| Purged {
                index,
                id: id.into(),
            }),
            vote: head.vote.map(Bytes::from),
            committed: head.committed.map(Bytes::from),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(kind: Kind, index: u64) -> Record {
        Record {
            kind,
            index,
            payload: Bytes::from(index.to_string()),
        }
    }

    fn summary(records: &[(Kind, u64)]) -> Summary {
        let mut summary = Summary::default();
        for (kind, index) in records {
            summary.apply(&record(*kind, *index)).unwrap();
        }
        summary
    }

    #[test]
    fn the_first_entry_may_have_any_index_and_none_may_be_skipped() {
        let mut log = summary(&[(Kind::Entry, 5)]);
        assert_eq!((log.first, log.next), (5, 6));
        let gap = log.apply(&record(Kind::Entry, 7)).unwrap_err();
        assert_eq!(
            gap,
            RecordError::Gap {
                expected: 6,
                found: 7
            }
        );
    }

    #[test]
    fn a_purge_past_the_end_empties_the_log_and_sets_the_next_index() {
        let mut log = summary(&[(Kind::Entry, 0), (Kind::Entry, 1), (Kind::Purge, 9)]);
        assert_eq!((log.first, log.next), (10, 10));
        assert!(log.apply(&record(Kind::Entry, 2)).is_err());
        log.apply(&record(Kind::Entry, 10)).unwrap();
        log.apply(&record(Kind::Purge, 3)).unwrap();
        assert_eq!(log.purged.unwrap().index, 9, "a purge never goes back");
    }

    #[test]
    fn truncation_never_reaches_into_the_purged_part() {
        let log = summary(&[
            (Kind::Entry, 0),
            (Kind::Entry, 1),
            (Kind::Entry, 2),
            (Kind::Purge, 0),
            (Kind::Truncate, 0),
        ]);
        assert_eq!((log.first, log.next), (1, 1));
    }

    #[test]
    fn a_head_record_restores_the_summary() {
        let log = summary(&[(Kind::Entry, 0), (Kind::Vote, 4), (Kind::Purge, 9)]);
        assert_eq!(Summary::from_head(&log.to_head().payload), Ok(log.clone()));
        let mut other = log.clone();
        other.apply(&log.to_head()).unwrap();
        other.apply(&record(Kind::Vote, 5)).unwrap();
        assert_eq!(other.apply(&log.to_head()), Err(RecordError::Head));
    }

    #[test]
    fn rejects_a_head_record_with_inverted_bounds() {
        let (first, next) = (2, 1);
        let head = Summary {
            first,
            next,
            ..Summary::default()
        };
        let read = Summary::from_head(&head.to_head().payload);
        assert!(matches!(read, Err(CodecError::Malformed(_))), "{read:?}");
    }
}
