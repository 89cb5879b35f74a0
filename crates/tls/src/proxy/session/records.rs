//! Tracks where TLS records end in a byte stream, which rustls does not expose.
//!
//! Reads only the length in each record header (RFC 8446, 5.1), and never buffers a record.

const HEADER_BYTES: usize = 5;

/// The position within the current record.
#[derive(Debug, Default)]
pub(super) struct RecordPosition {
    header: [u8; HEADER_BYTES],
    header_read: usize,
    body_left: usize,
}

impl RecordPosition {
    pub(super) fn advance(&mut self, mut bytes: &[u8]) {
        while let [first, rest @ ..] = bytes {
            if self.body_left > 0 {
                let count = self.body_left.min(bytes.len());
                self.body_left -= count;
                bytes = &bytes[count..];
                continue;
            }
            self.header[self.header_read] = *first;
            self.header_read = (self.header_read + 1) % HEADER_BYTES;
            if self.header_read == 0 {
                let [.., high, low] = self.header;
                self.body_left = usize::from(u16::from_be_bytes([high, low]));
            }
            bytes = rest;
        }
    }

    pub(super) fn is_between_records(&self) -> bool {
        self.header_read == 0 && self.body_left == 0
    }
}
