//! gRPC's HTTP/2 connections, on the engine `http2-proto`: the server, and the client between
//! members. Both sides use the same transport, keep-alive and bodies.

mod body;
pub(crate) mod client;
mod keepalive;
pub(crate) mod server;
pub(crate) mod session;
mod transport;

type Connection = http2_proto::Connection<http2_proto::AnyThread>;
type Stream = http2_proto::Stream<http2_proto::AnyThread>;

/// The largest metadata of a message, counted as in RFC 9113, 6.5.2. Larger requests get status 431.
/// An unfinished header block holds up to twice this much per connection, outside the port's limit.
const METADATA_BYTES_MAX: usize = 256 << 10;

/// The limits of a connection with fixed windows.
fn config(streams_max: u32, stream_window: u32) -> http2_proto::Config {
    http2_proto::Config {
        streams_max,
        stream_window,
        stream_window_max: stream_window,
        // A few stalled streams must block no other call.
        connection_window: 16 * stream_window,
        // The inverse of `Config::list_bytes_max`.
        head_bytes_max: (METADATA_BYTES_MAX - 8192).div_ceil(3),
        floods: http2_proto::FloodLimits {
            empty_frames: 100,
            stream_errors: 1024,
        },
    }
}
