//! Steady HTTP traffic through every node, with counts of responses per upstream.
//!
//! Requests are never retried, so every failure at a node that should be up is counted.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::task::JoinSet;

/// The Host header of requests to the proxy.
const HOST: &str = "demo.local";
/// Connections per node.
const CONNECTIONS: usize = 2;
/// Pause after each request; short enough to notice an outage of a few milliseconds.
const PAUSE: Duration = Duration::from_millis(4);
/// Request timeout.
const TIMEOUT: Duration = Duration::from_secs(10);

/// Request counts for one node.
#[derive(Debug, Clone, Default)]
pub(crate) struct Tally {
    /// Responses with status 200.
    pub(crate) succeeded: u64,
    /// Requests that failed while the node was expected to be up.
    pub(crate) failed: u64,
    /// A description of the first failure.
    pub(crate) first_failure: Option<String>,
    /// Responses per upstream since the last [`Traffic::reset_upstream_counts`].
    pub(crate) by_upstream: BTreeMap<String, u64>,
    /// Whether the node is expected to be up.
    expected: bool,
    /// Incremented when `expected` changes, so that requests in flight at that moment are ignored.
    epoch: u64,
}

impl Tally {
    fn record_success(&mut self, upstream: String) {
        self.succeeded += 1;
        *self.by_upstream.entry(upstream).or_default() += 1;
    }

    /// Counts a failed request that started in `epoch`, if the node was expected to be up
    /// throughout.
    fn record_failure(&mut self, epoch: u64, expected: bool, description: String) {
        if expected && self.expected && self.epoch == epoch {
            self.failed += 1;
            self.first_failure.get_or_insert(description);
        }
    }
}

/// Traffic through all nodes; stops when dropped.
pub(crate) struct Traffic {
    tallies: Vec<Arc<Mutex<Tally>>>,
    _tasks: JoinSet<()>,
}

impl Traffic {
    /// Starts sending requests to each address.
    pub(crate) fn start(addresses: &[SocketAddr]) -> Self {
        let mut tasks = JoinSet::new();
        let tallies: Vec<_> = addresses
            .iter()
            .map(|&address| {
                let tally = Arc::new(Mutex::new(Tally {
                    expected: true,
                    ..Tally::default()
                }));
                for _ in 0..CONNECTIONS {
                    tasks.spawn(send_forever(address, Arc::clone(&tally)));
                }
                tally
            })
            .collect();
        Self {
            tallies,
            _tasks: tasks,
        }
    }

    /// The counts for `node` so far.
    pub(crate) fn tally(&self, node: usize) -> Tally {
        self.tallies[node].lock().clone()
    }

    /// Sets whether `node` is expected to be up.
    pub(crate) fn expect(&self, node: usize, expected: bool) {
        let mut tally = self.tallies[node].lock();
        tally.expected = expected;
        tally.epoch += 1;
    }

    /// Resets the per-upstream counts.
    pub(crate) fn reset_upstream_counts(&self) {
        for tally in &self.tallies {
            tally.lock().by_upstream.clear();
        }
    }

    /// Successful requests across all nodes.
    pub(crate) fn succeeded(&self) -> u64 {
        self.tallies
            .iter()
            .map(|tally| tally.lock().succeeded)
            .sum()
    }
}

async fn send_forever(address: SocketAddr, tally: Arc<Mutex<Tally>>) {
    let mut connection = None;
    loop {
        let (expected, epoch) = {
            let tally = tally.lock();
            (tally.expected, tally.epoch)
        };
        let started = Instant::now();
        let result = tokio::time::timeout(TIMEOUT, request(address, &mut connection)).await;
        let result = result.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}")));
        match result {
            Ok(upstream) => tally.lock().record_success(upstream),
            Err(error) => {
                connection = None;
                let description = format!("{address}: {error} after {:?}", started.elapsed());
                tally.lock().record_failure(epoch, expected, description);
            }
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends one GET for `path` on a new connection, and returns the status of the response.
pub(crate) async fn status_of(address: SocketAddr, path: &str) -> Result<StatusCode, String> {
    let exchange = async { send(&mut connect(address).await?, HOST, path).await };
    match tokio::time::timeout(TIMEOUT, exchange).await {
        Ok(response) => Ok(response?.status()),
        Err(_) => Err(format!("no response within {TIMEOUT:?}")),
    }
}

/// Sends one GET for `path` to an admin port, and returns the body of the response.
pub(crate) async fn body_of(address: SocketAddr, path: &str) -> Result<Bytes, String> {
    let exchange = async {
        let mut sender = connect(address).await?;
        let response = send(&mut sender, &address.to_string(), path).await?;
        let body = response.into_body().collect().await;
        Ok(body.map_err(|error| format!("{error:?}"))?.to_bytes())
    };
    let result = tokio::time::timeout(TIMEOUT, exchange).await;
    result.unwrap_or_else(|_| Err(format!("no response within {TIMEOUT:?}")))
}

type Sender = SendRequest<Empty<Bytes>>;

/// Sends one GET and returns the name of the upstream that served it.
async fn request(address: SocketAddr, pooled: &mut Option<Sender>) -> Result<String, String> {
    let mut sender = match pooled.take().filter(|sender| !sender.is_closed()) {
        Some(sender) => sender,
        None => connect(address).await?,
    };
    let response = send(&mut sender, HOST, "/").await?;
    let status = response.status();
    let closes = response
        .headers()
        .get("connection")
        .is_some_and(|value| value == "close");
    let body = response
        .into_body()
        .collect()
        .await
        .map_err(|error| format!("{error:?}"))?;
    let text = String::from_utf8_lossy(&body.to_bytes()).trim().to_owned();
    if status != 200 {
        return Err(format!("{status} {text}"));
    }
    if !closes {
        *pooled = Some(sender);
    }
    Ok(text.rsplit(' ').next().unwrap_or_default().to_owned())
}

async fn send(sender: &mut Sender, host: &str, path: &str) -> Result<Response<Incoming>, String> {
    let request = Request::get(path)
        .header("host", host)
        .body(Empty::new())
        .map_err(|error| error.to_string())?;
    let response = sender.send_request(request).await;
    response.map_err(|error| format!("{error:?}"))
}

async fn connect(address: SocketAddr) -> Result<Sender, String> {
    let stream = TcpStream::connect(address)
        .await
        .map_err(|error| error.to_string())?;
    let (sender, connection) = handshake(TokioIo::new(stream))
        .await
        .map_err(|error| error.to_string())?;
    // Connection errors surface through the sender.
    tokio::spawn(connection);
    Ok(sender)
}
