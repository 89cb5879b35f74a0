//! gRPC's HTTP/2 connections, on the engine `proxy-http2`: the server, and the client between
//! members. Both sides use the same transport, keep-alive and bodies.

mod body;
pub(crate) mod client;
mod keepalive;
pub(crate) mod server;
pub(crate) mod session;
mod transport;

type Connection = proxy_http2::Connection<proxy_http2::AnyThread>;
type Stream = proxy_http2::Stream<proxy_http2::AnyThread>;

/// The largest metadata of a message, counted as in RFC 9113, 6.5.2. Larger requests get status 431.
/// An unfinished header block holds up to twice this much per connection, outside the port's limit.
const METADATA_BYTES_MAX: usize = 256 << 10;

/// The limits of a connection with fixed windows.
fn config(streams_max: u32, stream_window: u32) -> proxy_http2::Config {
    proxy_http2::Config {
        streams_max,
        stream_window,
        stream_window_max: stream_window,
        // A few stalled streams must block no other call.
        connection_window: 16 * stream_window,
        // The inverse of `Config::list_bytes_max`.
        head_bytes_max: (METADATA_BYTES_MAX - 8192).div_ceil(3),
        floods: proxy_http2::FloodLimits {
            empty_frames: 100,
            stream_errors: 1024,
        },
    }
}
