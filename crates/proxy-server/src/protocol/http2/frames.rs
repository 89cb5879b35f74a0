//! Finds the frames in one direction of a connection (RFC 9113, 4.1).
//!
//! Owns the position within the current frame, however the bytes are split. Never validates or
//! buffers a frame.

/// Frame types (RFC 9113, 6).
pub(super) const DATA: u8 = 0;
pub(super) const HEADERS: u8 = 1;
pub(super) const RST_STREAM: u8 = 3;
pub(super) const CONTINUATION: u8 = 9;

/// Frame flags.
pub(super) const END_STREAM: u8 = 0x1;
pub(super) const END_HEADERS: u8 = 0x4;
pub(super) const PADDED: u8 = 0x8;

pub(super) const HEADER_BYTES: usize = 9;
/// Where the type is within a frame header.
pub(super) const TYPE_OFFSET: usize = 3;

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Header {
    /// Bytes of payload.
    pub(super) length: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl Header {
    fn parse([l2, l1, l0, kind, flags, s3, s2, s1, s0]: [u8; HEADER_BYTES]) -> Self {
        Self {
            length: u32::from_be_bytes([0, l2, l1, l0]) as usize,
            kind,
            flags,
            // The first bit is reserved.
            stream: u32::from_be_bytes([s3 & 0x7f, s2, s1, s0]),
        }
    }
}

/// Each frame gives these two events, in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Event {
    /// The header is complete.
    Start(Header),
    /// The payload is complete. `code` is the error code of RST_STREAM, and 0 for other types.
    End { header: Header, code: u32 },
}

/// A position in a sequence of frames.
#[derive(Debug, Default)]
pub(super) struct Scanner {
    /// Bytes left of the preface or of the current payload.
    remaining: usize,
    /// The frame whose payload is passing.
    current: Option<Header>,
    code: u32,
    partial: [u8; HEADER_BYTES],
    filled: usize,
}

impl Scanner {
    /// A scanner for frames that follow `preface` other bytes.
    pub(super) fn after(preface: usize) -> Self {
        Self {
            remaining: preface,
            ..Self::default()
        }
    }

    /// The next event in `bytes` from `at` on, which it advances. `None`: all bytes are consumed.
    pub(super) fn next(&mut self, bytes: &[u8], at: &mut usize) -> Option<Event> {
        let payload = take(bytes, at, self.remaining);
        self.remaining -= payload.len();
        if self.current.is_some_and(|header| header.kind == RST_STREAM) {
            let shift_in = |code: u32, byte: &u8| (code << 8) | u32::from(*byte);
            self.code = payload.iter().fold(self.code, shift_in);
        }
        if self.remaining > 0 {
            return None;
        }
        if let Some(header) = self.current.take() {
            let code = std::mem::take(&mut self.code);
            return Some(Event::End { header, code });
        }
        let piece = take(bytes, at, HEADER_BYTES - self.filled);
        self.partial[self.filled..][..piece.len()].copy_from_slice(piece);
        self.filled += piece.len();
        if self.filled < HEADER_BYTES {
            return None;
        }
        let header = Header::parse(self.partial);
        self.filled = 0;
        self.remaining = header.length;
        self.current = Some(header);
        Some(Event::Start(header))
    }
}

/// Up to `count` bytes from `at` on.
fn take<'a>(bytes: &'a [u8], at: &mut usize, count: usize) -> &'a [u8] {
    let rest = &bytes[*at..];
    let taken = &rest[..count.min(rest.len())];
    *at += taken.len();
    taken
}

/// A frame as it is on the wire.
#[cfg(test)]
pub(super) fn encode(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn frames_are_found_however_the_bytes_are_split(
            preface in 0_usize..30,
            frames in vec((0_u8..11, any::<u8>(), any::<u32>(), vec(any::<u8>(), 0..300)), 0..20),
            piece in 1_usize..400,
        ) {
            let (mut bytes, mut expected) = (vec![0xff; preface], Vec::new());
            for (kind, flags, stream, mut payload) in frames {
                let mut code = 0;
                if kind == RST_STREAM {
                    payload.resize(4, 7);
                    code = u32::from_be_bytes(payload[..].try_into().unwrap());
                }
                bytes.extend(encode(kind, flags, stream, &payload));
                let (length, stream) = (payload.len(), stream & (u32::MAX >> 1));
                let header = Header { length, kind, flags, stream };
                expected.extend([Event::Start(header), Event::End { header, code }]);
            }
            let (mut scanner, mut found) = (Scanner::after(preface), Vec::new());
            for piece in bytes.chunks(piece) {
                let mut at = 0;
                found.extend(std::iter::from_fn(|| scanner.next(piece, &mut at)));
                prop_assert_eq!(at, piece.len());
            }
            prop_assert_eq!(found, expected);
        }
    }
}
