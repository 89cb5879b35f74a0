//! The limits of an HTTP/2 connection, from the `http2` block of its listener or cluster.

use http2_proto::{Config, FloodLimits};
use proxy_config::compiled::Http2Options;

/// A client's connection starts with the windows of this many streams.
const CLIENT_WINDOWS: u32 = 16;
/// Half of the protocol's maximum, which leaves the rest for growth.
const CONNECTION_WINDOW_MAX: u32 = 1 << 30;

/// For a client's own connection, where stalled uploads beyond a few draw on the worker's budget.
pub(crate) fn for_client(options: Http2Options, head_bytes_max: usize) -> Config {
    Config {
        streams_max: options.max_concurrent_streams,
        stream_window: options.initial_stream_window,
        stream_window_max: options.max_stream_window,
        connection_window: options.initial_stream_window * CLIENT_WINDOWS,
        head_bytes_max,
        floods: FloodLimits::PROXY,
    }
}

/// For a connection that clients share. Its window covers all streams, so that none stalls another.
pub(crate) fn shared(options: Http2Options, head_bytes_max: usize) -> Config {
    let windows = options.max_concurrent_streams + CLIENT_WINDOWS;
    let window = options.initial_stream_window.saturating_mul(windows);
    Config {
        connection_window: window.min(CONNECTION_WINDOW_MAX),
        ..for_client(options, head_bytes_max)
    }
}
