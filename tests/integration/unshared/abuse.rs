//! The client port under abusive load: ten thousand idle connections, unfinished requests, unread
//! or slowly read streams, one watch per key, and malformed frames. Other clients and the admin
//! port must still be served, and memory must stay bounded. `bench/run --rows abuse` measures the
//! effect on latency.
//!
//! `SKEIN_ABUSE=10` scales the load to 200,000 watchers and as many connections as half of `ulimit
//! -n`.

mod greedy;

use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use store_api::etcdserverpb::watch_client::WatchClient;
use store_api::etcdserverpb::watch_request::RequestUnion;
use store_api::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest, WatchRequest};
use store_client::{Client, ClientError, ClientOptions};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Endpoint;

use crate::harness::{Group, Mesh, Node, WAIT_TIMEOUT, run_in, until};

/// Each test can saturate a core and take 1.5 GiB, which would stall ordinary tests.
const ABUSE: Group = Group {
    name: "abuse",
    limit: 2,
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const INITIAL_WINDOW_SIZE: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

const RANGE: &str = "/etcdserverpb.KV/Range";
const JSON_RANGE: &str = "/v3/kv/range";
const WATCH: &str = "/etcdserverpb.Watch/Watch";
/// A length-prefixed protobuf request for all keys.
const ALL_KEYS: &[u8] = &[0, 0, 0, 0, 6, 0x0a, 1, 0, 0x12, 1, 0];
const JSON_ALL_KEYS: &[u8] = br#"{"key":"AA==","range_end":"AA=="}"#;

const MIB: u64 = 1 << 20;

/// The load multiplier.
fn scale() -> usize {
    std::env::var("SKEIN_ABUSE").map_or(1, |times| times.parse().expect("a number"))
}

/// Enough descriptors for ten thousand connections while other tests run.
const FILES: u64 = 1 << 16;

/// Raises the descriptor limit of this process and its nodes as far as possible.
fn raise_file_limit() -> u64 {
    let limit = |most| Rlimit {
        current: most,
        maximum: most,
    };
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    // Only root may raise the hard limit.
    if maximum.is_some_and(|most| most < FILES)
        && setrlimit(Resource::Nofile, limit(Some(FILES))).is_ok()
    {
        return FILES;
    }
    setrlimit(Resource::Nofile, limit(maximum)).unwrap();
    maximum.unwrap_or(u64::MAX)
}

/// The node's resident memory in bytes.
fn resident(node: &Node) -> u64 {
    memory(node, "VmRSS:")
}

/// The node's peak resident memory in bytes.
fn peak(node: &Node) -> u64 {
    memory(node, "VmHWM:")
}

fn memory(node: &Node, field: &str) -> u64 {
    let status = std::fs::read_to_string(format!("/proc/{}/status", node.pid())).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.unwrap().trim().trim_end_matches(" kB");
    kib.parse::<u64>().unwrap() * 1024
}

fn files(node: &Node) -> usize {
    let open = std::fs::read_dir(format!("/proc/{}/fd", node.pid()));
    open.unwrap().count()
}

/// Starts a node that returns freed memory immediately. By default the allocator keeps it for a
/// second, which on a busy machine adds hundreds of MiB to the measurement.
fn start_with_eager_purge() -> Mesh {
    let mut mesh = Mesh::prepare(1);
    mesh.nodes[0].start_after("export MIMALLOC_PURGE_DELAY=0");
    mesh.wait_formed();
    mesh
}

/// Asserts that the client and admin ports still serve other clients.
#[track_caller]
fn assert_serves_others(node: &Node, value: &str) {
    node.skein(&["put", "other", value]).ok();
    let got = node.skein(&["get", "other"]).ok();
    assert_eq!(got.stdout, format!("{value}\n"));
    assert_eq!(node.admin("/ready").expect("a response").status, 200);
    assert_eq!(node.admin("/metrics").expect("a response").status, 200);
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    let head = [length[1], length[2], length[3], kind, flags];
    [&head, &stream.to_be_bytes()[..], payload].concat()
}

/// Encodes the headers of a gRPC or JSON gateway call, with HPACK's static table and literals (RFC
/// 7541, 6.2.2).
fn head(path: &str) -> Vec<u8> {
    let text = |text: &str| [&[u8::try_from(text.len()).unwrap()], text.as_bytes()].concat();
    let (post, http) = (0x83, 0x86);
    let kind = if path == JSON_RANGE {
        "application/json"
    } else {
        "application/grpc"
    };
    [
        &[post, http, 4][..],
        &text(path),
        &[1],
        &text("any"),
        &[0x0f, 0x10],
        &text(kind),
        &[0],
        &text("te"),
        &text("trailers"),
    ]
    .concat()
}

/// An HTTP/2 client that reads only when the test asks it to.
struct RawClient {
    socket: TcpStream,
    stream: u32,
}

impl RawClient {
    fn connect(node: &Node) -> Self {
        Self::with_settings(node, &[])
    }

    fn with_settings(node: &Node, settings: &[u8]) -> Self {
        let socket = TcpStream::connect(node.address(2379)).unwrap();
        socket.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let mut client = Self { socket, stream: 1 };
        client.send(&[PREFACE, &frame(SETTINGS, 0, 0, settings)].concat());
        client
    }

    fn send(&mut self, bytes: &[u8]) {
        self.socket.write_all(bytes).unwrap();
    }

    /// Starts a call, and ends its stream if a body is given.
    fn call(&mut self, path: &str, body: Option<&[u8]>) {
        let mut call = frame(HEADERS, END_HEADERS, self.stream, &head(path));
        if let Some(body) = body {
            call.extend(frame(DATA, END_STREAM, self.stream, body));
        }
        self.stream += 2;
        self.send(&call);
    }

    /// Reads a few bytes, if any are available.
    fn read_some(&mut self) {
        self.socket.set_nonblocking(true).unwrap();
        // The node may have closed the connection.
        let _ = self.socket.read(&mut [0; 4096]);
        self.socket.set_nonblocking(false).unwrap();
    }

    /// Reads until the node closes the connection.
    fn read_to_end(mut self) -> Vec<u8> {
        let mut read = Vec::new();
        let mut chunk = [0; 4096];
        // The close may be a reset.
        while let Ok(count @ 1..) = self.socket.read(&mut chunk) {
            read.extend_from_slice(&chunk[..count]);
        }
        read
    }
}

/// Discards pending input and returns whether the connection is still open.
fn is_open(socket: &mut TcpStream) -> bool {
    let mut some = [0; 1024];
    loop {
        match socket.read(&mut some) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == ErrorKind::WouldBlock,
        }
    }
}

#[test]
fn thousands_of_idle_connections_do_not_affect_other_clients() {
    run_in(ABUSE);
    let capacity = usize::try_from(raise_file_limit() / 2).unwrap_or(usize::MAX);
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    assert_serves_others(node, "before");
    let (before, open) = (resident(node), files(node));
    let greeting = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    let half_a_call = [&greeting[..], &frame(HEADERS, END_HEADERS, 1, &head(RANGE))].concat();
    let openings = [
        &b""[..],
        &PREFACE[..9],
        &greeting,
        &half_a_call,
        b"POST /v3/kv/range HTTP/1.1\r\nhost: a\r\n",
    ];
    let count = (10_000 * scale()).min(capacity);
    let mut held = Vec::new();
    for index in 0..count {
        let mut socket = TcpStream::connect(node.address(2379)).unwrap();
        socket.write_all(openings[index % openings.len()]).unwrap();
        socket.set_nonblocking(true).unwrap();
        held.push(socket);
    }
    // If connecting was slow, the node has already closed the first idle connections.
    until("all connections are accepted", || {
        files(node) >= open + held.iter_mut().map(is_open).filter(|&open| open).count()
    });
    assert_serves_others(node, "beside");
    let each = resident(node).saturating_sub(before) / count as u64;
    assert!(each < 64 * 1024, "{each} bytes for each of {count}");
    drop(held);
    until("all connections are closed", || files(node) < open + 50);
    assert_serves_others(node, "after");
}

#[test]
fn half_open_calls_and_malformed_frames_do_not_affect_other_clients() {
    run_in(ABUSE);
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    assert_serves_others(node, "before");
    let before = resident(node);
    let mut open = RawClient::connect(node);
    let count = 2_000 * scale();
    for _ in 0..count {
        open.call(RANGE, None);
    }
    let mismatches = || node.metric("skein_port_protocol_mismatches_total{port=\"client\"}");
    assert!(mismatches() < 1.0);
    // Announce a 16 MiB frame and then a 4 GiB message, and send neither.
    let mut large = RawClient::connect(node);
    large.send(&[0xff, 0xff, 0xff, DATA, 0, 0, 0, 0, 1]);
    assert!(
        !large.read_to_end().is_empty(),
        "an error precedes the close"
    );
    until("the protocol error is counted", || mismatches() > 0.5);
    let mut claims = RawClient::connect(node);
    let head = frame(HEADERS, END_HEADERS, 1, &head(RANGE));
    claims.send(&[head, frame(DATA, 0, 1, &[0, 0xff, 0xff, 0xff, 0xff])].concat());
    assert_serves_others(node, "beside");
    let grown = resident(node).saturating_sub(before);
    let most = 64 * MIB + 32 * 1024 * count as u64;
    assert!(grown < most, "{grown} bytes");
    drop((open, claims));
    assert_serves_others(node, "after");
}

fn client(node: &Node) -> Client {
    let options = ClientOptions {
        deadline: WAIT_TIMEOUT,
        ..ClientOptions::default()
    };
    Client::new([node.client()], options).unwrap()
}

fn all_keys() -> RangeRequest {
    RangeRequest {
        key: vec![0].into(),
        range_end: vec![0].into(),
        ..RangeRequest::default()
    }
}

/// The number of values, each of 1 MiB.
const VALUES: u64 = 16;

async fn put_large_values(client: &Client) {
    for index in 0..VALUES {
        let put = PutRequest {
            key: format!("large/{index}").into(),
            value: vec![b'v'; MIB as usize].into(),
            ..PutRequest::default()
        };
        // On a busy machine, a node that fills a GiB of buffers can miss the client's 5 s ping timeout.
        match client.put(put.clone()).await {
            Err(ClientError::OutcomeUnknown { .. }) => client.put(put).await.unwrap(),
            result => result.unwrap(),
        };
    }
}

/// With a window of one byte, HTTP/2 still takes the whole response out of its body and buffers it.
const WINDOW_OF_1: &[u8] = &[0, INITIAL_WINDOW_SIZE, 0, 0, 0, 1];

#[test]
fn clients_that_do_not_read_share_a_memory_budget_and_are_disconnected() {
    run_in(ABUSE);
    let mesh = start_with_eager_purge();
    let node = &mesh.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = client(node);
    runtime.block_on(put_large_values(&client));
    let before = resident(node);
    let mut clients: Vec<RawClient> = (0..16)
        .map(|_| RawClient::with_settings(node, WINDOW_OF_1))
        .collect();
    // Without a shared budget, each HTTP/2 client could hold 64 MiB, and each HTTP/1.1 client one
    // response.
    for raw in &mut clients {
        (0..8).for_each(|_| raw.call(RANGE, Some(ALL_KEYS)));
    }
    let length = JSON_ALL_KEYS.len();
    let head = format!("POST {JSON_RANGE} HTTP/1.1\r\nhost: a\r\ncontent-length: {length}\r\n\r\n");
    let request = [head.as_bytes(), JSON_ALL_KEYS].concat();
    let plain = (0..16).map(|_| {
        let mut socket = TcpStream::connect(node.address(2379)).unwrap();
        socket.write_all(&request).unwrap();
        socket
    });
    let _plain: Vec<TcpStream> = plain.collect();
    until("the response buffer is full", || {
        resident(node) > before + 450 * MIB
    });
    assert_serves_others(node, "beside");
    let response = runtime.block_on(client.range(all_keys())).unwrap();
    assert!(response.count as u64 >= VALUES);
    let most = peak(node).saturating_sub(before);
    // Half of the requested total; typically 530 to 730 MiB.
    assert!(most < 1024 * MIB, "{} MiB", most / MIB);
    node.wait_logged("does not read its responses");
}

#[test]
fn unread_responses_use_bounded_memory() {
    run_in(ABUSE);
    let mesh = start_with_eager_purge();
    let node = &mesh.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = client(node);
    runtime.block_on(put_large_values(&client));
    let before = resident(node);
    for (path, request, settings) in [
        (RANGE, ALL_KEYS, &[][..]),
        (RANGE, ALL_KEYS, WINDOW_OF_1),
        (JSON_RANGE, JSON_ALL_KEYS, WINDOW_OF_1),
    ] {
        let mut raw = RawClient::with_settings(node, settings);
        // 3 GiB of responses in total.
        for _ in 0..200 {
            raw.call(path, Some(request));
        }
        let mut most = 0;
        for round in 0..10 {
            assert_serves_others(node, &round.to_string());
            most = most.max(resident(node).saturating_sub(before));
        }
        assert!(most < 256 * MIB, "{} MiB of {path}", most / MIB);
    }

    // A client that reads gets every response, however many are in flight.
    let reads = (0..10).map(|_| {
        let client = client.clone();
        runtime.spawn(async move { client.range(all_keys()).await })
    });
    for read in reads.collect::<Vec<_>>() {
        let response = runtime.block_on(read).unwrap().unwrap();
        let bytes: usize = response.kvs.iter().map(|row| row.value.len()).sum();
        assert!(bytes as u64 >= VALUES * MIB);
    }
    assert_serves_others(node, "after");
}

#[test]
fn unfinished_requests_share_a_memory_budget() {
    run_in(ABUSE);
    let mesh = start_with_eager_purge();
    let node = &mesh.nodes[0];
    assert_serves_others(node, "before");
    let before = resident(node);
    let head = format!("POST {JSON_RANGE} HTTP/1.1\r\nhost: a\r\ncontent-length: 6000000\r\n\r\n");
    let request = [head.as_bytes(), &vec![b' '; 5 * MIB as usize]].concat();
    // 1.5 GiB in total.
    let mut held = Vec::new();
    for _ in 0..300 {
        let mut socket = TcpStream::connect(node.address(2379)).unwrap();
        socket.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        // The node may close this connection, but must not leave it blocked.
        let error = socket.write_all(&request).err().map(|error| error.kind());
        assert_ne!(error, Some(ErrorKind::WouldBlock));
        held.push(socket);
    }
    assert_serves_others(node, "beside");
    let most = peak(node).saturating_sub(before);
    // Typically 560 MiB.
    assert!(most < 1024 * MIB, "{} MiB", most / MIB);
    node.wait_logged("does not finish its requests");
}

/// A length-prefixed protobuf request to watch all keys from `key` on.
fn watch_from(key: &str, start_revision: u8) -> Vec<u8> {
    let length = |bytes: &[u8]| u8::try_from(bytes.len()).unwrap();
    let create = [
        &[0x0a, length(key.as_bytes())],
        key.as_bytes(),
        &[0x12, 1, 0, 0x18, start_revision],
    ]
    .concat();
    let request = [&[0x0a, length(&create)], &create[..]].concat();
    [&[0, 0, 0, 0, length(&request)], &request[..]].concat()
}

#[test]
fn unread_and_slow_watches_share_a_memory_budget() {
    run_in(ABUSE);
    let mesh = start_with_eager_purge();
    let node = &mesh.nodes[0];
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let _entered = runtime.enter();
    let client = client(node);
    runtime.block_on(put_large_values(&client));
    let before = resident(node);
    let connect = |index| {
        let settings = if index % 2 == 0 { &[][..] } else { WINDOW_OF_1 };
        RawClient::with_settings(node, settings)
    };
    let mut clients: Vec<RawClient> = (0..32).map(connect).collect();
    // Half of the watches replay history and half wait for new events. No two share their events.
    for (index, raw) in clients.iter_mut().enumerate() {
        for number in 0..32 {
            let watch = watch_from(&format!("a{index}/{number}"), number % 2);
            raw.call(WATCH, Some(&watch));
        }
    }
    for round in 0..8 {
        runtime.block_on(put_large_values(&client));
        clients.iter_mut().step_by(4).for_each(RawClient::read_some);
        assert_serves_others(node, &round.to_string());
    }
    let most = peak(node).saturating_sub(before);
    // Typically 1,080 MiB of queued and encoded events, plus 128 MiB for the store itself.
    assert!(most < 1536 * MIB, "{} MiB", most / MIB);
    node.wait_logged("does not read its responses");
}

fn watch_of(key: String) -> WatchRequest {
    let create = WatchCreateRequest {
        key: key.into(),
        ..WatchCreateRequest::default()
    };
    WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    }
}

#[test]
fn one_watch_per_key_uses_little_memory() {
    run_in(ABUSE);
    const STREAM: usize = 10_000;
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    assert_serves_others(node, "before");
    let before = resident(node);
    let count = 2 * STREAM * scale();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(async {
        let endpoint = Endpoint::from_shared(format!("http://{}", node.client())).unwrap();
        let mut streams = Vec::new();
        for first in (0..count).step_by(STREAM) {
            let channel = endpoint.connect().await.unwrap();
            let (requests, outgoing) = mpsc::channel(STREAM);
            for index in first..first + STREAM {
                requests.try_send(watch_of(format!("k/{index}"))).unwrap();
            }
            let mut client = WatchClient::new(channel);
            let watching = client.watch(ReceiverStream::new(outgoing)).await;
            let mut responses = watching.unwrap().into_inner();
            for _ in 0..STREAM {
                let created = responses.message().await.unwrap().unwrap();
                assert!(created.created && !created.canceled, "{created:?}");
            }
            streams.push((requests, responses));
        }
        let each = resident(node).saturating_sub(before) / count as u64;
        assert!(each < 8 * 1024, "{each} bytes for each of {count}");
        for (index, (_, responses)) in streams.iter_mut().enumerate() {
            let key = format!("k/{}", index * STREAM + index);
            node.skein(&["put", &key, "v"]).ok();
            let next = tokio::time::timeout(WAIT_TIMEOUT, responses.message());
            let events = next.await.expect("in time").unwrap().unwrap();
            assert_eq!(events.events.len(), 1, "{events:?}");
            assert_eq!(events.events[0].kv.as_ref().unwrap().key, key);
            // No other watch matches this key.
            let more = tokio::time::timeout(Duration::from_millis(50), responses.message());
            assert!(more.await.is_err());
        }
    });
    assert_serves_others(node, "beside");
}
