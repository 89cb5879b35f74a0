//! One endpoint: its address, transport settings and connection.
//!
//! The channel connects on first use and reconnects when the connection is lost. It never retries a
//! call.

use std::io;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use parking_lot::Mutex;
use store_api::errors;
use tls::Dialer;
use tokio::time::{Instant, timeout};
use tonic::codegen::http::Uri;
use tonic::codegen::{BoxFuture, Service};
use tonic::transport::{Channel, Endpoint as Transport};

use crate::error::{ClientError, Tried, timeout_reason};

/// The interval of keep-alive pings on an idle connection.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// The connection is closed if a ping gets no response within this time.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// Response bytes that one stream may have unread.
const STREAM_WINDOW: u32 = 1 << 20;
/// The largest window that HTTP/2 allows, so that stalled watchers block no other call. h2 also
/// closes a connection whose unread short DATA frames cost more than half of this. Memory is
/// bounded per stream.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// How long an endpoint is used without another probe.
const VERIFIED_FOR: Duration = Duration::from_secs(1);
/// The shortest time between two new connections in search of a node with a leader.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);

/// One endpoint and its channel. A clone shares the connection.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    pub(crate) address: String,
    transport: Arc<Transport>,
    connector: Connector,
    /// With the time at which it was created.
    channel: Arc<Mutex<(Channel, Instant)>>,
    /// When a probe or a write last confirmed that this endpoint is usable.
    verified_at: Arc<Mutex<Option<Instant>>>,
    /// The server's position for write ids if it supports them, and when it was last requested.
    position: Arc<Mutex<(Option<u64>, Instant)>>,
}

impl Endpoint {
    /// Parses `HOST:PORT`, `http://HOST:PORT` or `https://HOST:PORT`. Without a scheme, TLS is used
    /// if `tls` is set. Does not connect, but spawns the channel's worker, so it must be called
    /// inside a tokio runtime.
    pub(crate) fn parse(
        text: &str,
        connect_timeout: Duration,
        tls: Option<&Dialer>,
    ) -> Result<Self, ClientError> {
        let invalid = |reason: &str| ClientError::BadEndpoint {
            endpoint: text.to_owned(),
            reason: reason.to_owned(),
        };
        let address = text.trim().trim_end_matches('/');
        let (dialer, address) = match address.split_once("://") {
            None => (tls, address),
            Some(("http", address)) => (None, address),
            Some(("https", address)) if tls.is_some() => (tls, address),
            Some(("https", _)) => {
                return Err(invalid("https needs a CA certificate; specify --cacert"));
            }
            Some(_) => {
                return Err(invalid(
                    "unsupported scheme; use HOST:PORT or https://HOST:PORT",
                ));
            }
        };
        let Some((host, port)) = address.rsplit_once(':') else {
            return Err(invalid("the port is missing; use HOST:PORT"));
        };
        if host.is_empty() || port.parse::<u16>().is_err() {
            return Err(invalid("use HOST:PORT with a port from 1 to 65535"));
        }
        let scheme = if dialer.is_some() { "https" } else { "http" };
        let transport = Transport::from_shared(format!("{scheme}://{address}"))
            .map_err(|_| invalid("not a valid address; use HOST:PORT"))?
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
            .keep_alive_timeout(KEEP_ALIVE_TIMEOUT);
        let connector = Connector {
            dialer: dialer.cloned().unwrap_or_else(Dialer::plain),
            timeout: connect_timeout,
        };
        let channel = transport.connect_with_connector_lazy(connector.clone());
        Ok(Self {
            address: address.to_owned(),
            transport: Arc::new(transport),
            connector,
            channel: Arc::new(Mutex::new((channel, Instant::now()))),
            verified_at: Arc::default(),
            position: Arc::new(Mutex::new((None, Instant::now()))),
        })
    }

    pub(crate) fn channel(&self) -> Channel {
        self.channel.lock().0.clone()
    }

    /// After a node without a leader has failed a call, later calls use a new connection: behind a
    /// load balancer, that may reach another node. Calls in flight keep theirs.
    pub(crate) fn redial_if_leaderless(&self, reason: &str) {
        let mut channel = self.channel.lock();
        if reason == errors::no_leader().message() && channel.1.elapsed() >= REDIAL_INTERVAL {
            let connector = self.connector.clone();
            *channel = (
                self.transport.connect_with_connector_lazy(connector),
                Instant::now(),
            );
        }
    }

    pub(crate) fn tried(&self, reason: String) -> Tried {
        Tried {
            endpoint: self.address.clone(),
            reason,
            refusal: None,
        }
    }

    /// Like [`Self::tried`], for a call that ended with `status`.
    pub(crate) fn failed(&self, status: &tonic::Status) -> Tried {
        Tried {
            refusal: store_api::verdict::reason_of(status),
            ..self.tried(crate::error::reason(status))
        }
    }

    pub(crate) fn position(&self) -> Option<u64> {
        self.position.lock().0
    }

    pub(crate) fn set_position(&self, position: Option<u64>) {
        *self.position.lock() = (position, Instant::now());
    }

    /// Whether the position is old. Only one caller at a time gets `true`.
    pub(crate) fn claim_position_refresh(&self) -> bool {
        let requested = &mut self.position.lock().1;
        let is_due = requested.elapsed() >= VERIFIED_FOR;
        if is_due {
            *requested = Instant::now();
        }
        is_due
    }

    /// Whether a call may use it without a probe.
    pub(crate) fn is_verified(&self) -> bool {
        let at = self.verified_at.lock();
        at.is_some_and(|at| at.elapsed() < VERIFIED_FOR)
    }

    pub(crate) fn set_verified(&self, verified: bool) {
        let mut at = self.verified_at.lock();
        *at = verified.then(Instant::now);
    }
}

/// Dials with a timeout. tonic's own `connect_timeout` does not fail with a `ConnectError`, so it
/// cannot be distinguished from the loss of a request that was sent.
#[derive(Debug, Clone)]
struct Connector {
    dialer: Dialer,
    timeout: Duration,
}

impl Service<Uri> for Connector {
    type Response = <Dialer as Service<Uri>>::Response;
    type Error = io::Error;
    type Future = BoxFuture<Self::Response, io::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.dialer.poll_ready(context)
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let (dial, wait) = (self.dialer.call(uri), self.timeout);
        Box::pin(async move {
            timeout(wait, dial).await.unwrap_or_else(|_elapsed| {
                let text = format!("failed to connect: {}", timeout_reason(wait));
                Err(io::Error::new(io::ErrorKind::TimedOut, text))
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_scheme_is_optional() {
        for text in [
            "127.0.0.1:2379",
            "http://127.0.0.1:2379",
            " http://127.0.0.1:2379/ ",
        ] {
            let endpoint = Endpoint::parse(text, Duration::from_secs(1), None).expect(text);
            assert_eq!(endpoint.address, "127.0.0.1:2379");
        }
        assert!(Endpoint::parse("[::1]:2379", Duration::from_secs(1), None).is_ok());
    }

    #[tokio::test]
    async fn an_invalid_address_error_shows_the_expected_form() {
        for text in [
            "",
            "localhost",
            ":2379",
            "localhost:http",
            "ftp://a:1",
            "a b:1",
        ] {
            let error = Endpoint::parse(text, Duration::from_secs(1), None)
                .unwrap_err()
                .to_string();
            assert!(error.contains("HOST:PORT"), "{text}: {error}");
        }
    }
}
