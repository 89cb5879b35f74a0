//! The HTTP/2 settings that both listeners and clusters have.

use proxy_config::Time;
use proxy_config::compiled::{ConnectionKeepalive, Http2Options};

/// The options, unless they are the default.
pub(super) fn custom_options(options: Http2Options, default: Http2Options) -> Option<Http2Options> {
    (options != default).then_some(options)
}

/// The interval and the timeout.
pub(super) fn keepalive_times(keepalive: ConnectionKeepalive) -> (Time, Time) {
    let ConnectionKeepalive { interval, timeout } = keepalive;
    (Time(interval), Time(timeout))
}
