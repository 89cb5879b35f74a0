//! The flow-control windows, buffers and limits of an upstream HTTP/2 connection.

use h2::client::Builder;

use crate::protocol::http2::{DATA_FRAME_BUDGET, ERROR_RESETS_MAX, decoder_limit};

/// The limit of concurrent streams per connection. The endpoint may advertise a lower one.
pub(crate) const STREAMS_MAX: usize = 100;
/// The stream limit that `h2` reports until the endpoint's SETTINGS arrive. No peer can advertise
/// this value.
pub(crate) const UNKNOWN_MAX_STREAMS: usize = usize::MAX - 1;
/// How far a response body may run ahead of its client.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The sum of all stream windows, so that a client that stops reading stalls only its own stream.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STREAMS_MAX as u32;
/// The limit on a stream's unsent data, however large the endpoint's window is.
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
