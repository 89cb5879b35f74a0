//! The flow-control windows and limits of an upstream HTTP/2 connection.

use proxy_http2::Config;

/// The limit of concurrent streams per connection. The endpoint may advertise a lower one.
pub(crate) const STREAMS_MAX: usize = 100;
/// How far a response body may run ahead of its client.
const STREAM_WINDOW_BYTES: u32 = 256 * 1024;
/// The sum of all stream windows, so that a client that stops reading stalls only its own stream.
const CONNECTION_WINDOW_BYTES: u32 = STREAM_WINDOW_BYTES * STREAMS_MAX as u32;

pub(crate) fn config(head_bytes_max: usize) -> Config {
    Config {
        streams_max: 0,
        stream_window: STREAM_WINDOW_BYTES,
        connection_window: CONNECTION_WINDOW_BYTES,
        head_bytes_max,
    }
}
