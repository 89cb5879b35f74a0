//! The limits that one side of a connection sets for its peer.

use crate::frame::FRAME_BYTES_MAX;
use crate::token_bucket::TokenBucket;

/// A response's header block is read up to this size, only to keep the compression state, because
/// the connection carries the requests of other clients.
const RESPONSE_BLOCK_BYTES_MAX: usize = 16 << 20;

/// The limits of a connection. Neither window may be below the protocol's default of 65,535.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// How many streams a client may have open. Ignored on a client.
    pub streams_max: u32,
    /// How far a body may run ahead of its reader at first, in bytes.
    pub stream_window: u32,
    /// The size up to which that window [grows](crate::Connection::grow_windows).
    pub stream_window_max: u32,
    /// The initial window of all bodies together.
    pub connection_window: u32,
    /// The size limit of trailers. The caller applies it to heads, which it counts as in HTTP/1.1.
    pub head_bytes_max: usize,
    /// When a server closes a connection as abusive.
    pub floods: FloodLimits,
}

/// How much useless work a client may cause.
#[derive(Debug, Clone, Copy)]
pub struct FloodLimits {
    /// Empty DATA frames at once.
    pub empty_frames: u32,
    /// Streams that are reset for the peer's errors. The count never falls, so at half of it a
    /// connection is replaced gracefully.
    pub stream_errors: usize,
}

impl FloodLimits {
    /// For a proxy, where one connection may carry the requests of many clients.
    pub const PROXY: Self = Self {
        empty_frames: TokenBucket::BURST,
        stream_errors: 4096,
    };
}

impl Config {
    /// Fields beyond this decoded size are dropped, which fails their stream. HTTP/2 counts 32
    /// bytes for each field, so a head with many cookies counts three times its HTTP/1.1 size.
    pub fn list_bytes_max(&self) -> usize {
        self.head_bytes_max.saturating_mul(3).saturating_add(8192)
    }

    pub(crate) fn request_limits(&self) -> BlockLimits {
        BlockLimits {
            kept_bytes: self.list_bytes_max(),
            decoded_bytes: self.list_bytes_max().saturating_mul(4),
            wire_bytes: self
                .head_bytes_max
                .saturating_add(FRAME_BYTES_MAX)
                .saturating_mul(4),
        }
    }

    pub(crate) fn response_limits(&self) -> BlockLimits {
        BlockLimits {
            kept_bytes: self.list_bytes_max(),
            decoded_bytes: 2 * RESPONSE_BLOCK_BYTES_MAX,
            wire_bytes: RESPONSE_BLOCK_BYTES_MAX,
        }
    }
}

/// The limits of a received header block. Exceeding any but the first ends the connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlockLimits {
    pub(crate) kept_bytes: usize,
    pub(crate) decoded_bytes: usize,
    pub(crate) wire_bytes: usize,
}

impl BlockLimits {
    /// More frames are a CONTINUATION flood (CVE-2024-27316).
    pub(crate) fn frames(self) -> usize {
        32 + self.wire_bytes / 4096
    }
}
