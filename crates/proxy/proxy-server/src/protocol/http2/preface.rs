//! Recognises HTTP/2 by a client's connection preface (RFC 9113, 3.4).

use http2_proto::PREFACE;

/// The type of the frame that follows the preface (RFC 9113, 3.4).
const SETTINGS: u8 = 4;
/// The size of the length field, which precedes the type in a frame header.
const LENGTH_BYTES: usize = 3;

/// The protocol that a client's first bytes indicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Sniffed {
    Http1,
    Http2,
    /// More bytes are needed.
    Incomplete,
}

impl Sniffed {
    pub(crate) fn from_prefix(prefix: &[u8]) -> Self {
        let count = prefix.len().min(PREFACE.len());
        if prefix[..count] != PREFACE[..count] {
            return Self::Http1;
        }
        match prefix.get(PREFACE.len() + LENGTH_BYTES) {
            None => Self::Incomplete,
            Some(&SETTINGS) => Self::Http2,
            Some(_) => Self::Http1,
        }
    }
}
