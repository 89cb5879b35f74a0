//! The task that runs an upstream HTTP/2 connection's I/O and keepalive.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;

use bytes::Bytes;
use proxy_config::compiled::ConnectionKeepalive;
use tokio::sync::Notify;

use super::settings::UNKNOWN_MAX_STREAMS;
use crate::cluster::pool::OpenConnection;
use crate::cluster::pool::service_link::ServiceLink;
use crate::cluster::shared::Permit;
use crate::protocol::http2::keepalive::{IoActivity, MonitoredStream, ping_timeout};
use crate::protocol::http2::{Guard, Guarded};

/// The I/O half of an HTTP/2 connection.
pub(super) struct Driver {
    pub(super) connection: h2::client::Connection<Guarded<MonitoredStream>, Bytes>,
    pub(super) guard: Rc<Guard>,
    pub(super) keepalive: Option<ConnectionKeepalive>,
    /// Takes the place of `keepalive` on a connection to an instance of a Service.
    pub(super) link: Option<Rc<ServiceLink>>,
    pub(super) activity: Rc<IoActivity>,
    /// Wakes the requests that are waiting for a stream in the pool.
    pub(super) changed: Rc<Notify>,
    /// Wakes the requests that are waiting for this connection's SETTINGS.
    pub(super) settings_received: Rc<Notify>,
    /// Counts the connection for the node and for this worker until it is closed.
    pub(super) _permit: Permit,
    pub(super) _active: OpenConnection,
}

impl Driver {
    /// Drives the connection until it closes, its keepalive fails, or an identity on it is revoked.
    pub(super) async fn run(mut self) {
        let pings = self.connection.ping_pong();
        let abandoned = async {
            if let Some(link) = self.link {
                return link.watch(pings, &self.activity).await;
            }
            ping_timeout(pings, self.keepalive, self.activity).await;
            tracing::debug!("closing an upstream HTTP/2 connection after a PING timeout");
        };
        let mut awaits_settings = true;
        let ended = poll_fn(|cx| {
            self.guard.resume();
            let ended = Pin::new(&mut self.connection).poll(cx);
            let max_streams = || self.connection.max_concurrent_send_streams();
            if awaits_settings && max_streams() != UNKNOWN_MAX_STREAMS {
                awaits_settings = false;
                self.changed.notify_waiters();
                self.settings_received.notify_waiters();
            }
            ended
        });
        tokio::select! {
            biased;
            ended = ended => if let Err(error) = ended {
                tracing::debug!(%error, "upstream HTTP/2 connection failed");
            },
            () = abandoned => {}
        }
        // Dropping the connection fails its remaining streams.
        drop(self.connection);
        self.changed.notify_waiters();
        self.settings_received.notify_waiters();
    }
}
