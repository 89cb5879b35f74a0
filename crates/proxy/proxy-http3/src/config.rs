//! The limits of a connection, as QUIC transport settings.

use std::time::Duration;

use quinn_proto::TransportConfig;

/// The ALPN protocol of HTTP/3.
pub const ALPN: &str = "h3";
/// The stream limit until a client uses half of it. quinn reserves memory for every allowed stream.
pub(crate) const INITIAL_STREAMS: u32 = 100;
/// The control stream, two QPACK streams, and some of unknown types.
const UNIDIRECTIONAL_STREAMS_MAX: u32 = 8;
/// A PING at this interval keeps the connection of a slow request from timing out.
pub(crate) const PING_INTERVAL: Duration = Duration::from_secs(10);

/// The settings of a new connection.
#[derive(Debug, Clone, Copy)]
pub struct Config {
    /// The limits, as for HTTP/2.
    pub limits: http2_proto::Config,
    /// How long the client may be silent. It may ask for less.
    pub idle_timeout: Duration,
    /// The interval and timeout of PING keepalive, which replace `idle_timeout`.
    pub keepalive: Option<(Duration, Duration)>,
}

impl Config {
    pub(crate) fn transport(&self) -> TransportConfig {
        let limits = self.limits;
        let idle_timeout = match self.keepalive {
            Some((interval, timeout)) => interval + timeout,
            None => self.idle_timeout.max(3 * PING_INTERVAL),
        };
        let mut transport = TransportConfig::default();
        transport
            .max_concurrent_bidi_streams(limits.streams_max.min(INITIAL_STREAMS).into())
            .max_concurrent_uni_streams(UNIDIRECTIONAL_STREAMS_MAX.into())
            .max_idle_timeout(idle_timeout.try_into().ok())
            .keep_alive_interval(self.keepalive.map(|(interval, _)| interval))
            .stream_receive_window(stream_window(&limits).into())
            .receive_window(limits.connection_window.into())
            .datagram_receive_buffer_size(None)
            .allow_spin(false);
        transport
    }
}

/// quinn cannot grow the window of a stream, so it starts larger than in HTTP/2.
pub(crate) fn stream_window(limits: &http2_proto::Config) -> u32 {
    limits.stream_window_max.min(limits.connection_window / 4)
}
