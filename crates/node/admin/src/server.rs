//! The accept loop of the admin port.
//!
//! The number of connections, the size of a request head and the time to send it are limited, so a
//! slow or hostile client cannot exhaust the port.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use dashboard::routes::Route;
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use prometheus_client::metrics::counter::Counter;
use telemetry::Exposition;
use tls::{Acceptor, ServerStream};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, timeout};

use crate::access::{AdminGuard, Denial, Grant};
use crate::pages::{AdminSource, Query, respond};
use crate::ui;

/// At this limit a new connection closes the oldest, so idle ones cannot block `/ready`.
const CONNECTIONS_MAX: usize = 128;
/// Pages rendered concurrently; further requests wait.
const CONCURRENT_RENDERS_MAX: usize = 2;
/// Requests in flight on one HTTP/2 connection.
const STREAMS_MAX: u32 = 4;
/// The largest request head.
const HEAD_BYTES_MAX: usize = 16 * 1024;
/// The time for an HTTP/1 request head to arrive, also on an idle connection. It is no usual scrape
/// interval, at which closing the connection would race with every scrape.
const HEAD_TIMEOUT: Duration = Duration::from_secs(12);
/// An older connection is drained, so that slow readers do not pile up.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(120);
/// The time for the requests in flight on a draining connection.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay after a failed accept (for example, out of file descriptors), to avoid spinning.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);

/// The admin server. Clone it to serve another socket.
#[derive(Clone)]
pub struct AdminServer {
    /// The source of the pages.
    pub source: Arc<dyn AdminSource>,
    /// The port's certificates; `None` for plaintext.
    pub tls: Option<Acceptor>,
    /// Decides what each client may read; `None` leaves that to its address.
    pub guard: Option<Arc<dyn AdminGuard>>,
    /// Whether non-loopback clients may read the config and the status.
    pub trusts_remote_clients: bool,
    /// Counts connections that do not speak the port's protocol.
    pub protocol_mismatches: Counter,
}

impl AdminServer {
    /// Serves requests until the future is dropped.
    pub async fn serve(self, listener: TcpListener) {
        let mut by_age = VecDeque::<AbortHandle>::new();
        let permits = Arc::new(Semaphore::new(CONCURRENT_RENDERS_MAX));
        // Dropping the set aborts the connections.
        let mut connections = JoinSet::new();
        loop {
            while connections.try_join_next().is_some() {}
            match listener.accept().await {
                Ok((stream, client)) => {
                    let protocol_mismatches = self.protocol_mismatches.clone();
                    let stream = match &self.tls {
                        Some(tls) => {
                            ServerStream::accept(stream, tls, move || _ = protocol_mismatches.inc())
                        }
                        None => ServerStream::plain(stream),
                    };
                    let (server, permits) = (self.clone(), Arc::clone(&permits));
                    by_age.retain(|connection| !connection.is_finished());
                    if by_age.len() == CONNECTIONS_MAX
                        && let Some(oldest) = by_age.pop_front()
                    {
                        oldest.abort();
                    }
                    by_age.push_back(connections.spawn(async move {
                        server.serve_connection(stream, client, permits).await;
                    }));
                }
                Err(error) => {
                    tracing::warn!(
                        %error,
                        "failed to accept a connection on the admin port"
                    );
                    tokio::time::sleep(ACCEPT_BACKOFF).await;
                }
            }
        }
    }

    async fn serve_connection(
        &self,
        stream: ServerStream,
        client: SocketAddr,
        permits: Arc<Semaphore>,
    ) {
        let (source, guard) = (Arc::clone(&self.source), self.guard.clone());
        let by_address = Grant::by_address(client.ip(), self.trusts_remote_clients);
        let identity = stream.client_identity();
        let revoked = guard.as_ref().map(|guard| guard.revoked(&identity));
        let is_open_to_loopback = self.tls.is_none() && !self.trusts_remote_clients;
        let handler = move |request: Request<Incoming>| {
            let header = |name: &str| request.headers().get(name)?.to_str().ok();
            let access = guard.as_ref().and_then(|guard| guard.access(&identity));
            let query = Query {
                method: request.method().clone(),
                path: request.uri().path().to_owned(),
                exposition: Exposition::negotiate(header),
                grant: access.map_or(by_address, Grant::ByIdentity),
            };
            let route = dashboard::routes::serves(&query.path)
                .then(|| ui::route(&request, query.grant, is_open_to_loopback));
            let is_denied = match &route {
                Some(Route::Respond(response)) => response.status() == StatusCode::FORBIDDEN,
                Some(Route::Query(_)) => false,
                None => query.check_access().is_err(),
            };
            if is_denied {
                source.denied(Denial {
                    client: &identity,
                    name: guard.as_ref().and_then(|guard| guard.name(&identity)),
                    source: client,
                    method: query.method.as_str(),
                    path: &query.path,
                });
            }
            let (source, permits) = (Arc::clone(&source), Arc::clone(&permits));
            async move {
                match route {
                    Some(route) => Ok(ui::respond(route, &*source).await.map(Full::new)),
                    None => handle_request(query, source, permits).await,
                }
            }
        };
        // HTTP/2 is offered over TLS only, because protocol detection has no timeout of its own.
        // An error or timeout affects only this connection.
        let error = tokio::select! {
            () = revoked.unwrap_or_else(|| Box::pin(std::future::pending())) => None,
            error = serve_http(stream, self.tls.is_some(), handler) => error,
        };
        if error.is_some_and(|it| it.is_parse()) {
            self.protocol_mismatches.inc();
        }
    }
}

/// Serves a connection until it closes or has been drained. Returns its HTTP error, if any.
async fn serve_http<F>(
    stream: impl AsyncRead + AsyncWrite + Unpin + 'static,
    offers_http2: bool,
    handler: impl Fn(Request<Incoming>) -> F,
) -> Option<Box<hyper::Error>>
where
    F: Future<Output = Result<Response<Full<Bytes>>, HandlerError>> + Send + 'static,
{
    let opened = Instant::now();
    let service = service_fn(move |request: Request<Incoming>| {
        let is_last = request.version() < Version::HTTP_2 && opened.elapsed() >= CONNECTION_AGE_MAX;
        let response = handler(request);
        async move {
            let mut response = response.await?;
            if is_last {
                let close = HeaderValue::from_static("close");
                response.headers_mut().insert(CONNECTION, close);
            }
            Ok::<_, HandlerError>(response)
        }
    });
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .timer(TokioTimer::new())
        .header_read_timeout(HEAD_TIMEOUT)
        .max_buf_size(HEAD_BYTES_MAX);
    builder.http2().max_concurrent_streams(STREAMS_MAX);
    if !offers_http2 {
        builder = builder.http1_only();
    }
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));
    // A shutdown sends GOAWAY, but closes an idle HTTP/1 connection while a request may be on its
    // way. So it waits until such a connection has had its last request, or has timed out.
    let result = match timeout(CONNECTION_AGE_MAX + HEAD_TIMEOUT, &mut connection).await {
        Ok(result) => result,
        Err(_) => {
            connection.as_mut().graceful_shutdown();
            timeout(DRAIN_TIMEOUT, connection).await.ok()?
        }
    };
    result.err()?.downcast().ok()
}

/// Renders on the blocking pool: a large config takes a while, and this thread also runs gossip.
async fn handle_request(
    query: Query,
    source: Arc<dyn AdminSource>,
    permits: Arc<Semaphore>,
) -> Result<Response<Full<Bytes>>, HandlerError> {
    // A load balancer's check must not queue behind large scrapes.
    let permit = match query.path.as_str() {
        "/ready" => None,
        _ => Some(permits.acquire_owned().await.map_err(|_| HandlerError)?),
    };
    // Rendering continues if the client disconnects, so the closure holds the permit.
    let rendering = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        respond(&query, &*source)
    });
    rendering.await.map_err(|_| HandlerError)
}

/// Rendering the page panicked; the connection is closed.
#[derive(Debug, thiserror::Error)]
#[error("the admin request handler panicked")]
struct HandlerError;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Readiness;
    use hyper::client::conn::{http1, http2};
    use serde_json::{Value, json};
    use std::sync::Barrier;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
    use tokio::net::TcpStream;
    use tokio::time::sleep;

    fn server() -> AdminServer {
        AdminServer {
            source: Arc::new(Up),
            tls: None,
            guard: None,
            trusts_remote_clients: false,
            protocol_mismatches: Counter::default(),
        }
    }

    struct Up;

    impl AdminSource for Up {
        fn metrics(&self) -> String {
            String::new()
        }
        fn readiness(&self) -> Readiness {
            Readiness::Ready { warning: None }
        }
        fn config_dump(&self) -> Value {
            json!({})
        }
        fn status(&self) -> Value {
            json!({})
        }
    }

    /// `metrics` waits at the barrier twice: when it starts, and before it returns.
    struct Slow(Barrier);

    impl AdminSource for Slow {
        fn metrics(&self) -> String {
            self.0.wait();
            self.0.wait();
            String::new()
        }
        fn readiness(&self) -> Readiness {
            Up.readiness()
        }
        fn config_dump(&self) -> Value {
            Up.config_dump()
        }
        fn status(&self) -> Value {
            Up.status()
        }
    }

    #[tokio::test]
    async fn a_cancelled_request_holds_its_permit_until_rendering_ends() {
        let (source, permits) = (Arc::new(Slow(Barrier::new(2))), Arc::new(Semaphore::new(1)));
        let query = Query {
            method: http::Method::GET,
            path: "/metrics".into(),
            exposition: Exposition::default(),
            grant: Grant::ByAddress(crate::Access::Full),
        };
        let request = handle_request(query, source.clone(), permits.clone());
        // Poll the request once, then drop it.
        assert!(timeout(Duration::ZERO, request).await.is_err());
        source.0.wait();
        let available = permits.available_permits();
        source.0.wait();
        assert_eq!(available, 0);
    }

    /// A connection to a server that takes `delay` for each response.
    fn connect(delay: Duration) -> TokioIo<DuplexStream> {
        let (client, server) = tokio::io::duplex(4096);
        tokio::spawn(serve_http(server, true, move |_| async move {
            sleep(delay).await;
            Ok(Response::default())
        }));
        TokioIo::new(client)
    }

    fn scrape() -> Request<Full<Bytes>> {
        let request = Request::get("https://admin/metrics");
        request.body(Full::default()).unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_http2_connection_is_drained_within_a_bound() {
        // With 7 s, a request is in flight when the drain starts.
        for (delay, is_served) in [(7, true), (3600, false)] {
            let (opened, io) = (Instant::now(), connect(Duration::from_secs(delay)));
            let (mut client, connection) =
                http2::handshake(TokioExecutor::new(), io).await.unwrap();
            tokio::spawn(connection);
            while !client.is_closed() {
                assert_eq!(client.send_request(scrape()).await.is_ok(), is_served);
                assert!(opened.elapsed() <= CONNECTION_AGE_MAX + HEAD_TIMEOUT + DRAIN_TIMEOUT);
                sleep(Duration::from_millis(1)).await;
            }
            assert!(opened.elapsed() >= CONNECTION_AGE_MAX);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_http1_connection_announces_its_last_response() {
        let (mut client, connection) = http1::handshake(connect(Duration::ZERO)).await.unwrap();
        tokio::spawn(connection);
        for seconds in (0..=120).step_by(10) {
            let response = client.send_request(scrape()).await.unwrap();
            assert_eq!(response.headers().contains_key(CONNECTION), seconds == 120);
            sleep(Duration::from_millis(10_001)).await;
        }
    }

    #[tokio::test]
    async fn garbage_closes_only_its_own_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (address, admin) = (listener.local_addr().unwrap(), server());
        let protocol_mismatches = admin.protocol_mismatches.clone();
        let serving = tokio::spawn(admin.serve(listener));

        let mut bad = TcpStream::connect(address).await.unwrap();
        bad.write_all(b"\x16\x03\x01 not http\r\n\r\n")
            .await
            .unwrap();
        let mut rest = Vec::new();
        bad.read_to_end(&mut rest).await.unwrap();

        let mut good = TcpStream::connect(address).await.unwrap();
        good.write_all(b"GET /ready HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n")
            .await
            .unwrap();
        let mut text = String::new();
        good.read_to_string(&mut text).await.unwrap();
        assert!(text.starts_with("HTTP/1.1 200 OK"), "{text}");
        // Only the first connection counts as a mismatch.
        assert_eq!(protocol_mismatches.get(), 1);
        serving.abort();
    }

    #[tokio::test]
    async fn a_new_connection_closes_the_oldest_idle_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let serving = tokio::spawn(server().serve(listener));
        let mut idle = Vec::new();
        for _ in 0..=CONNECTIONS_MAX {
            let mut client = TcpStream::connect(address).await.unwrap();
            let request = b"GET /ready HTTP/1.1\r\nhost: x\r\n\r\n";
            client.write_all(request).await.unwrap();
            assert!(client.read(&mut [0; 1024]).await.unwrap() > 0);
            idle.push(client);
        }
        assert_eq!(idle[0].read(&mut [0]).await.unwrap(), 0);
        let second = idle[1].try_read(&mut [0]);
        assert!(second.is_err(), "it is still open: {second:?}");
        serving.abort();
    }
}
