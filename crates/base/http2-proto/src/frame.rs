//! The frame layout (RFC 9113, 4.1), and the splitting of received bytes into frames.

use crate::error::ConnectionError;

/// The first bytes that a client sends (RFC 9113, 3.4).
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

pub(crate) const HEADER_BYTES: usize = 9;
/// The payload limit that every peer supports. It is used in both directions.
pub(crate) const FRAME_BYTES_MAX: usize = 16 * 1024;
/// The largest stream id, and the largest window.
pub(crate) const U31_MAX: u32 = u32::MAX >> 1;

pub(crate) const DATA: u8 = 0;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const PRIORITY: u8 = 2;
pub(crate) const RST_STREAM: u8 = 3;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const PUSH_PROMISE: u8 = 5;
pub(crate) const PING: u8 = 6;
pub(crate) const GOAWAY: u8 = 7;
pub(crate) const WINDOW_UPDATE: u8 = 8;
pub(crate) const CONTINUATION: u8 = 9;

pub(crate) const END_STREAM: u8 = 1;
pub(crate) const ACK: u8 = 1;
pub(crate) const END_HEADERS: u8 = 4;
pub(crate) const PADDED: u8 = 8;
pub(crate) const WITH_PRIORITY: u8 = 0x20;

/// A complete frame.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Frame<'a> {
    pub(crate) kind: u8,
    pub(crate) flags: u8,
    pub(crate) stream: u32,
    pub(crate) payload: &'a [u8],
}

impl<'a> Frame<'a> {
    /// Removes the first frame from `input`, if it is complete.
    pub(crate) fn take(input: &mut &'a [u8]) -> Result<Option<Self>, ConnectionError> {
        let Some((frame, rest)) = input.split_at_checked(frame_bytes(input)?) else {
            return Ok(None);
        };
        *input = rest;
        Ok(Some(Self {
            kind: frame[3],
            flags: frame[4],
            stream: u31([frame[5], frame[6], frame[7], frame[8]]),
            payload: &frame[HEADER_BYTES..],
        }))
    }

    pub(crate) fn has(&self, flag: u8) -> bool {
        self.flags & flag != 0
    }

    /// The payload of DATA or HEADERS without its padding.
    pub(crate) fn unpadded(&self) -> Result<&'a [u8], ConnectionError> {
        if !self.has(PADDED) {
            return Ok(self.payload);
        }
        let (padding, rest) = self.payload.split_first().ok_or_else(wrong_length)?;
        let length = rest.len().checked_sub((*padding).into());
        length
            .map(|length| &rest[..length])
            .ok_or_else(|| ConnectionError::protocol("the padding is longer than its frame"))
    }

    /// The payload of a frame type that has a fixed length.
    pub(crate) fn fixed<const N: usize>(&self) -> Result<[u8; N], ConnectionError> {
        self.payload.try_into().map_err(|_| wrong_length())
    }
}

/// How many bytes the frame at the start of `input` needs, as far as that is known yet.
pub(crate) fn frame_bytes(input: &[u8]) -> Result<usize, ConnectionError> {
    let Some(header) = input.first_chunk::<HEADER_BYTES>() else {
        return Ok(HEADER_BYTES);
    };
    match u32::from_be_bytes([0, header[0], header[1], header[2]]) as usize {
        length @ ..=FRAME_BYTES_MAX => Ok(HEADER_BYTES + length),
        _ => Err(ConnectionError::frame_size("a frame is too large")),
    }
}

/// Whether an incomplete frame is known to be HEADERS.
pub(crate) fn starts_headers(partial: &[u8]) -> bool {
    partial.len() >= HEADER_BYTES && partial[3] == HEADERS
}

pub(crate) fn header(kind: u8, flags: u8, stream: u32, length: usize) -> [u8; HEADER_BYTES] {
    debug_assert!(length <= FRAME_BYTES_MAX);
    let ([.., high, low], id) = (length.to_be_bytes(), stream.to_be_bytes());
    [0, high, low, kind, flags, id[0], id[1], id[2], id[3]]
}

/// A number whose highest bit is reserved.
pub(crate) fn u31(bytes: [u8; 4]) -> u32 {
    u32::from_be_bytes(bytes) & U31_MAX
}

pub(crate) fn wrong_length() -> ConnectionError {
    ConnectionError::frame_size("a frame has the wrong length")
}
