//! The limits that one side of a connection sets for its peer.

use crate::frame::FRAME_BYTES_MAX;

/// The limits of a connection. Neither window may be below the protocol's default of 65,535.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// How many streams a client may have open. Ignored on a client.
    pub streams_max: u32,
    /// How far a body may run ahead of its reader, in bytes.
    pub stream_window: u32,
    /// The same for all bodies together.
    pub connection_window: u32,
    /// The size limit of trailers. The caller applies it to heads, which it counts as in HTTP/1.1.
    pub head_bytes_max: usize,
}

impl Config {
    /// Fields beyond this decoded size are dropped, which fails their stream. HTTP/2 counts 32
    /// bytes for each field, so a head with many cookies counts three times its HTTP/1.1 size.
    pub(crate) fn list_bytes_max(&self) -> usize {
        self.head_bytes_max.saturating_mul(3).saturating_add(8192)
    }

    /// A header block that decodes to more than this ends the connection.
    pub(crate) fn decoded_bytes_max(&self) -> usize {
        self.list_bytes_max().saturating_mul(4)
    }

    /// A header block of more than this on the wire ends the connection.
    pub(crate) fn block_bytes_max(&self) -> usize {
        let bytes = self.head_bytes_max.saturating_mul(4);
        bytes.saturating_add(4 * FRAME_BYTES_MAX)
    }

    /// So does a block in more frames than this: a CONTINUATION flood (CVE-2024-27316).
    pub(crate) fn block_frames_max(&self) -> usize {
        32 + self.block_bytes_max() / 4096
    }
}
