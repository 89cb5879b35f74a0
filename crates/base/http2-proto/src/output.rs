//! The frames that wait to be written to the socket, in one buffer.

use std::task::Waker;

use crate::error::Reason;
use crate::frame::{
    self, CONTINUATION, DATA, END_HEADERS, END_STREAM, FRAME_BYTES_MAX, GOAWAY, HEADER_BYTES,
    HEADERS, RST_STREAM, WINDOW_UPDATE,
};
use crate::hpack::{Encoder, FieldWriter};

/// DATA is added only up to this size. The rest waits in its stream, so that streams take turns.
const DATA_BYTES_MAX: usize = 64 * 1024;
/// A larger buffer is freed when the connection becomes idle.
const IDLE_BYTES_MAX: usize = 4 * 1024;

/// The sending direction of a connection.
#[derive(Debug, Default)]
pub(crate) struct Output {
    /// Cleared only when all of it has been written.
    bytes: Vec<u8>,
    written: usize,
    /// The length of `bytes` when it was last cleared, which the next burst will probably reach too.
    last_length: usize,
    /// How many of `bytes` are DATA frames.
    data_bytes: usize,
    /// The last frame, if it is DATA that may still be extended.
    open_data: Option<OpenData>,
    /// The number of RST_STREAM frames so far.
    pub(crate) resets: u64,
    pub(crate) encoder: Encoder,
    /// The task that writes to the socket, while it waits.
    pub(crate) waker: Option<Waker>,
}

#[derive(Debug, Clone, Copy)]
struct OpenData {
    stream: u32,
    /// The position of its frame header.
    start: usize,
}

impl Output {
    pub(crate) fn unwritten(&self) -> &[u8] {
        &self.bytes[self.written..]
    }

    pub(crate) fn advance(&mut self, count: usize) {
        self.open_data = None;
        self.written += count;
        if self.written == self.bytes.len() {
            self.last_length = self.bytes.len();
            self.bytes.clear();
            (self.written, self.data_bytes) = (0, 0);
        }
    }

    pub(crate) fn shrink(&mut self) {
        if self.bytes.is_empty() && self.bytes.capacity() > IDLE_BYTES_MAX {
            self.bytes = Vec::new();
        }
    }

    /// How many more bytes of DATA may be added.
    pub(crate) fn data_capacity(&self) -> usize {
        DATA_BYTES_MAX.saturating_sub(self.data_bytes)
    }

    /// The size of the buffered frames that flow control does not limit.
    pub(crate) fn uncontrolled_bytes(&self) -> usize {
        self.bytes.len() - self.data_bytes
    }

    pub(crate) fn wake(&mut self) {
        if let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }

    pub(crate) fn preface(&mut self) {
        self.bytes.extend_from_slice(frame::PREFACE);
    }

    #[inline(always)]
    pub(crate) fn frame(&mut self, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
        let header = frame::header(kind, flags, stream, payload.len());
        self.bytes.extend_from_slice(&header);
        self.bytes.extend_from_slice(payload);
        self.open_data = None;
        self.wake();
    }

    pub(crate) fn reset(&mut self, stream: u32, reason: Reason) {
        self.resets += 1;
        self.frame(RST_STREAM, 0, stream, &reason.0.to_be_bytes());
    }

    pub(crate) fn window_update(&mut self, stream: u32, increment: u32) {
        self.frame(WINDOW_UPDATE, 0, stream, &increment.to_be_bytes());
    }

    pub(crate) fn go_away(&mut self, last_stream: u32, reason: Reason) {
        let payload = [last_stream.to_be_bytes(), reason.0.to_be_bytes()];
        self.frame(GOAWAY, 0, 0, payload.as_flattened());
    }

    /// Adds DATA. It extends the previous frame where possible, because a frame for each small
    /// chunk would cost both peers more than its payload.
    pub(crate) fn data(&mut self, stream: u32, mut data: &[u8], end_stream: bool) {
        let before = self.bytes.len();
        let mut open = self.open_data.take().filter(|open| open.stream == stream);
        loop {
            let start = open.take().map_or(self.bytes.len(), |open| open.start);
            if start == self.bytes.len() {
                self.bytes.extend_from_slice(&[0; HEADER_BYTES]);
            }
            let length = self.bytes.len() - start - HEADER_BYTES;
            let (piece, rest) = data.split_at(data.len().min(FRAME_BYTES_MAX - length));
            self.bytes.extend_from_slice(piece);
            let is_end = end_stream && rest.is_empty();
            let flags = if is_end { END_STREAM } else { 0 };
            self.set_header(
                start,
                frame::header(DATA, flags, stream, length + piece.len()),
            );
            data = rest;
            if data.is_empty() {
                self.open_data = (!is_end).then_some(OpenData { stream, start });
                break;
            }
        }
        self.data_bytes += self.bytes.len() - before;
        self.wake();
    }

    /// Adds a header block with the fields that `write` adds.
    pub(crate) fn headers(
        &mut self,
        stream: u32,
        end_stream: bool,
        write: impl FnOnce(&mut FieldWriter<'_>),
    ) {
        if self.bytes.capacity() == 0 {
            self.bytes.reserve(self.last_length.min(DATA_BYTES_MAX));
        }
        let start = self.bytes.len();
        self.frame(HEADERS, 0, stream, &[]);
        write(&mut self.encoder.start_block(&mut self.bytes));
        let length = self.bytes.len() - start - HEADER_BYTES;
        let mut flags = if end_stream { END_STREAM } else { 0 };
        if length <= FRAME_BYTES_MAX {
            flags |= END_HEADERS;
        } else {
            self.split_block(stream, start + HEADER_BYTES + FRAME_BYTES_MAX);
        }
        let length = length.min(FRAME_BYTES_MAX);
        self.set_header(start, frame::header(HEADERS, flags, stream, length));
    }

    /// Turns everything from this position into CONTINUATION frames.
    #[cold]
    fn split_block(&mut self, stream: u32, at: usize) {
        let rest = self.bytes.split_off(at);
        let mut pieces = rest.chunks(FRAME_BYTES_MAX);
        while let Some(piece) = pieces.next() {
            let flags = if pieces.len() == 0 { END_HEADERS } else { 0 };
            self.frame(CONTINUATION, flags, stream, piece);
        }
    }

    fn set_header(&mut self, start: usize, header: [u8; HEADER_BYTES]) {
        self.bytes[start..start + HEADER_BYTES].copy_from_slice(&header);
    }
}
