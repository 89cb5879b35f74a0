//! The test harness: a proxy, scripted upstreams, and a byte-level HTTP/1 client.
//!
//! In a test with `#[tokio::test(flavor = "local", start_paused = true)]`, the proxy runs on the
//! test's runtime and follows its [paused clock](testkit::clock). HTTP/3, static files, log files,
//! span export and certificate reloads need the real clock. A paused clock does not advance while
//! the test is busy, so a loop that sends traffic until a timer fires must call [`settle`].

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Waker};
use std::time::Duration;

use model::{ConfigRevision, NodeName};
use parking_lot::Mutex;
use proxy_config::compiled::{CompiledConfig, TargetNode};
use proxy_config::{Compiled, ConfigSet, compile, parse_documents};
use proxy_server::{Executor, ListenerOutcome, ProxyOptions, ProxyServer};
use testkit::clock;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::runtime::Runtime;
use tokio::task::JoinHandle;
use tokio::time::{Instant, advance, sleep, timeout};

/// An upper bound for any operation that succeeds.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

/// Whether the config has a timeout in milliseconds, which the load of other tests could set off.
fn has_short_timeout(yaml: &str) -> bool {
    let keys = ["timeout: ", "duration: "];
    let mut values = keys.iter().flat_map(|key| yaml.split(key).skip(1));
    values.any(|value| value.trim_start_matches(char::is_numeric).starts_with("ms"))
}

/// A running proxy with a config.
pub(crate) struct TestProxy {
    pub(crate) server: Arc<ProxyServer>,
    pub(crate) log: Log,
    edge: SocketAddr,
    /// The node that the next config is compiled for.
    pub(crate) target: TargetNode,
    pub(crate) previous: Option<Compiled>,
    outcomes: Vec<ListenerOutcome>,
    revision: u64,
}

impl TestProxy {
    /// Starts a proxy with two workers and applies this config, which must succeed completely.
    pub(crate) async fn start(yaml: &str) -> Self {
        Self::start_with(ProxyOptions::default(), yaml).await
    }

    /// Like [`Self::start`], with custom options.
    pub(crate) async fn start_with(options: ProxyOptions, yaml: &str) -> Self {
        let executor = if clock::is_paused() {
            clock::start_ticking();
            Executor::Local
        } else {
            Executor::Threads
        };
        if executor == Executor::Threads && has_short_timeout(yaml) {
            testkit::machine::run_alone();
        } else {
            testkit::machine::share();
        }
        let log = Log::default();
        let server = ProxyServer::start(ProxyOptions {
            workers: match options.workers {
                0 => 2,
                count => count,
            },
            executor,
            access_log: Box::new(log.clone()),
            reload_interval: Duration::from_millis(10),
            ..options
        });
        let mut proxy = Self {
            server: Arc::new(server.unwrap()),
            log,
            edge: fresh_address(),
            target: target(),
            previous: None,
            outcomes: Vec::new(),
            revision: 0,
        };
        let outcomes = proxy.apply(yaml).await;
        for outcome in outcomes {
            outcome.result.unwrap();
        }
        proxy
    }

    /// Applies a config. `EDGE` in it stands for an address reserved for this proxy.
    pub(crate) async fn apply(&mut self, yaml: &str) -> Vec<ListenerOutcome> {
        let yaml = &yaml.replace("EDGE", &self.edge.to_string());
        let mut set = ConfigSet::default();
        for resource in parse_documents("test", yaml).unwrap() {
            set.insert(resource);
        }
        self.revision += 1;
        let revision = ConfigRevision(self.revision);
        let compiled = compile(&set, &self.target, self.previous.as_ref(), revision);
        assert!(compiled.rejected.is_empty(), "{:?}", compiled.rejected);
        self.outcomes = self.server.apply(compiled.config.clone()).await;
        self.previous = Some(compiled);
        self.outcomes.clone()
    }

    /// Waits until the workers use the endpoints that the server reports. They learn of them a
    /// moment later, and an unchanged config takes the same way.
    pub(crate) async fn wait_for_workers(&self) {
        let config = self.previous.as_ref().unwrap().config.clone();
        self.server.apply(config).await;
    }

    /// A listener's bound address.
    pub(crate) fn address(&self, listener: &str) -> SocketAddr {
        let mut outcomes = self.outcomes.iter();
        let outcome = outcomes.find(|outcome| *outcome.name.name == *listener);
        outcome.unwrap().result.clone().unwrap()
    }

    /// A new connection to the listener `edge`.
    pub(crate) async fn connect(&self) -> Client {
        Client::connect(self.address("edge")).await
    }

    /// Sends a GET on a new connection and returns the response.
    pub(crate) async fn get(&self, path: &str) -> Response {
        let mut client = self.connect().await;
        client
            .send(&format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n"))
            .await;
        client.response().await
    }

    /// The metrics in the text exposition format.
    pub(crate) fn metrics(&self) -> String {
        let mut registry = prometheus_client::registry::Registry::default();
        self.server.metrics().register(&mut registry);
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
        text
    }

    /// The sum of a metric's series whose labels contain `labels`.
    pub(crate) fn metric(&self, name: &str, labels: &str) -> f64 {
        let text = self.metrics();
        let of_name = |line: &&str| {
            line.strip_prefix(name)
                .is_some_and(|rest| rest.starts_with(['{', ' ']))
        };
        let lines = text.lines().filter(of_name);
        let values = lines.filter(|line| line.contains(labels)).map(|line| {
            let value = line.rsplit(' ').next().unwrap();
            value.parse::<f64>().unwrap()
        });
        values.sum()
    }
}

impl TestProxy {
    /// How often outlier detection has chosen an endpoint, whether or not it could be ejected.
    pub(crate) fn outliers_detected(&self) -> f64 {
        self.metric("cluster_outlier_detection_ejections_enforced_total", "")
            + self.metric("cluster_outlier_detection_ejections_overflow_total", "")
    }

    /// Waits until a metric has this value. A request is counted after its client has the response.
    pub(crate) async fn wait_for_metric(&self, name: &str, labels: &str, value: f64) {
        let started = Instant::now();
        while self.metric(name, labels) != value {
            let elapsed = started.elapsed();
            assert!(
                elapsed < TIMEOUT,
                "timed out waiting for: {name} {labels} {value}"
            );
            // Encoding the metrics is costly, so a long wait polls less often.
            sleep(Duration::from_millis(2) + elapsed / 32).await;
        }
    }
}

/// Stops the workers. Hundreds of idle proxies would otherwise slow down the tests that follow.
impl Drop for TestProxy {
    fn drop(&mut self) {
        // The first poll makes every worker close its listeners.
        let drain = pin!(tokio::task::unconstrained(
            self.server.drain(Duration::ZERO)
        ));
        let _ = drain.poll(&mut Context::from_waker(Waker::noop()));
        if !clock::is_paused() {
            // The test's runtime may end before the workers have stopped.
            static CLEANUP: LazyLock<Runtime> = LazyLock::new(|| Runtime::new().unwrap());
            let server = self.server.clone();
            CLEANUP.spawn(async move { server.drain(Duration::ZERO).await });
        }
    }
}

/// Advances a paused clock far enough for the cluster manager to process its input.
pub(crate) async fn settle() {
    if clock::is_paused() {
        sleep(Duration::from_millis(2)).await;
    }
}

/// Sleeps at least this long on a paused clock, but skips 95% of the costly ticks.
///
/// Timers fire up to 95 ms late. The ticks after each jump complete the exchanges that they start.
pub(crate) async fn fast_forward(duration: Duration) {
    const TICKING: Duration = Duration::from_millis(5);
    const JUMP: Duration = Duration::from_millis(95);
    let end = Instant::now() + duration;
    sleep(TICKING).await;
    while Instant::now() < end {
        advance(JUMP.min(end - Instant::now())).await;
        sleep(TICKING).await;
    }
}

/// Compiles a config as a node would.
pub(crate) fn compiled(yaml: &str) -> Arc<CompiledConfig> {
    let yaml = yaml.replace("EDGE", "127.0.0.1:80");
    let set = parse_documents("test", &yaml)
        .unwrap()
        .into_iter()
        .collect();
    compile(&set, &target(), None, ConfigRevision(1)).config
}

fn target() -> TargetNode {
    TargetNode {
        node: "node-1".parse::<NodeName>().unwrap(),
        labels: BTreeMap::new(),
        proxy_ip: [127, 0, 0, 1].into(),
    }
}

/// A listener `edge` that routes everything to a cluster `web`, with extra route and cluster
/// settings.
pub(crate) fn config(route: &str, cluster: &str, endpoints: &[SocketAddr]) -> String {
    let endpoints: Vec<String> = endpoints.iter().map(|e| format!("\"{e}\"")).collect();
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n  - to: web\n    {route}\n\
         ---\nkind: Cluster\nname: web\nendpoints: [{}]\n{cluster}\n",
        endpoints.join(", ")
    )
}

/// Waits until an upstream that writes as fast as it can stops making progress. Returns the bytes
/// that it has sent.
pub(crate) async fn wait_for_backpressure(sent: &AtomicUsize) -> usize {
    let still = async {
        let (mut before, mut stable_polls) = (0, 0);
        while stable_polls < 10 {
            // Let the upstream run. The kernel's timers need real time, even if the clock is paused.
            let pause = || std::thread::sleep(Duration::from_millis(20));
            tokio::task::spawn_blocking(pause).await.unwrap();
            let now = sent.load(Ordering::Relaxed);
            stable_polls = if now > 0 && now == before {
                stable_polls + 1
            } else {
                0
            };
            before = now;
        }
        before
    };
    let still = timeout(TIMEOUT, still).await;
    still.expect("the upstream to be blocked")
}

/// An unused address. Its loopback IP is derived from the process id, so that concurrent test runs
/// do not collide.
pub(crate) fn fresh_address() -> SocketAddr {
    static PORT: AtomicU16 = AtomicU16::new(20_000);
    let [_, a, b, c] = (std::process::id() % (1 << 22) + (1 << 16)).to_be_bytes();
    SocketAddr::from(([127, a, b, c], PORT.fetch_add(1, Ordering::Relaxed)))
}

/// The captured access log.
#[derive(Clone, Default)]
pub(crate) struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    /// The lines so far.
    pub(crate) fn lines(&self) -> Vec<serde_json::Value> {
        let bytes = self.0.lock();
        let text = String::from_utf8(bytes.clone()).unwrap();
        let lines = text.lines().map(|line| serde_json::from_str(line).unwrap());
        lines.collect()
    }
}

impl io::Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A request as an upstream received it.
#[derive(Debug, Clone)]
pub(crate) struct SeenRequest {
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
    /// The number of the connection that it arrived on.
    pub(crate) connection: usize,
}

impl SeenRequest {
    /// The values of a header, in order.
    pub(crate) fn header(&self, name: &str) -> Vec<&str> {
        header(&self.head, name)
    }
}

fn header<'a>(head: &'a str, name: &str) -> Vec<&'a str> {
    let fields = head
        .lines()
        .skip(1)
        .filter_map(|line| line.split_once(": "));
    let named = fields.filter(|(field, _)| field.eq_ignore_ascii_case(name));
    named.map(|(_, value)| value).collect()
}

/// An upstream.
pub(crate) struct Backend {
    pub(crate) address: SocketAddr,
    seen: Arc<Mutex<Vec<SeenRequest>>>,
    task: JoinHandle<()>,
}

impl Drop for Backend {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Backend {
    /// An upstream that runs `serve` on each connection.
    pub(crate) async fn raw<F, W>(serve: F) -> Self
    where
        F: Fn(TcpStream, usize) -> W + Send + 'static,
        W: Future<Output = ()> + Send + 'static,
    {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let task = tokio::spawn(async move {
            let mut connections = tokio::task::JoinSet::new();
            for connection in 0..=usize::MAX {
                let (stream, _) = listener.accept().await.unwrap();
                stream.set_nodelay(true).unwrap();
                connections.spawn(serve(stream, connection));
            }
        });
        Self {
            address,
            seen: Arc::default(),
            task,
        }
    }

    /// An upstream that responds to each request with the bytes that `response` returns.
    pub(crate) async fn http<A>(response: A) -> Self
    where
        A: Fn(&SeenRequest) -> Vec<u8> + Send + Sync + 'static,
    {
        Self::http_over(|stream| std::future::ready(Some(stream)), response).await
    }

    /// Like [`Self::http`], over the stream that `open` makes of each connection.
    pub(crate) async fn http_over<O, W, S, A>(open: O, response: A) -> Self
    where
        O: Fn(TcpStream) -> W + Send + Sync + 'static,
        W: Future<Output = Option<S>> + Send,
        S: AsyncRead + AsyncWrite + Unpin + Send,
        A: Fn(&SeenRequest) -> Vec<u8> + Send + Sync + 'static,
    {
        let seen: Arc<Mutex<Vec<SeenRequest>>> = Arc::default();
        let (requests, handlers) = (seen.clone(), Arc::new((open, response)));
        let mut backend = Self::raw(move |stream, connection| {
            let (requests, handlers) = (requests.clone(), handlers.clone());
            async move {
                let Some(mut stream) = handlers.0(stream).await else {
                    return;
                };
                let mut buffer = Vec::new();
                while let Some(request) = read_request(&mut stream, &mut buffer, connection).await {
                    requests.lock().push(request.clone());
                    let bytes = handlers.1(&request);
                    let sent = stream.write_all(&bytes).await;
                    if sent.is_err() || stream.flush().await.is_err() {
                        break;
                    }
                }
            }
        })
        .await;
        backend.seen = seen;
        backend
    }

    /// An upstream that responds to every request with 200 and this body.
    pub(crate) async fn with_body(text: &'static str) -> Self {
        Self::http(move |_| ok(text)).await
    }

    /// The requests so far.
    pub(crate) fn seen(&self) -> Vec<SeenRequest> {
        self.seen.lock().clone()
    }
}

/// An address that silently drops connection attempts.
pub(crate) struct Blackhole {
    pub(crate) address: SocketAddr,
    _full: (TcpListener, TcpStream),
}

impl Blackhole {
    pub(crate) async fn new() -> Self {
        // The kernel drops SYNs for a socket whose accept queue is full.
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let address = listener.local_addr().unwrap();
        let queued = TcpStream::connect(address).await.unwrap();
        Self {
            address,
            _full: (listener, queued),
        }
    }
}

/// A byte pattern that reveals any shift.
pub(crate) fn pattern(len: usize) -> Vec<u8> {
    // In a debug build, copying is much faster than computing each byte.
    let period = Vec::from_iter(0..251_u8);
    let mut bytes = period.repeat(len.div_ceil(period.len()));
    bytes.truncate(len);
    bytes
}

/// A 200 with this body.
pub(crate) fn ok(body: &str) -> Vec<u8> {
    status(200, body)
}

/// A response with this status and body.
pub(crate) fn status(status: u16, body: &str) -> Vec<u8> {
    let length = body.len();
    format!("HTTP/1.1 {status} Reason\r\ncontent-length: {length}\r\n\r\n{body}").into_bytes()
}

/// Reads one request with its body; `None` at the end of the connection.
pub(crate) async fn read_request(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
    connection: usize,
) -> Option<SeenRequest> {
    let head = read_head(stream, buffer).await?;
    let body = if header(&head, "transfer-encoding") == ["chunked"] {
        read_chunks(stream, buffer).await?
    } else {
        let length = header(&head, "content-length");
        let length = length.first().map_or(0, |length| length.parse().unwrap());
        read_exactly(stream, buffer, length).await?
    };
    Some(SeenRequest {
        head,
        body,
        connection,
    })
}

/// Reads a head without its empty line.
pub(crate) async fn read_head(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Option<String> {
    loop {
        if let Some(end) = buffer.windows(4).position(|four| four == b"\r\n\r\n") {
            let rest = buffer.split_off(end + 4);
            let mut head = std::mem::replace(buffer, rest);
            head.truncate(end);
            return Some(String::from_utf8(head).unwrap());
        }
        if stream.read_buf(buffer).await.ok()? == 0 {
            return None;
        }
    }
}

async fn read_exactly(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
    length: usize,
) -> Option<Vec<u8>> {
    while buffer.len() < length {
        if stream.read_buf(buffer).await.ok()? == 0 {
            return None;
        }
    }
    let rest = buffer.split_off(length);
    Some(std::mem::replace(buffer, rest))
}

/// Reads the data of a chunked body, and discards its trailers.
async fn read_chunks(
    stream: &mut (impl AsyncRead + Unpin),
    buffer: &mut Vec<u8>,
) -> Option<Vec<u8>> {
    let mut data = Vec::new();
    loop {
        let line = read_line(stream, buffer).await?;
        let size = usize::from_str_radix(&line, 16).unwrap();
        if size == 0 {
            while !read_line(stream, buffer).await?.is_empty() {}
            return Some(data);
        }
        data.extend(read_exactly(stream, buffer, size).await?);
        assert_eq!(read_line(stream, buffer).await?, "");
    }
}

async fn read_line(stream: &mut (impl AsyncRead + Unpin), buffer: &mut Vec<u8>) -> Option<String> {
    loop {
        if let Some(end) = buffer.windows(2).position(|two| two == b"\r\n") {
            let rest = buffer.split_off(end + 2);
            let mut line = std::mem::replace(buffer, rest);
            line.truncate(end);
            return Some(String::from_utf8(line).unwrap());
        }
        if stream.read_buf(buffer).await.ok()? == 0 {
            return None;
        }
    }
}

/// A response as the client received it.
#[derive(Debug)]
pub(crate) struct Response {
    pub(crate) status: u16,
    pub(crate) head: String,
    pub(crate) body: Vec<u8>,
}

impl Response {
    /// The values of a header, in order.
    pub(crate) fn header(&self, name: &str) -> Vec<&str> {
        header(&self.head, name)
    }

    pub(crate) fn text(&self) -> &str {
        std::str::from_utf8(&self.body).unwrap()
    }
}

/// Connects without Nagle's algorithm, whose delays do not follow a paused clock.
pub(crate) async fn connect_tcp(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).await.unwrap();
    stream.set_nodelay(true).unwrap();
    stream
}

/// An HTTP/1 client connection.
pub(crate) struct Client<S = TcpStream> {
    pub(crate) stream: S,
    pub(crate) buffer: Vec<u8>,
}

impl Client {
    pub(crate) async fn connect(address: SocketAddr) -> Self {
        Self::on(connect_tcp(address).await)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Client<S> {
    /// A client on an open connection.
    pub(crate) fn on(stream: S) -> Self {
        Self {
            stream,
            buffer: Vec::new(),
        }
    }

    pub(crate) async fn send(&mut self, bytes: &str) {
        self.stream.write_all(bytes.as_bytes()).await.unwrap();
        // A TLS stream buffers what the socket did not take until it is flushed.
        self.stream.flush().await.unwrap();
    }

    /// Reads the response to a request other than HEAD.
    pub(crate) async fn response(&mut self) -> Response {
        self.try_response().await.expect("a whole response")
    }

    /// Reads a response, or returns `None` if the connection ends before it is complete.
    pub(crate) async fn try_response(&mut self) -> Option<Response> {
        let response = timeout(TIMEOUT, self.read_response()).await;
        settle().await;
        response.expect("a response in time")
    }

    /// Reads the next head, but not what follows it.
    pub(crate) async fn head(&mut self) -> Option<String> {
        let head = read_head(&mut self.stream, &mut self.buffer);
        timeout(TIMEOUT, head).await.expect("a head in time")
    }

    async fn read_response(&mut self) -> Option<Response> {
        let (stream, buffer) = (&mut self.stream, &mut self.buffer);
        let head = read_head(stream, buffer).await?;
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        let body = if header(&head, "transfer-encoding") == ["chunked"] {
            read_chunks(stream, buffer).await?
        } else if let [length] = *header(&head, "content-length") {
            read_exactly(stream, buffer, length.parse().unwrap()).await?
        } else if matches!(status, 100..=199 | 204 | 304) {
            Vec::new()
        } else {
            stream.read_to_end(buffer).await.ok()?;
            std::mem::take(buffer)
        };
        Some(Response { status, head, body })
    }

    /// Whether the connection is closed or reset without further data.
    pub(crate) async fn is_closed(&mut self) -> bool {
        let read = timeout(TIMEOUT, self.stream.read_buf(&mut self.buffer)).await;
        matches!(read.expect("the end of the stream in time"), Ok(0) | Err(_))
            && self.buffer.is_empty()
    }

    /// Whether the connection is closed cleanly without further data.
    pub(crate) async fn is_closed_cleanly(&mut self) -> bool {
        let read = timeout(TIMEOUT, self.stream.read_buf(&mut self.buffer)).await;
        matches!(read.expect("the end of the stream in time"), Ok(0)) && self.buffer.is_empty()
    }
}
