//! The frames that a stream has yet to pass to QUIC.

use std::{mem, slice};

use bytes::Bytes;
use http2_proto::FieldWriter;
use quinn_proto::SendStream;

use crate::frame::{DATA, HEADER_BYTES_MAX, HEADERS, write_header};

/// How much a stream may write before the others get their share of the send window.
const BUFFER_BYTES_MAX: usize = 32 << 10;
/// Most heads fit, with a small body.
const HEAD_BYTES: usize = 512;

/// The sending half of a stream.
#[derive(Debug, Default)]
pub(crate) struct Outbound {
    /// What flow control has held back. It precedes `buffer`.
    blocked: Bytes,
    pub(crate) buffer: Vec<u8>,
    /// Nothing follows the buffer.
    pub(crate) is_ended: bool,
    /// The stream's position among those that have something to send.
    pub(crate) ticket: Option<u64>,
}

impl Outbound {
    pub(crate) fn capacity(&self) -> usize {
        match self.blocked.is_empty() {
            true => BUFFER_BYTES_MAX.saturating_sub(self.buffer.len()),
            false => 0,
        }
    }

    pub(crate) fn pending_bytes(&self) -> usize {
        self.blocked.len() + self.buffer.len()
    }

    pub(crate) fn add_headers(&mut self, write: impl FnOnce(&mut FieldWriter<'_>)) {
        let start = self.buffer.len();
        self.buffer.reserve(HEAD_BYTES);
        write(&mut FieldWriter::qpack(&mut self.buffer));
        let length = self.buffer.len() - start;
        write_header(&mut self.buffer, HEADERS, length);
        self.buffer[start..].rotate_left(length);
    }

    pub(crate) fn add_data(&mut self, data: &[u8]) {
        self.buffer.reserve(HEADER_BYTES_MAX + data.len());
        write_header(&mut self.buffer, DATA, data.len());
        self.buffer.extend_from_slice(data);
    }

    /// Writes what flow control allows, and returns that count. Gives up the ticket if it is all.
    pub(crate) fn flush(&mut self, mut stream: SendStream<'_>) -> usize {
        let mut count = 0;
        while !(self.blocked.is_empty() && self.buffer.is_empty()) {
            if self.blocked.is_empty() {
                self.blocked = mem::take(&mut self.buffer).into();
            }
            match stream.write_chunks(slice::from_mut(&mut self.blocked)) {
                Ok(written) => count += written.bytes,
                // An event follows when the stream is writable or stopped.
                Err(_) => return count,
            }
        }
        if self.is_ended {
            let _ = stream.finish();
        }
        self.ticket = None;
        count
    }
}
