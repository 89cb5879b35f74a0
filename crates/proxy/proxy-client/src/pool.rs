//! The connections to one server: idle ones for HTTP/1.1, or one shared one for HTTP/2.

use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::connect::Connector;
use crate::message::Error;

/// Maximum number of calls in flight, and so of connections. Further calls fail at once.
const IN_FLIGHT_MAX: usize = 1024;
/// Maximum number of idle HTTP/1.1 connections. Further ones are closed.
const IDLE_MAX: usize = 128;
/// A connection is not reused after this long, because a firewall may have dropped it silently.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The connections to one server.
pub(crate) struct Pool {
    connector: Connector,
    http2: bool,
    in_flight: Semaphore,
    /// The most recently used one is last.
    idle: Mutex<Vec<Idle>>,
    /// When a call last got a whole response.
    last_response: Mutex<Option<Instant>>,
    /// Locked while connecting, so that concurrent calls wait for the same connection.
    shared: tokio::sync::Mutex<Option<Shared>>,
}

struct Idle {
    sender: http1::SendRequest<Full<Bytes>>,
    since: Instant,
}

struct Shared {
    sender: http2::SendRequest<Full<Bytes>>,
    /// Distinguishes a lost connection from the one that another call has replaced it with.
    generation: u64,
    opened: Instant,
    last_used: Instant,
    /// It takes no further calls.
    is_retired: bool,
}

/// A connection that a call is using.
pub(crate) struct Connection {
    sender: Sender,
    /// It was opened for an earlier call, so the server may have closed it since.
    pub(crate) is_reused: bool,
}

enum Sender {
    Http1(http1::SendRequest<Full<Bytes>>),
    Http2 {
        sender: http2::SendRequest<Full<Bytes>>,
        generation: u64,
    },
}

impl Connection {
    /// Sends the request, and waits for the head of the response.
    pub(crate) async fn send(
        &mut self,
        request: Request<Full<Bytes>>,
    ) -> hyper::Result<Response<Incoming>> {
        match &mut self.sender {
            Sender::Http1(sender) => sender.send_request(request).await,
            Sender::Http2 { sender, .. } => sender.send_request(request).await,
        }
    }
}

impl Pool {
    pub(crate) fn new(connector: Connector, http2: bool) -> Self {
        Self {
            connector,
            http2,
            in_flight: Semaphore::new(IN_FLIGHT_MAX),
            idle: Mutex::default(),
            last_response: Mutex::default(),
            shared: tokio::sync::Mutex::default(),
        }
    }

    /// Whether its connections may still be used.
    pub(crate) fn is_permitted(&self) -> bool {
        self.connector.guard.as_ref().is_none_or(|it| it.holds())
    }

    /// Counts a call as in flight until the permit is dropped.
    pub(crate) fn admit(&self) -> Result<SemaphorePermit<'_>, Error> {
        self.in_flight.try_acquire().map_err(|_| {
            Error::Failed(format!(
                "{IN_FLIGHT_MAX} requests to the server are already in flight"
            ))
        })
    }

    /// A pooled connection, or else a new one.
    pub(crate) async fn acquire(&self) -> Result<Connection, Error> {
        if self.http2 {
            return self.share_http2(None).await;
        }
        match self.take_idle() {
            Some(idle) => Ok(Connection {
                sender: Sender::Http1(idle.sender),
                is_reused: true,
            }),
            None => self.open_http1().await,
        }
    }

    /// A connection that is newer than `lost`.
    pub(crate) async fn replace(&self, lost: Connection) -> Result<Connection, Error> {
        match lost.sender {
            Sender::Http1(_) => self.open_http1().await,
            Sender::Http2 { generation, .. } => self.share_http2(Some(generation)).await,
        }
    }

    /// Keeps a connection whose response has been read to its end.
    pub(crate) fn release(&self, connection: Connection) {
        *self.last_response.lock() = Some(Instant::now());
        if let Sender::Http1(sender) = connection.sender {
            let mut idle = self.idle();
            if idle.len() < IDLE_MAX {
                let since = Instant::now();
                idle.push(Idle { sender, since });
            }
        }
    }

    /// Notes that a call which began at `start` has timed out. If no other call has got a response
    /// meanwhile, the address may be silent, and a new connection can reach another one.
    pub(crate) fn record_timeout(&self, start: Instant) {
        if self.last_response.lock().is_some_and(|it| it > start) {
            return;
        }
        self.idle().clear();
        // While it is locked, a call is already connecting.
        if let Ok(mut slot) = self.shared.try_lock()
            && let Some(shared) = slot.as_mut().filter(|it| it.opened <= start)
        {
            shared.is_retired = true;
        }
    }

    fn take_idle(&self) -> Option<Idle> {
        let (mut idle, now) = (self.idle(), Instant::now());
        idle.retain(|idle| !idle.sender.is_closed() && now - idle.since < IDLE_TIMEOUT);
        // One that is not ready is still sending the body of its last request.
        let newest = idle.iter().rposition(|idle| idle.sender.is_ready())?;
        Some(idle.remove(newest))
    }

    async fn open_http1(&self) -> Result<Connection, Error> {
        Ok(Connection {
            sender: Sender::Http1(self.connector.http1().await?),
            is_reused: false,
        })
    }

    /// `lost` is the generation of a connection that must not be used again.
    async fn share_http2(&self, lost: Option<u64>) -> Result<Connection, Error> {
        let mut slot = self.shared.lock().await;
        let now = Instant::now();
        let is_usable = |shared: &Shared| {
            Some(shared.generation) != lost
                && !shared.is_retired
                && !shared.sender.is_closed()
                && now - shared.last_used < IDLE_TIMEOUT
        };
        let is_reused = slot.as_ref().is_some_and(is_usable);
        if !is_reused {
            let generation = slot.as_ref().map_or(0, |old| old.generation + 1);
            *slot = Some(Shared {
                sender: self.connector.http2().await?,
                generation,
                opened: now,
                last_used: now,
                is_retired: false,
            });
        }
        let shared = slot.as_mut().expect("it is usable or was just opened");
        shared.last_used = now;
        let sender = Sender::Http2 {
            sender: shared.sender.clone(),
            generation: shared.generation,
        };
        Ok(Connection { sender, is_reused })
    }

    fn idle(&self) -> MutexGuard<'_, Vec<Idle>> {
        self.idle.lock()
    }
}
