//! Clients that no server wants: what others notice of them is measured beside this.
//!
//! Opens everything first, and says so with a line, so that nobody measures too early. Then holds it.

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

/// HTTP/2's preface and settings without any.
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0";

/// Settings that let the server send without end, and the same for the whole connection.
const PREFACE_MAX_WINDOW: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\x06\x04\0\0\0\0\0\0\x04\x7f\xff\xff\xff\
    \0\0\x04\x08\0\0\0\0\0\x7f\xff\0\0";

/// The head of a frame of data that would have 16 MiB.
const OVERSIZED: &[u8] = b"\xff\xff\xff\0\0\0\0\0\x01";

/// Frames that begin a call of `KV/Range` on stream 1; its head is made of fields that HPACK knows, and spelled ones.
const RANGE: &[u8] = b"\0\0\x3f\x01\x04\0\0\0\x01\x83\x86\x04\x16/etcdserverpb.KV/Range\x01\x03any\
    \x0f\x10\x10application/grpc\0\x02te\x08trailers";

/// The rest of it: a request for all keys.
const ALL_KEYS: &[u8] = b"\0\0\x0b\0\x01\0\0\0\x01\0\0\0\0\x06\x0a\x01\0\x12\x01\0";

/// A slow reader takes so much of its answer at a time, and then rests.
const SLOW_READ_BYTES: usize = 4096;
const PAUSE: Duration = Duration::from_millis(100);

/// A stream has at most so many watchers.
const STREAM_WATCHERS: u32 = 10_000;

#[derive(clap::Args)]
pub(crate) struct Arguments {
    /// Client addresses, HOST:PORT
    #[arg(long, value_delimiter = ',', required = true)]
    endpoints: Vec<String>,
    /// Connections that say nothing, a piece of the greeting, all of it, or begin a call, and then no more
    #[arg(long, default_value_t = 10_000)]
    connections: usize,
    /// Watchers, each of a key of its own
    #[arg(long, default_value_t = 100_000)]
    watchers: u32,
    /// Watches of everything, from the first revision on, that are never read
    #[arg(long, default_value_t = 200)]
    unread: usize,
    /// Clients that ask for all keys, and read the answer at 40 KB a second
    #[arg(long, default_value_t = 100)]
    slow: usize,
    /// Clients that send a frame of 16 MiB, ten times a second
    #[arg(long, default_value_t = 10)]
    oversized: usize,
    /// How long all of this is held
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
}

/// An open watch stream.
type Watch = (mpsc::Sender<WatchRequest>, Streaming<WatchResponse>);

pub(crate) async fn run(arguments: Arguments) -> anyhow::Result<Value> {
    let endpoints = &arguments.endpoints;
    let mut idle = Vec::new();
    for at in 0..arguments.connections {
        let endpoint = &endpoints[at % endpoints.len()];
        let mut stream = TcpStream::connect(endpoint)
            .await
            .with_context(|| format!("connection {at} to {endpoint}"))?;
        let partial_call = [PREFACE, RANGE].concat();
        let length = [0, 9, PREFACE.len(), partial_call.len()][at % 4];
        stream.write_all(&partial_call[..length]).await?;
        idle.push(stream);
    }
    let mut watches = Vec::new();
    let firsts = (0..arguments.watchers).step_by(STREAM_WATCHERS as usize);
    for (at, first) in firsts.enumerate() {
        let last = arguments.watchers.min(first + STREAM_WATCHERS);
        let requests = (first..last).map(|number| create(key(number), Bytes::new(), 0));
        let mut watch = open(&endpoints[at % endpoints.len()], requests.collect()).await?;
        for number in first..last {
            let created = watch.1.message().await?.context("a stream ended")?;
            let reason = created.cancel_reason;
            anyhow::ensure!(created.created, "watcher {number}: {reason}");
        }
        watches.push(watch);
    }
    for at in 0..arguments.unread {
        // One above the prefix's last byte.
        let all = create(PREFIX.into(), Bytes::from_static(b"bench0"), 1);
        watches.push(open(&endpoints[at % endpoints.len()], vec![all]).await?);
    }
    for at in 0..arguments.slow {
        let mut stream = TcpStream::connect(&endpoints[at % endpoints.len()]).await?;
        stream
            .write_all(&[PREFACE_MAX_WINDOW, RANGE, ALL_KEYS].concat())
            .await?;
        tokio::spawn(read_slowly(stream));
    }
    for at in 0..arguments.oversized {
        tokio::spawn(send_oversized(endpoints[at % endpoints.len()].clone()));
    }
    writeln!(std::io::stdout(), "ready")?;
    tokio::time::sleep(Duration::from_secs_f64(arguments.seconds)).await;
    let held = idle.len();
    drop(watches);
    Ok(json!({ "connections": held, "watchers": arguments.watchers }))
}

/// Reads slowly, until the other side ends.
async fn read_slowly(mut stream: TcpStream) {
    let mut buffer = [0; SLOW_READ_BYTES];
    while let Ok(1..) = stream.read(&mut buffer).await {
        tokio::time::sleep(PAUSE).await;
    }
}

/// Sends a frame that no server takes, is turned away, and comes back.
async fn send_oversized(endpoint: String) {
    loop {
        if let Ok(mut stream) = TcpStream::connect(&endpoint).await {
            // Whatever it is told.
            let _ = stream.write_all(&[PREFACE, OVERSIZED].concat()).await;
            let _ = stream.read_to_end(&mut Vec::new()).await;
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// A stream of its own connection that asks for these watchers. etcd answers nothing before it was asked.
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
