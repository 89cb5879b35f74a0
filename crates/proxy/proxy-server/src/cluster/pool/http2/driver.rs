//! The task that runs an upstream HTTP/2 connection's I/O and keepalive.

use std::cell::RefCell;
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;

use proxy_config::compiled::ConnectionKeepalive;
use tokio::sync::Notify;
use tokio::time::timeout;

use crate::cluster::contact::Contact;
use crate::cluster::pool::OpenConnection;
use crate::cluster::pool::service_link::ServiceLink;
use crate::cluster::pool::sweep_trigger::SweepTrigger;
use crate::cluster::shared::Permit;
use crate::protocol::http2::Transport;
use crate::protocol::http2::keepalive::ping_timeout;

/// How long a closed connection waits for the endpoint to read its last frames.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The I/O half of an HTTP/2 connection.
pub(super) struct Driver {
    /// The worker's monitor borrows it between two polls, for its socket.
    pub(super) transport: Rc<RefCell<Transport>>,
    pub(super) contact: Rc<Contact>,
    pub(super) keepalive: Option<ConnectionKeepalive>,
    /// Takes the place of `keepalive` on a connection to an instance of a Service.
    pub(super) link: Option<Rc<ServiceLink>>,
    /// Wakes the requests that are waiting for a stream in the pool.
    pub(super) changed: Rc<Notify>,
    /// Wakes the requests that are waiting for this connection's SETTINGS.
    pub(super) settings_received: Rc<Notify>,
    /// Fired on every poll, since any frame can make the connection unusable.
    pub(super) sweep_trigger: Rc<SweepTrigger>,
    /// Counts the connection for the node and for this worker until it is closed.
    pub(super) _permit: Permit,
    pub(super) _active: OpenConnection,
}

impl Driver {
    /// Drives the connection until it closes, its keepalive fails, or an identity on it is revoked.
    pub(super) async fn run(self) {
        let transport = &*self.transport;
        let pinger = transport.borrow().connection.pinger();
        let activity = transport.borrow().activity.clone();
        let abandoned = async {
            if let Some(link) = self.link {
                return link.watch(pinger, &activity, &self.contact).await;
            }
            ping_timeout(pinger, self.keepalive, activity).await;
            tracing::debug!("closing an upstream HTTP/2 connection after a PING timeout");
        };
        let notify = || {
            self.changed.notify_waiters();
            self.settings_received.notify_waiters();
        };
        let closed = poll_fn(|cx| {
            self.sweep_trigger.fire();
            let transport = &mut *transport.borrow_mut();
            let stream_limit = transport.connection.stream_limit();
            transport.read(cx);
            let _ = transport.poll_write(cx);
            let connection = &transport.connection;
            if connection.stream_limit() > stream_limit {
                notify();
            }
            connection.shrink();
            match connection.is_closed() {
                true => Poll::Ready(()),
                false => Poll::Pending,
            }
        });
        tokio::select! {
            biased;
            () = closed => {
                let flushed = poll_fn(|cx| transport.borrow_mut().poll_write(cx));
                let _ = timeout(CLOSE_TIMEOUT, flushed).await;
            }
            () = abandoned => transport.borrow().connection.abort(),
        }
        if let Some(error) = transport.borrow().connection.error() {
            tracing::debug!(%error, "upstream HTTP/2 connection failed");
        }
        notify();
    }
}
