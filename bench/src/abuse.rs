//! Misbehaving clients, run beside another measurement to show their effect on normal ones.
//!
//! Opens all connections, prints `ready` so that the measurement does not start too early, and then
//! holds them.

use std::io::Write;
use std::time::Duration;

use anyhow::Context;
use bytes::Bytes;
use serde_json::{Value, json};
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::{
    WatchCreateRequest, WatchRequest, WatchResponse, watch_request::RequestUnion,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::store::{PREFIX, connect, key};

/// The HTTP/2 preface and an empty SETTINGS frame.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// The preface with the maximum stream and connection flow-control windows.
const PREFACE_MAX_WINDOW: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\x7f\xff\xff\xff\
    \0\0\x04\x08\0\0\0\0\0\x7f\xff\0\0";

/// The header of a 16 MiB DATA frame.
const OVERSIZED: &[u8] = b"\xff\xff\xff\0\0\0\0\0\x01";

/// The HEADERS frame of a `KV/Range` call on stream 1, using static-table and literal HPACK fields.
const RANGE: &[u8] = b"\0\0\x3f\x01\x04\0\0\0\x01\x83\x86\x04\x16/etcdserverpb.KV/Range\x01\x03any\
    \x0f\x10\x10application/grpc\0\x02te\x08trailers";

/// The body of that call: a request for all keys.
const ALL_KEYS: &[u8] = b"\0\0\x0b\0\x01\0\0\0\x01\0\0\0\0\x06\x0a\x01\0\x12\x01\0";

/// A slow reader reads this many bytes, then pauses.
const SLOW_READ_BYTES: usize = 4096;
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum watchers per stream.
const STREAM_WATCHERS: u32 = 10_000;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// Connections that stall: before, within or after the preface, or after starting a call
    #[arg(long, default_value_t = 10_000)]
    connections: usize,
    /// Watchers, each on its own key
    #[arg(long, default_value_t = 100_000)]
    watchers: u32,
    /// Watches of all keys from the first revision, which are never read
    #[arg(long, default_value_t = 200)]
    unread: usize,
    /// Clients that request all keys and read the response at 40 KB/s
    #[arg(long, default_value_t = 100)]
    slow: usize,
    /// Clients that send a frame of 16 MiB, ten times a second
    #[arg(long, default_value_t = 10)]
    oversized: usize,
    /// How long to hold everything open
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

/// An open watch stream.
type Watch = (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let endpoints = &arguments.endpoints;
    let mut idle = Vec::new();
    for index in 0..arguments.connections {
        let endpoint = &endpoints[index % endpoints.len()];
        let mut stream = TcpStream::connect(endpoint)
            .await
            .with_context(|| format!("connection {index} to {endpoint}"))?;
        let partial_call = [PREFACE, RANGE].concat();
        let length = [0, 9, PREFACE.len(), partial_call.len()][index % 4];
        stream.write_all(&partial_call[..length]).await?;
        idle.push(stream);
    }
    let mut watches = Vec::new();
    let firsts = (0..arguments.watchers).step_by(STREAM_WATCHERS as usize);
    for (index, first) in firsts.enumerate() {
        let last = arguments.watchers.min(first + STREAM_WATCHERS);
        let requests = (first..last).map(|number| create(key(number), Bytes::new(), 0));
        let mut watch = open(&endpoints[index % endpoints.len()], requests.collect()).await?;
        for number in first..last {
            let created = watch.1.message().await?.context("a stream ended")?;
            let reason = created.cancel_reason;
            anyhow::ensure!(created.created, "watcher {number}: {reason}");
        }
        watches.push(watch);
    }
    for index in 0..arguments.unread {
        // The end of the prefix range.
        let all = create(PREFIX.into(), Bytes::from_static(b"bench0"), 1);
        watches.push(open(&endpoints[index % endpoints.len()], vec![all]).await?);
    }
    for index in 0..arguments.slow {
        let mut stream = TcpStream::connect(&endpoints[index % endpoints.len()]).await?;
        stream
            .write_all(&[PREFACE_MAX_WINDOW, RANGE, ALL_KEYS].concat())
            .await?;
        tokio::spawn(read_slowly(stream));
    }
    for index in 0..arguments.oversized {
        tokio::spawn(send_oversized(endpoints[index % endpoints.len()].clone()));
    }
    writeln!(std::io::stdout(), "ready")?;
    tokio::time::sleep(Duration::from_secs_f64(arguments.seconds)).await;
    let held = idle.len();
    drop(watches);
    Ok(json!({ "connections": held, "watchers": arguments.watchers }))
}

/// Reads slowly until EOF.
async fn read_slowly(mut stream: TcpStream) {
    let mut buffer = [0; SLOW_READ_BYTES];
    while let Ok(1..) = stream.read(&mut buffer).await {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends an oversized frame, waits to be disconnected, and repeats.
async fn send_oversized(endpoint: String) {
    loop {
        if let Ok(mut stream) = TcpStream::connect(&endpoint).await {
            // The server's response does not matter.
            let _ = stream.write_all(&[PREFACE, OVERSIZED].concat()).await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// Opens a watch stream on its own connection. The requests are queued first, because etcd sends no
/// response headers until it receives one.
async fn open(endpoint: &str, creates: Vec<WatchRequest>) -> anyhow::Result<Watch> {
    let channel = connect(endpoint).await?;
    let (requests, outgoing) = mpsc::channel(creates.len());
    for request in creates {
        requests.try_send(request)?;
    }
    let mut client = WatchClient::new(channel);
    let responses = client.watch(ReceiverStream::new(outgoing)).await?;
    Ok((requests, responses.into_inner()))
}

fn create(key: Bytes, range_end: Bytes, start_revision: i64) -> WatchRequest {
    let create = WatchCreateRequest {
        key,
        range_end,
        start_revision,
        ..WatchCreateRequest::default()
    };
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}
