//! The on-disk format of one log record.
//!
//! ```text
//! header crc32 u32 | payload crc32 u32 | payload bytes u32 | kind u8 | flags u8 | zero u16
//! batch u64 | !index u64 | payload | zeros up to a multiple of 8       integers little endian
//! ```
//!
//! The index is stored inverted, so no aligned part of a header is ever all zeros, and zeros mean
//! unwritten space.
//!
//! The header checksum also covers the segment's random salt, the record's offset and the payload
//! checksum. A record is therefore valid only where it was written: neither stale data from an
//! older file nor a copy of a log inside a value can be mistaken for one.

use bytes::Bytes;

pub(super) const HEADER_BYTES: usize = 32;

/// Records start at multiples of this, so a scan needs to check only those offsets.
pub(super) const ALIGNMENT: usize = 8;

const ENDS_BATCH: u8 = 1;

/// The type of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// The first record of each segment: a summary of all earlier records.
    Head = 1,
    /// A log entry at `index`.
    Entry = 2,
    /// The vote.
    Vote = 3,
    /// The commit position.
    Committed = 4,
    /// Removes the entries from `index` on.
    Truncate = 5,
    /// Removes the entries up to and including `index`. The payload is the id of the last one.
    Purge = 6,
}

impl Kind {
    fn from_byte(byte: u8) -> Option<Self> {
        Some(match byte {
            1 => Self::Head,
            2 => Self::Entry,
            3 => Self::Vote,
            4 => Self::Committed,
            5 => Self::Truncate,
            6 => Self::Purge,
            _ => return None,
        })
    }
}

/// One change to the log.
#[derive(Debug, Clone)]
pub(super) struct Record {
    pub(super) kind: Kind,
    pub(super) index: u64,
    pub(super) payload: Bytes,
}

/// A record's position, which its checksum covers.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    pub(super) salt: u64,
    pub(super) offset: u64,
}

/// The header that precedes a payload.
#[derive(Debug, Clone, Copy)]
pub(super) struct Header {
    pub(super) kind: Kind,
    pub(super) index: u64,
    /// The batch that the record belongs to. A batch is one write and one sync, and is atomic.
    pub(super) batch: u64,
    pub(super) ends_batch: bool,
    pub(super) payload_bytes: u32,
    payload_checksum: u32,
}

impl Header {
    /// Decodes a header, or returns `None` if these bytes were not written as a header at
    /// `position`.
    pub(super) fn decode(bytes: &[u8; HEADER_BYTES], position: Position) -> Option<Self> {
        let kind = Kind::from_byte(bytes[12])?;
        if bytes[13] & !ENDS_BATCH != 0 || u32_at(bytes, 0) != header_checksum(bytes, position) {
            return None;
        }
        Some(Self {
            kind,
            index: !u64_at(bytes, 24),
            batch: u64_at(bytes, 16),
            ends_batch: bytes[13] & ENDS_BATCH != 0,
            payload_bytes: u32_at(bytes, 8),
            payload_checksum: u32_at(bytes, 4),
        })
    }

    /// Whether this is the payload that the header was written with.
    pub(super) fn matches_payload(&self, payload: &[u8]) -> bool {
        payload.len() == self.payload_bytes as usize
            && crc32fast::hash(payload) == self.payload_checksum
    }
}

/// The size on disk of a record with this payload size.
pub(super) fn stored_bytes(payload_bytes: usize) -> u64 {
    (HEADER_BYTES + payload_bytes).next_multiple_of(ALIGNMENT) as u64
}

/// Appends the record's bytes to `out`.
pub(super) fn encode(
    out: &mut Vec<u8>,
    record: &Record,
    batch: u64,
    ends: bool,
    position: Position,
) {
    let length =
        u32::try_from(record.payload.len()).expect("payload sizes are validated on submission");
    let mut header = [0; HEADER_BYTES];
    header[4..8].copy_from_slice(&crc32fast::hash(&record.payload).to_le_bytes());
    header[8..12].copy_from_slice(&length.to_le_bytes());
    header[12] = record.kind as u8;
    header[13] = if ends { ENDS_BATCH } else { 0 };
    header[16..24].copy_from_slice(&batch.to_le_bytes());
    header[24..].copy_from_slice(&(!record.index).to_le_bytes());
    let checksum = header_checksum(&header, position);
    header[..4].copy_from_slice(&checksum.to_le_bytes());
    out.extend_from_slice(&header);
    out.extend_from_slice(&record.payload);
    out.resize(out.len().next_multiple_of(ALIGNMENT), 0);
}

fn header_checksum(header: &[u8; HEADER_BYTES], position: Position) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&position.salt.to_le_bytes());
    hasher.update(&position.offset.to_le_bytes());
    hasher.update(&header[4..]);
    hasher.finalize()
}

fn u32_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u32 {
    u32::from_le_bytes(bytes[at..at + 4].try_into().expect("four bytes"))
}

fn u64_at(bytes: &[u8; HEADER_BYTES], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: Position = Position {
        salt: 99,
        offset: 64,
    };

    fn encoded() -> Vec<u8> {
        let record = Record {
            kind: Kind::Entry,
            index: 7,
            payload: Bytes::from_static(b"payload"),
        };
        let mut out = vec![0; 8];
        encode(&mut out, &record, 3, true, POSITION);
        out.split_off(8)
    }

    fn header(bytes: &[u8]) -> &[u8; HEADER_BYTES] {
        bytes[..HEADER_BYTES].try_into().unwrap()
    }

    #[test]
    fn a_record_round_trips_and_is_aligned() {
        let bytes = encoded();
        assert_eq!(bytes.len() as u64, stored_bytes(7));
        assert_eq!(bytes.len() % ALIGNMENT, 0);
        let header = Header::decode(header(&bytes), POSITION).unwrap();
        assert_eq!(
            (header.kind, header.index, header.batch),
            (Kind::Entry, 7, 3)
        );
        assert!(header.ends_batch);
        assert!(header.matches_payload(b"payload"));
        assert!(!header.matches_payload(b"Payload"));
    }

    #[test]
    fn a_record_is_valid_only_where_it_was_written() {
        let bytes = encoded();
        assert!(
            Header::decode(
                header(&bytes),
                Position {
                    offset: 72,
                    ..POSITION
                }
            )
            .is_none()
        );
        assert!(
            Header::decode(
                header(&bytes),
                Position {
                    salt: 98,
                    ..POSITION
                }
            )
            .is_none()
        );
    }

    #[test]
    fn detects_every_bit_flip_in_a_header() {
        let good = encoded();
        for at in 0..HEADER_BYTES * 8 {
            let mut bad = good.clone();
            bad[at / 8] ^= 1 << (at % 8);
            assert!(Header::decode(header(&bad), POSITION).is_none(), "bit {at}");
        }
    }
}
