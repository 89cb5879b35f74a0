//! Steady background requests, with a tally of their outcomes.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::future::join_all;
use http_body_util::{BodyExt, Empty};
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};

use super::{Connection, until};

/// Requests per connection before reconnecting.
const REQUESTS_PER_CONNECTION: usize = 10;
/// Concurrent requests over HTTP/2.
const CONCURRENCY: usize = 4;
/// Pause between requests, to leave CPU for other tests.
const PAUSE: Duration = Duration::from_millis(3);
/// The same for [`Traffic::start_light`].
const LIGHT_PAUSE: Duration = Duration::from_millis(20);
/// A draining listener closes connections that are idle this long.
pub(crate) const DRAIN_IDLE: Duration = Duration::from_secs(1);
/// Maximum number of failures to describe individually.
const FAILURES_LISTED: usize = 20;

/// One sender for each address, until [`Traffic::stop`].
pub(crate) struct Traffic {
    stop: Arc<AtomicBool>,
    responses: Arc<AtomicUsize>,
    senders: Vec<JoinHandle<Tally>>,
}

/// The outcomes of the requests.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// Responses with status 200 per upstream, identified by the first word of the body.
    pub(crate) by: BTreeMap<String, usize>,
    /// The number of requests with any other outcome.
    pub(crate) failed: usize,
    /// Descriptions of the first failures.
    pub(crate) failures: Vec<String>,
}

/// The settings of one sender thread.
struct Sender {
    address: SocketAddr,
    host: String,
    /// The node may restart, so requests that it never processed do not count as failures.
    may_restart: bool,
    pause: Duration,
    stop: Arc<AtomicBool>,
    responses: Arc<AtomicUsize>,
}

/// The outcome of one request.
enum Outcome {
    /// A complete response.
    Response { status: u16, body: String },
    /// No response started, and the request is safe to retry.
    Unprocessed(String),
    /// The response was truncated, or is missing where one is required.
    Truncated(String),
}

impl Traffic {
    /// Sends `GET /` for `host` to each address, over keep-alive connections.
    pub(crate) fn start(addresses: &[SocketAddr], host: &str) -> Self {
        Self::spawn(addresses, host, false, PAUSE, Sender::send)
    }

    /// Like [`Self::start`], at a lower rate. For a test that looks for an outage, not for a race
    /// with a single request.
    pub(crate) fn start_light(addresses: &[SocketAddr], host: &str) -> Self {
        Self::spawn(addresses, host, false, LIGHT_PAUSE, Sender::send)
    }

    /// Like [`Self::start`], with concurrent requests over HTTP/2.
    pub(crate) fn start_http2(addresses: &[SocketAddr], host: &str) -> Self {
        Self::spawn(addresses, host, false, PAUSE, Sender::send_http2)
    }

    /// Sends HTTP/1.1 and HTTP/2 traffic to a node that restarts. Connecting may fail, but an
    /// accepted connection must be served until the node drains it.
    pub(crate) fn start_at_restarting_node(address: SocketAddr, host: &str) -> [Self; 2] {
        [Sender::send, Sender::send_http2]
            .map(|send| Self::spawn(&[address], host, true, PAUSE, send))
    }

    fn spawn(
        addresses: &[SocketAddr],
        host: &str,
        may_restart: bool,
        pause: Duration,
        send: fn(&Sender) -> Tally,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let responses = Arc::new(AtomicUsize::new(0));
        let sender = |&address: &SocketAddr| {
            let sender = Sender {
                address,
                host: host.to_owned(),
                may_restart,
                pause,
                stop: Arc::clone(&stop),
                responses: Arc::clone(&responses),
            };
            std::thread::spawn(move || send(&sender))
        };
        let senders = addresses.iter().map(sender).collect();
        Self {
            stop,
            responses,
            senders,
        }
    }

    /// The number of completed requests, successful or not.
    pub(crate) fn responses(&self) -> usize {
        self.responses.load(Ordering::Relaxed)
    }

    /// Waits for `more` further requests to complete.
    pub(crate) fn wait_for(&self, more: usize) {
        let goal = self.responses() + more;
        until("traffic flows", || self.responses() >= goal);
    }

    /// Stops the traffic.
    pub(crate) fn stop(mut self) -> Tally {
        let mut all = Tally::default();
        for sender in self.end() {
            let tally = sender.join().expect("a sender ends");
            for (name, count) in tally.by {
                *all.by.entry(name).or_default() += count;
            }
            all.failed += tally.failed;
            all.failures.extend(tally.failures);
        }
        all
    }

    /// Stops the traffic and asserts that no request failed.
    #[track_caller]
    pub(crate) fn stop_without_failures(self) -> Tally {
        let tally = self.stop();
        assert_eq!(tally.failed, 0, "{tally:?}");
        assert!(!tally.by.is_empty(), "no request succeeded");
        tally
    }

    fn end(&mut self) -> Vec<JoinHandle<Tally>> {
        self.stop.store(true, Ordering::Relaxed);
        std::mem::take(&mut self.senders)
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        for sender in self.end() {
            let _ = sender.join();
        }
    }
}

impl Sender {
    fn send(&self) -> Tally {
        let mut tally = Tally::default();
        let mut kept: Option<(Connection, usize)> = None;
        let mut started = Instant::now();
        while !self.stop.load(Ordering::Relaxed) {
            let since = std::mem::replace(&mut started, Instant::now());
            let (connection, used) = kept.take().unzip();
            let used = used.unwrap_or(0) + 1;
            let end = match connection.map_or_else(|| Connection::open(self.address), Ok) {
                Err(error) => Outcome::Unprocessed(error.to_string()),
                Ok(mut connection) => match connection.get(&self.host, "/") {
                    Ok(response) => {
                        if response.is_keep_alive() && used < REQUESTS_PER_CONNECTION {
                            kept = Some((connection, used));
                        }
                        Outcome::Response {
                            status: response.status,
                            body: response.body,
                        }
                    }
                    // The kernel resets connections that arrive as the listener closes. A
                    // connection that was served gets `connection: close`, unless a stall of this
                    // thread made it look idle.
                    Err(error)
                        if connection.is_awaiting_response()
                            && (used == 1 || since.elapsed() >= DRAIN_IDLE) =>
                    {
                        Outcome::Unprocessed(format!("request {used}: {error}"))
                    }
                    Err(error) => Outcome::Truncated(format!("request {used}: {error}")),
                },
            };
            self.record(&mut tally, end);
            std::thread::sleep(self.pause);
        }
        tally
    }

    #[tokio::main(flavor = "current_thread")]
    async fn send_http2(&self) -> Tally {
        let mut tally = Tally::default();
        while !self.stop.load(Ordering::Relaxed) {
            match self.connect_http2().await {
                Ok(connection) => self.use_http2(&connection, &mut tally).await,
                Err(error) => self.record(&mut tally, Outcome::Unprocessed(error.to_string())),
            }
            tokio::time::sleep(self.pause).await;
        }
        tally
    }

    async fn connect_http2(&self) -> Result<http2::SendRequest<Empty<Bytes>>, Box<dyn Error>> {
        let stream = tokio::net::TcpStream::connect(self.address).await?;
        stream.set_nodelay(true)?;
        let builder = http2::Builder::new(TokioExecutor::new());
        let (sender, connection) = builder.handshake(TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        Ok(sender)
    }

    /// Sends requests until the connection has served its share or is closed.
    async fn use_http2(&self, connection: &http2::SendRequest<Empty<Bytes>>, tally: &mut Tally) {
        for _ in 0..REQUESTS_PER_CONNECTION {
            let requests = (0..CONCURRENCY).map(|_| self.get_http2(connection.clone()));
            for end in join_all(requests).await {
                self.record(tally, end);
            }
            if connection.is_closed() || self.stop.load(Ordering::Relaxed) {
                return;
            }
            tokio::time::sleep(self.pause).await;
        }
    }

    async fn get_http2(&self, mut connection: http2::SendRequest<Empty<Bytes>>) -> Outcome {
        let request = hyper::Request::get(format!("http://{}/", self.host));
        let request = request.body(Empty::new()).expect("a valid request");
        let response = match connection.send_request(request).await {
            Ok(response) => response,
            Err(error) if is_unprocessed(&error) => {
                return Outcome::Unprocessed(format!("{error:?}"));
            }
            Err(error) => return Outcome::Truncated(format!("{error:?}")),
        };
        let status = response.status().as_u16();
        match response.into_body().collect().await {
            Ok(body) => Outcome::Response {
                status,
                body: String::from_utf8_lossy(&body.to_bytes()).into_owned(),
            },
            Err(error) => Outcome::Truncated(format!("{status}, then {error:?}")),
        }
    }

    fn record(&self, tally: &mut Tally, end: Outcome) {
        match end {
            Outcome::Response { status: 200, body } => {
                let name = body.split(' ').next().unwrap_or_default();
                *tally.by.entry(name.to_owned()).or_default() += 1;
            }
            Outcome::Unprocessed(_) if self.may_restart => return,
            Outcome::Response { status, body } => tally.fail(format!("{status} {body}")),
            Outcome::Unprocessed(error) | Outcome::Truncated(error) => {
                tally.fail(format!("{}: {error}", self.address));
            }
        }
        self.responses.fetch_add(1, Ordering::Relaxed);
    }
}

/// Whether the server certainly did not process a request: it was never sent, was refused, or is
/// above the last stream id of a GOAWAY (RFC 9113, 6.8 and 8.7).
fn is_unprocessed(error: &hyper::Error) -> bool {
    let cause = error.source().and_then(|it| it.downcast_ref::<h2::Error>());
    error.is_canceled()
        || cause.is_some_and(|it| match it.reason() {
            Some(h2::Reason::REFUSED_STREAM) => true,
            Some(h2::Reason::NO_ERROR) => it.is_go_away(),
            _ => false,
        })
}

impl Tally {
    fn fail(&mut self, what: String) {
        self.failed += 1;
        if self.failures.len() < FAILURES_LISTED {
            self.failures.push(what);
        }
    }
}
