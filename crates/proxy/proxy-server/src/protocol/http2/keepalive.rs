//! HTTP/2 keepalive: detects dead clients and upstreams with PING.

use std::cell::Cell;
use std::future::pending;
use std::pin::pin;
use std::rc::Rc;

use http2_proto::Pinger;
use proxy_config::compiled::ConnectionKeepalive;
use tokio::time::{sleep, timeout};

/// Whether a socket receives data, for code that does not own it.
#[derive(Debug, Default)]
pub(crate) struct IoActivity {
    has_received: Cell<bool>,
}

impl IoActivity {
    pub(super) fn note_received(&self) {
        self.has_received.set(true);
    }

    /// Whether data has arrived since the last call.
    pub(crate) fn take_received(&self) -> bool {
        self.has_received.take()
    }
}

/// Sends PINGs periodically. Completes when one times out and no other data arrives either. Never
/// completes if keepalive is disabled.
pub(crate) async fn ping_timeout(
    pinger: Pinger,
    keepalive: Option<ConnectionKeepalive>,
    activity: Rc<IoActivity>,
) {
    let Some(keepalive) = keepalive else {
        return pending().await;
    };
    loop {
        sleep(keepalive.interval).await;
        activity.has_received.set(false);
        let mut pong = pin!(pinger.ping());
        while timeout(keepalive.timeout, &mut pong).await.is_err() {
            // On a slow link, the acknowledgement is queued behind other data.
            if !activity.take_received() {
                return;
            }
        }
    }
}
