//! The settings of an HTTP/2 connection to an upstream.
//!
//! Owns its windows and buffers.

use h2::client::Builder;

use super::{STREAMS_MAX, UNKNOWN_MAX_STREAMS};
use crate::protocol::http2::{DATA_FRAME_BUDGET, ERROR_RESETS_MAX, decoder_limit};

/// A stream's body may be ahead of its client by so much.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// All bodies of a connection together: as much as all its streams may have, so that a client that
/// does not read stops its own stream and no other.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STREAMS_MAX as u32;
/// A stream may have so much waiting to be written, however large a window the other side gives.
const SEND_BUFFER_BYTES: usize = 64 * 1024;

pub(crate) fn builder(head_bytes_max: usize) -> Builder {
    let mut builder = Builder::new();
    builder
        .enable_push(false)
        .initial_max_send_streams(UNKNOWN_MAX_STREAMS)
        .initial_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .data_frame_budget(DATA_FRAME_BUDGET)
        .max_local_error_reset_streams(Some(ERROR_RESETS_MAX))
        .max_send_buffer_size(SEND_BUFFER_BYTES)
        .max_header_list_size(decoder_limit(head_bytes_max));
    builder
}
