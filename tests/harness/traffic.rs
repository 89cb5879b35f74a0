//! Steady requests in the background, and what became of each.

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

/// So many requests use one connection; then a new one is made.
const REQUESTS_PER_CONNECTION: usize = 10;
/// So many are sent at a time over HTTP/2.
const CONCURRENCY: usize = 4;
/// The pause between two requests: steady, but the machine is shared.
const PAUSE: Duration = Duration::from_millis(3);
/// A drain closes a connection that is idle for so long.
pub(crate) const DRAIN_IDLE: Duration = Duration::from_secs(1);
/// So many failures are told one by one.
const FAILURES_LISTED: usize = 20;

/// One sender for each address, until [`Traffic::stop`].
pub(crate) struct Traffic {
    stop: Arc<AtomicBool>,
    responses: Arc<AtomicUsize>,
    senders: Vec<JoinHandle<Tally>>,
}

/// What became of the requests.
#[derive(Debug, Default)]
pub(crate) struct Tally {
    /// Answers 200 by who gave them: the first word of the body.
    pub(crate) by: BTreeMap<String, usize>,
    /// How many had any other end.
    pub(crate) failed: usize,
    /// What the first of those were.
    pub(crate) failures: Vec<String>,
}

/// What a sender goes by.
struct Sender {
    address: SocketAddr,
    host: String,
    /// Whoever is asked may go and come back: what it never took up is asked again.
    may_restart: bool,
    stop: Arc<AtomicBool>,
    responses: Arc<AtomicUsize>,
}

/// The end of one request.
enum Outcome {
    /// A whole answer.
    Response { status: u16, body: String },
    /// Nothing of an answer came, and the request may be sent again.
    Unprocessed(String),
    /// An answer that began and was cut, or none where there has to be one.
    Truncated(String),
}

impl Traffic {
    /// Sends `GET /` for `host` to each of `addresses`, over connections that are kept for a while.
    pub(crate) fn start(addresses: &[SocketAddr], host: &str) -> Self {
        Self::spawn(addresses, host, false, Sender::send)
    }

    /// The same over HTTP/2, several requests at a time.
    pub(crate) fn start_http2(addresses: &[SocketAddr], host: &str) -> Self {
        Self::spawn(addresses, host, false, Sender::send_http2)
    }

    /// By HTTP/1.1 and by HTTP/2 to a node that goes and comes back. Nobody has to be there, but who was
    /// accepted is answered until it is told to go.
    pub(crate) fn start_at_restarting_node(address: SocketAddr, host: &str) -> [Self; 2] {
        [Sender::send, Sender::send_http2].map(|send| Self::spawn(&[address], host, true, send))
    }

    fn spawn(
        addresses: &[SocketAddr],
        host: &str,
        may_restart: bool,
        send: fn(&Sender) -> Tally,
    ) -> Self {
        let stop = Arc::new(AtomicBool::new(false));
        let responses = Arc::new(AtomicUsize::new(0));
        let sender = |&address: &SocketAddr| {
            let sender = Sender {
                address,
                host: host.to_owned(),
                may_restart,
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

    /// Answers so far, good or bad.
    pub(crate) fn responses(&self) -> usize {
        self.responses.load(Ordering::Relaxed)
    }

    /// Waits until so many more were answered.
    pub(crate) fn wait_for(&self, more: usize) {
        let goal = self.responses() + more;
        until("traffic flows", || self.responses() >= goal);
    }

    /// Ends it.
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

    /// Ends it, and no request may have failed.
    #[track_caller]
    pub(crate) fn stop_without_failures(self) -> Tally {
        let tally = self.stop();
        assert_eq!(tally.failed, 0, "{tally:?}");
        assert!(!tally.by.is_empty(), "nothing was answered");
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
                    // The kernel resets whom it connected as the listener closed. Who was served is told when
                    // to go, unless a machine that holds this thread up made it look idle.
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
            std::thread::sleep(PAUSE);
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
            tokio::time::sleep(PAUSE).await;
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

    /// Sends on this connection, until it has had its share or is given up.
    async fn use_http2(&self, connection: &http2::SendRequest<Empty<Bytes>>, tally: &mut Tally) {
        for _ in 0..REQUESTS_PER_CONNECTION {
            let requests = (0..CONCURRENCY).map(|_| self.get_http2(connection.clone()));
            for end in join_all(requests).await {
                self.record(tally, end);
            }
            if connection.is_closed() || self.stop.load(Ordering::Relaxed) {
                return;
            }
            tokio::time::sleep(PAUSE).await;
        }
    }

    async fn get_http2(&self, mut connection: http2::SendRequest<Empty<Bytes>>) -> Outcome {
        let request = hyper::Request::get(format!("http://{}/", self.host));
        let request = request.body(Empty::new()).expect("a good request");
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

/// Whether the server surely did not look at a request: it was not sent, or refused, or came after the last one that
/// the connection's end speaks of (RFC 9113, 6.8 and 8.7).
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
