//! Config propagation: the time from a write until every node's traffic reflects it, and its CPU
//! cost.
//!
//! Each run switches all traffic between two upstreams served by this process, writing through a
//! different node each time. One connection per node polls which upstream responds.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use anyhow::Context;
use bytes::Bytes;
use rand::RngExt;
use serde_json::{Value, json};
use store_api::etcdserverpb::PutRequest;
use store_api::etcdserverpb::kv_client::KvClient;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tonic::transport::Channel;

use crate::stats::{Durations, cpu_seconds};
use crate::store::connect;

/// The pause between polls, which is the resolution of the results.
const POLL_INTERVAL: Duration = Duration::from_millis(1);
/// The time between changes while CPU cost is measured.
const CHANGE_INTERVAL: Duration = Duration::from_millis(50);
/// The measurement fails if a node does not apply a change within this time.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The one-letter response body of each upstream.
const LETTERS: [char; 2] = ['a', 'b'];

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses of all nodes, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// Proxy addresses of all nodes, which must share one port
    #[arg(long, value_delimiter = ',', required = true)]
    proxies: Vec<SocketAddr>,
    #[arg(long, default_value_t = 200)]
    runs: usize,
    /// What each change modifies
    #[arg(long, value_enum, default_value_t = ChangeKind::Route)]
    what: ChangeKind,
    /// Processes whose CPU time is measured over a second series of changes, without polling
    #[arg(long, value_delimiter = ',')]
    pids: Vec<u32>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ChangeKind {
    /// The cluster that a route names
    Route,
    /// The endpoint of a cluster
    Endpoint,
    /// A registered endpoint
    Registration,
}

/// The upstream that last responded through one node, and since when.
type LastResponse = watch::Receiver<(char, Instant)>;

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let mut stores = Vec::new();
    for endpoint in &arguments.endpoints {
        stores.push(connect(endpoint).await?);
    }
    let port = arguments.proxies.first().context("no proxy")?.port();
    let mut upstreams = Vec::new();
    for letter in LETTERS {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        upstreams.push(listener.local_addr()?);
        tokio::spawn(serve_upstream(listener, letter));
    }
    let scenario = Scenario {
        what: arguments.what,
        upstreams,
    };
    for resource in scenario.base_resources(port) {
        write(&stores[0], put_resource(&resource)).await?;
    }
    write(&stores[0], scenario.change(0)).await?;
    let mut nodes = Vec::new();
    let mut pollers = JoinSet::new();
    for &proxy in &arguments.proxies {
        nodes.push(Node::connect(proxy).await?.watch(&mut pollers));
    }
    wait_for_all(&mut nodes, LETTERS[0]).await?;

    let (mut from_write, mut from_commit) = (Durations::default(), Durations::default());
    for run in 1..=arguments.runs {
        // A random delay avoids synchronizing with timers in the nodes or the pollers.
        tokio::time::sleep(Duration::from_millis(rand::rng().random_range(20..70))).await;
        let started = Instant::now();
        write(&stores[run % stores.len()], scenario.change(run)).await?;
        let committed = Instant::now();
        let last = wait_for_all(&mut nodes, LETTERS[run % LETTERS.len()]).await?;
        from_write.add(last.duration_since(started));
        from_commit.add(last.saturating_duration_since(committed));
    }
    pollers.shutdown().await;
    let cost = match arguments.pids.is_empty() {
        true => Value::Null,
        false => cost(&arguments, &stores, &scenario).await?.into(),
    };
    Ok(json!({
        "runs": arguments.runs,
        "from_write": from_write.percentiles(),
        "from_commit": from_commit.percentiles(),
        "cpu_ms_per_change": cost,
    }))
}

/// Each process's CPU time per change, minus its idle usage, in milliseconds.
async fn cost(
    arguments: &Arguments,
    stores: &[Channel],
    scenario: &Scenario,
) -> anyhow::Result<Vec<f64>> {
    let count = u32::try_from(arguments.runs)?;
    let idle = cpu_seconds(&arguments.pids)?;
    tokio::time::sleep(CHANGE_INTERVAL * count).await;
    let before = cpu_seconds(&arguments.pids)?;
    let mut ticks = tokio::time::interval(CHANGE_INTERVAL);
    for run in 1..=arguments.runs {
        ticks.tick().await;
        write(&stores[run % stores.len()], scenario.change(run)).await?;
    }
    ticks.tick().await;
    let after = cpu_seconds(&arguments.pids)?;
    let each = idle.iter().zip(&before).zip(&after);
    let extra = each.map(|((idle, before), after)| (after - before) - (before - idle));
    Ok(extra
        .map(|seconds| seconds * 1e3 / f64::from(count))
        .collect())
}

/// Returns when the last node started responding with `letter`.
async fn wait_for_all(nodes: &mut [LastResponse], letter: char) -> anyhow::Result<Instant> {
    let mut last = None;
    for node in nodes {
        let seen = tokio::time::timeout(TIMEOUT, node.wait_for(|&(now, _)| now == letter)).await;
        let (_, at) = *seen
            .context("a node did not apply the change in time")?
            .context("the connection to a node's proxy failed")?;
        last = last.max(Some(at));
    }
    last.context("no proxies to poll")
}

/// The config under test.
struct Scenario {
    what: ChangeKind,
    upstreams: Vec<SocketAddr>,
}

impl Scenario {
    /// The resources that do not change.
    fn base_resources(&self, port: u16) -> Vec<Value> {
        let mut all = vec![
            json!({ "schema": 1, "kind": "Listener", "name": "bench", "bind": format!(":{port}"), "protocol": "http" }),
        ];
        let cluster = |name: &str, field: &str, value: Value| json!({ "schema": 1, "kind": "Cluster", "name": name, field: value });
        match self.what {
            ChangeKind::Route => {
                let pairs = LETTERS.iter().zip(&self.upstreams);
                all.extend(pairs.map(|(letter, address)| {
                    cluster(&letter.to_string(), "endpoints", json!([address]))
                }));
            }
            ChangeKind::Endpoint => {
                all.push(cluster("up", "endpoints", json!([self.upstreams[0]])));
                all.push(route_to("up"));
            }
            ChangeKind::Registration => {
                all.push(cluster("up", "service", json!("up")));
                all.push(route_to("up"));
            }
        }
        all
    }

    /// The write for the change with this number.
    fn change(&self, number: usize) -> PutRequest {
        let (letter, address) = (
            LETTERS[number % LETTERS.len()],
            self.upstreams[number % LETTERS.len()],
        );
        match self.what {
            ChangeKind::Route => put_resource(&route_to(&letter.to_string())),
            ChangeKind::Endpoint => put_resource(
                &json!({ "schema": 1, "kind": "Cluster", "name": "up", "endpoints": [address] }),
            ),
            ChangeKind::Registration => put_request(
                "/skein/endpoints/default/up/one".to_owned(),
                address.to_string(),
            ),
        }
    }
}

fn route_to(cluster: &str) -> Value {
    json!({
        "schema": 1, "kind": "VirtualHost", "name": "asked", "listeners": ["bench"],
        "domains": ["asked"], "routes": [{ "to": cluster }],
    })
}

pub(crate) fn put_resource(resource: &Value) -> PutRequest {
    let text = |field: &str| resource[field].as_str().unwrap_or_default();
    let key = format!("/skein/config/default/{}/{}", text("kind"), text("name"));
    put_request(key, resource.to_string())
}

pub(crate) fn put_request(key: String, value: String) -> PutRequest {
    PutRequest {
        key: Bytes::from(key),
        value: Bytes::from(value),
        ..PutRequest::default()
    }
}

pub(crate) async fn write(store: &Channel, request: PutRequest) -> anyhow::Result<()> {
    KvClient::new(store.clone()).put(request).await?;
    Ok(())
}

async fn serve_upstream(listener: TcpListener, letter: char) {
    while let Ok((mut stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let response = format!("HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n{letter}");
            let mut reader = MessageReader::default();
            while reader.read_head(&mut stream).await.is_ok()
                && stream.write_all(response.as_bytes()).await.is_ok()
            {}
        });
    }
}

/// A keep-alive connection to one node's proxy.
struct Node {
    stream: TcpStream,
    reader: MessageReader,
}

impl Node {
    /// Connects as soon as the node listens.
    async fn connect(proxy: SocketAddr) -> anyhow::Result<Self> {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            match TcpStream::connect(proxy).await {
                Ok(stream) => {
                    stream.set_nodelay(true)?;
                    let reader = MessageReader::default();
                    return Ok(Self { stream, reader });
                }
                Err(error) if Instant::now() > deadline => {
                    return Err(error).context(format!("no listener at {proxy}"));
                }
                Err(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn watch(mut self, pollers: &mut JoinSet<()>) -> LastResponse {
        let (sender, receiver) = watch::channel((' ', Instant::now()));
        pollers.spawn(async move {
            while let Ok(letter) = self.request().await {
                let now = Instant::now();
                sender.send_if_modified(|last| {
                    let changed = last.0 != letter;
                    if changed {
                        *last = (letter, now);
                    }
                    changed
                });
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        });
        receiver
    }

    /// Returns the letter of the upstream that responds, or a space while the node has no route.
    async fn request(&mut self) -> anyhow::Result<char> {
        self.stream
            .write_all(b"GET / HTTP/1.1\r\nhost: asked\r\n\r\n")
            .await?;
        let head = self.reader.read_head(&mut self.stream).await?;
        let headers: BTreeMap<String, &str> = head
            .lines()
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.to_ascii_lowercase(), value.trim()))
            .collect();
        let length = headers.get("content-length").context("no length")?;
        let body = self
            .reader
            .read_body(&mut self.stream, length.parse()?)
            .await?;
        match (head.starts_with("HTTP/1.1 200"), body.first()) {
            (true, Some(&letter)) => Ok(char::from(letter)),
            _ => Ok(' '),
        }
    }
}

/// A buffered reader of HTTP heads and bodies.
#[derive(Default)]
struct MessageReader {
    buffer: Vec<u8>,
}

impl MessageReader {
    async fn read_head(&mut self, stream: &mut TcpStream) -> anyhow::Result<String> {
        loop {
            let end = self.buffer.windows(4).position(|four| four == b"\r\n\r\n");
            if let Some(end) = end {
                let head = self.buffer.drain(..end + 4).collect();
                return Ok(String::from_utf8(head)?);
            }
            self.fill(stream).await?;
        }
    }

    async fn read_body(
        &mut self,
        stream: &mut TcpStream,
        length: usize,
    ) -> anyhow::Result<Vec<u8>> {
        while self.buffer.len() < length {
            self.fill(stream).await?;
        }
        Ok(self.buffer.drain(..length).collect())
    }

    async fn fill(&mut self, stream: &mut TcpStream) -> anyhow::Result<()> {
        let read = stream.read_buf(&mut self.buffer).await?;
        anyhow::ensure!(read > 0, "the connection was closed");
        Ok(())
    }
}
