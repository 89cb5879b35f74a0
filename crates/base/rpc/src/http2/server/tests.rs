//! HTTP/2 connections with well-behaved and abusive clients.

use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::stream;
use h2::Reason;
use h2::client::SendRequest;
use http_body::Frame;
use http_body_util::{BodyExt, Full, StreamBody};
use lifecycle::ShutdownTrigger;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadBuf, duplex};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http;

use super::*;
use crate::memory::budget::CONNECTION;
use crate::memory::budget::reservation::reserve;
use crate::service::{Answering, Call};
use crate::{Port, Protocols};

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

/// The service of these tests; the path chooses its behaviour.
#[derive(Clone, Default)]
struct Methods {
    /// `/count` reads nothing while this is 0, and `/ticks` sends a frame for each change.
    signal: watch::Sender<usize>,
    started: Arc<AtomicUsize>,
    /// How often the bodies of `/ticks` and `/endless` were polled, or `/reserved` has responded.
    polls: Arc<AtomicUsize>,
    /// How many request bodies of `/detached`, which another task reads, ended with an error.
    interrupted: Arc<AtomicUsize>,
}

impl Handler for Methods {
    fn handle(&self, call: Call) -> Answering {
        self.started.fetch_add(1, Ordering::Relaxed);
        let (mut signal, polls) = (self.signal.subscribe(), Arc::clone(&self.polls));
        let interrupted = Arc::clone(&self.interrupted);
        let frame = || Ok::<_, Status>(Frame::data(Bytes::from_static(&[0; 2000])));
        let body_polls = Arc::clone(&polls);
        let counted = move |mut frames: stream::BoxStream<'static, _>| {
            Body::new(StreamBody::new(stream::poll_fn(move |context| {
                body_polls.fetch_add(1, Ordering::Relaxed);
                frames.poll_next_unpin(context)
            })))
        };
        Box::pin(async move {
            http::Response::new(match call.uri().path() {
                "/count" => {
                    drop(signal.wait_for(|signal| *signal > 0).await);
                    let body = call.into_body().collect().await.unwrap();
                    Body::new(body.to_bytes().len().to_string())
                }
                "/ticks" => {
                    let ticks = stream::unfold(signal, move |mut signal| async move {
                        let changed = tokio::task::coop::unconstrained(signal.changed()).await;
                        changed.ok().map(|()| (frame(), signal))
                    });
                    counted(ticks.boxed())
                }
                "/detached" => {
                    tokio::spawn(async move {
                        assert!(call.into_body().collect().await.is_err());
                        interrupted.fetch_add(1, Ordering::Relaxed);
                    });
                    counted(stream::pending().boxed())
                }
                "/endless" => counted(stream::repeat_with(frame).boxed()),
                "/reserved" => {
                    let reservation = reserve(50_000).await.unwrap();
                    polls.fetch_add(1, Ordering::Relaxed);
                    Body::new(Full::new(reservation.attach(vec![0; 50_000])))
                }
                "/trailers" => {
                    let body = call.into_body().collect().await.unwrap();
                    Body::new(body.trailers().is_some().to_string())
                }
                "/metadata" => Body::new(call.headers()["large"].len().to_string()),
                "/echo" => call.into_body(),
                "/panic" => panic!("on purpose"),
                _ => Body::new("hello".to_owned()),
            })
        })
    }
}

/// The server side of a pipe, which counts writes.
struct CountedWrites(DuplexStream, Arc<AtomicUsize>);

impl AsyncRead for CountedWrites {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for CountedWrites {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.1.fetch_add(1, Ordering::Relaxed);
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

/// One served connection.
struct Served {
    methods: Methods,
    budget: ConnectionBudget,
    writes: Arc<AtomicUsize>,
}

fn served(calls_max: u32) -> (Served, DuplexStream) {
    let (client, server) = duplex(4 << 20);
    let (methods, budget) = (Methods::default(), ConnectionBudget::new(&Arc::default()));
    let writes = Arc::<AtomicUsize>::default();
    let serving = serve(
        CountedWrites(server, Arc::clone(&writes)),
        calls_max,
        Arc::new(methods.clone()),
        budget.clone(),
        std::future::pending(),
    );
    tokio::spawn(CONNECTION.scope(budget.clone(), serving));
    let served = Served {
        methods,
        budget,
        writes,
    };
    (served, client)
}

async fn connect(stream: DuplexStream) -> SendRequest<Bytes> {
    let mut builder = h2::client::Builder::new();
    builder.initial_connection_window_size(1 << 30);
    let (client, connection) = builder.handshake(stream).await.unwrap();
    tokio::spawn(connection);
    client
}

fn request(path: &str) -> http::Request<()> {
    let uri = format!("http://any{path}");
    http::Request::post(uri).body(()).unwrap()
}

async fn text(response: h2::client::ResponseFuture) -> Result<String, h2::Error> {
    let mut body = response.await?.into_body();
    let data = body.data().await.unwrap_or_else(|| Ok(Bytes::new()))?;
    Ok(String::from_utf8(data.to_vec()).unwrap())
}

async fn call(client: &mut SendRequest<Bytes>, path: &str) -> Result<String, h2::Error> {
    text(client.send_request(request(path), true)?.0).await
}

async fn until(mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    timeout(Duration::from_secs(120), waiting).await.unwrap();
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).unwrap().to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

fn preface() -> Vec<u8> {
    let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
    [&preface[..], &frame(SETTINGS, 0, 0, &[])].concat()
}

/// `POST http://a` with this path, in HPACK.
fn headers(stream: u32, flags: u8, path: &str) -> Vec<u8> {
    let start = [0x83, 0x86, 1, 1, b'a', 4, u8::try_from(path.len()).unwrap()];
    let block = [&start, path.as_bytes()].concat();
    frame(HEADERS, END_HEADERS | flags, stream, &block)
}

fn cancelled_call(stream: u32) -> Vec<u8> {
    let cancel = frame(RST_STREAM, 0, stream, &[0, 0, 0, 8]);
    [headers(stream, 0, "/count"), cancel].concat()
}

/// Reads up to the next DATA frame. If a GOAWAY comes first, returns its error code.
async fn next_data(client: &mut (impl AsyncRead + Unpin)) -> Result<Vec<u8>, Reason> {
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head).await.unwrap();
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        client.read_exact(&mut payload).await.unwrap();
        match head[3] {
            DATA => return Ok(payload),
            GOAWAY => return Err(u32::from(payload[7]).into()),
            _ => {}
        }
    }
}

#[tokio::test]
async fn unread_short_frames_cost_only_their_payload() {
    const FRAMES: usize = 60_000;
    let (served, mut client) = served(200);
    let sent = [
        preface(),
        frame(SETTINGS, 1, 0, &[]),
        headers(1, 0, "/count"),
        frame(DATA, 0, 1, &[0; 5]).repeat(FRAMES),
        frame(DATA, END_STREAM, 1, &[]),
        headers(3, END_STREAM, "/hello"),
    ];
    client.write_all(&sent.concat()).await.unwrap();
    assert_eq!(next_data(&mut client).await.unwrap(), b"hello");
    let held = served.budget.backlog();
    assert!((5 * FRAMES..=10 * FRAMES).contains(&held), "{held}");
    served.methods.signal.send_replace(1);
    assert_eq!(next_data(&mut client).await.unwrap(), b"300000");
}

#[tokio::test]
async fn a_call_that_does_not_read_blocks_only_its_own_stream() {
    let (served, stream) = served(200);
    let mut client = connect(stream).await;
    let (counted, mut body) = client.send_request(request("/count"), false).unwrap();
    let window = STREAM_WINDOW as usize;
    body.send_data(vec![0; 3 * window].into(), true).unwrap();
    until(|| served.budget.backlog() >= window).await;
    for _ in 0..20 {
        let (response, mut body) = client.send_request(request("/hello"), false).unwrap();
        body.send_data(vec![0; 100].into(), true).unwrap();
        assert_eq!(text(response).await.unwrap(), "hello");
    }
    assert!(served.budget.backlog() < 2 * window);
    served.methods.signal.send_replace(1);
    assert_eq!(text(counted).await.unwrap(), (3 * window).to_string());
}

#[tokio::test]
async fn cancelled_calls_release_their_window_and_memory() {
    let (served, stream) = served(200);
    let mut client = connect(stream).await;
    let window = STREAM_WINDOW as usize;
    for _ in 0..2 * config(0, STREAM_WINDOW).connection_window / STREAM_WINDOW {
        let (_response, mut body) = client.send_request(request("/count"), false).unwrap();
        body.send_data(vec![0; window].into(), false).unwrap();
        until(|| served.budget.backlog() >= window).await;
        body.send_reset(Reason::CANCEL);
        until(|| served.budget.backlog() == 0).await;
    }
}

#[tokio::test]
async fn an_early_response_waits_for_a_body_of_declared_length() {
    let (_served, stream) = served(200);
    let mut client = connect(stream).await;
    let [mut unread, mut echoed, stalled] = ["/hello", "/echo", "/hello"].map(|path| {
        let mut head = request(path);
        head.headers_mut().insert("content-length", 2.into());
        client.send_request(head, false).unwrap()
    });
    // The server handles this call after the others.
    assert_eq!(call(&mut client, "/hello").await.unwrap(), "hello");
    assert!((&mut unread.0).now_or_never().is_none());
    unread.1.send_data("hi".into(), true).unwrap();
    echoed.1.send_data("hi".into(), true).unwrap();
    assert_eq!(text(unread.0).await.unwrap(), "hello");
    assert_eq!(text(echoed.0).await.unwrap(), "hi");
    assert_eq!(text(stalled.0).await.unwrap(), "hello");
}

#[tokio::test]
async fn late_frames_of_finished_calls_never_close_the_connection() {
    let (_served, mut client) = served(200);
    client.write_all(&preface()).await.unwrap();
    for stream in (1..200).step_by(2) {
        client.write_all(&headers(stream, 0, "/a")).await.unwrap();
        assert_eq!(next_data(&mut client).await.unwrap(), b"hello");
        let late = frame(DATA, 0, stream, &[0]).repeat(500);
        client.write_all(&late).await.unwrap();
    }
}

#[tokio::test]
async fn calls_cancelled_before_accept_do_not_affect_other_calls() {
    const LIMIT: u32 = 200;
    let (served, mut client) = served(LIMIT);
    client.write_all(&preface()).await.unwrap();
    let mut streams = (1..).step_by(2);
    for _ in 0..9 {
        let cancelled = streams.by_ref().take(LIMIT as usize);
        let mut sent: Vec<u8> = cancelled.flat_map(cancelled_call).collect();
        sent.extend(headers(streams.next().unwrap(), END_STREAM, "/hello"));
        client.write_all(&sent).await.unwrap();
        assert_eq!(next_data(&mut client).await.unwrap(), b"hello");
    }
    assert_eq!(served.methods.started.load(Ordering::Relaxed), 9);
}

#[tokio::test]
async fn floods_close_the_connection_and_are_counted() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (_stop, shutdown) = ShutdownTrigger::new();
    let port = Port::plain(Protocols::Http2);
    let responses = Arc::new(Methods::default());
    tokio::spawn(crate::serve(listener, port.clone(), responses, shutdown));
    let resets = (1..400_000).step_by(2).flat_map(cancelled_call).collect();
    let empty = [headers(1, 0, "/count"), frame(DATA, 0, 1, &[]).repeat(200)].concat();
    // A WINDOW_UPDATE of 0 is a stream error (RFC 9113, 6.9).
    let error = |id| {
        [
            headers(id, 0, "/count"),
            frame(WINDOW_UPDATE, 0, id, &[0; 4]),
        ]
        .concat()
    };
    let errors = (1..2 * 1025).step_by(2).flat_map(error).collect();
    for (before, flood) in [(0, resets), (1, empty), (2, errors)] {
        let (mut reader, mut writer) = TcpStream::connect(address).await.unwrap().into_split();
        let writing = tokio::spawn(async move {
            // The server may close before it has read everything.
            let _ = writer.write_all(&[preface(), flood].concat()).await;
        });
        let ended = next_data(&mut reader).await;
        assert_eq!(ended, Err(Reason::ENHANCE_YOUR_CALM));
        writing.await.unwrap();
        until(|| port.abusive.get() == before + 1).await;
    }
    assert_eq!(port.mismatches.get(), 0);
}

#[tokio::test]
async fn large_metadata_is_accepted() {
    let (_served, stream) = served(200);
    let mut client = connect(stream).await;
    for bytes in [20_000, 100_000, 250_000] {
        let mut request = request("/metadata");
        let value = "a".repeat(bytes).parse().unwrap();
        request.headers_mut().insert("large", value);
        let (response, _) = client.send_request(request, true).unwrap();
        assert_eq!(text(response).await.unwrap(), bytes.to_string());
    }
}

#[tokio::test]
async fn oversized_metadata_fails_only_its_own_call() {
    let (_served, stream) = served(200);
    let mut client = connect(stream).await;
    let mut request = request("/metadata");
    let value = "a".repeat(270_000).parse().unwrap();
    request.headers_mut().insert("large", value);
    let (response, _) = client.send_request(request, true).unwrap();
    assert_eq!(response.await.unwrap().status(), 431);
    assert_eq!(call(&mut client, "/hello").await.unwrap(), "hello");
}

/// etcdctl 3.4 sends its endpoint's URL, and gRPC's C core all addresses of an `ipv4:` target.
#[tokio::test]
async fn the_authority_need_not_be_a_host() {
    let (_served, mut client) = served(200);
    client.write_all(&preface()).await.unwrap();
    for (stream, authority) in [(1, "http://a:1"), (3, "10.0.0.1:80,10.0.0.2:80")] {
        let start = [0x83, 0x86, 0x84, 1, u8::try_from(authority.len()).unwrap()];
        let block = [&start, authority.as_bytes()].concat();
        let request = frame(HEADERS, END_HEADERS | END_STREAM, stream, &block);
        client.write_all(&request).await.unwrap();
        assert_eq!(next_data(&mut client).await.unwrap(), b"hello");
    }
}

#[tokio::test]
async fn responses_that_wait_for_the_window_are_counted() {
    const STREAMS: u32 = 50;
    let (served, mut client) = served(200);
    let calls = (0..STREAMS).flat_map(|at| headers(2 * at + 1, END_STREAM, "/endless"));
    let sent = [preface(), calls.collect()].concat();
    client.write_all(&sent).await.unwrap();
    // Each stream fills its own window, and the connection's window lets one of them through.
    until(|| served.budget.backlog() >= (STREAMS as usize - 1) * 65_535).await;
    drop(client);
    until(|| served.budget.backlog() == 0).await;
}

#[tokio::test]
async fn unread_responses_keep_their_reservation() {
    const CALLS: u32 = 2_000;
    let (served, mut client) = served(CALLS);
    let calls = (0..CALLS).flat_map(|at| headers(2 * at + 1, END_STREAM, "/reserved"));
    let sent = [preface(), calls.collect()].concat();
    client.write_all(&sent).await.unwrap();
    // 64 MiB are reserved, and the connection's window lets one more response through.
    let (responses, reserved) = (&served.methods.polls, (64 << 20) / 50_000 + 1);
    until(|| responses.load(Ordering::Relaxed) >= reserved).await;
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
    assert_eq!(responses.load(Ordering::Relaxed), reserved);
}

#[tokio::test]
async fn request_trailers_are_not_kept() {
    let (_served, stream) = served(200);
    let mut client = connect(stream).await;
    let (response, mut body) = client.send_request(request("/trailers"), false).unwrap();
    let trailers = [(http::header::ETAG, "a".parse().unwrap())];
    body.send_trailers(trailers.into_iter().collect()).unwrap();
    assert_eq!(text(response).await.unwrap(), "false");
}

#[tokio::test]
async fn a_panic_fails_only_its_own_call() {
    let (_served, stream) = served(200);
    let mut client = connect(stream).await;
    assert!(call(&mut client, "/panic").await.unwrap_err().is_reset());
    assert_eq!(call(&mut client, "/hello").await.unwrap(), "hello");
}

#[tokio::test]
async fn closing_a_connection_drops_its_calls() {
    let (served, mut client) = served(200);
    let sent = [preface(), headers(1, 0, "/count")].concat();
    client.write_all(&sent).await.unwrap();
    until(|| served.methods.signal.receiver_count() == 1).await;
    drop(client);
    until(|| served.methods.signal.receiver_count() == 0).await;
}

#[tokio::test]
async fn a_response_is_produced_no_faster_than_it_is_read() {
    let (served, stream) = served(200);
    let mut client = connect(stream).await;
    let (response, _) = client.send_request(request("/endless"), true).unwrap();
    let mut body = response.await.unwrap().into_body();
    for _ in 0..20 {
        assert_eq!(call(&mut client, "/hello").await.unwrap(), "hello");
    }
    let produced = 2000 * served.methods.polls.load(Ordering::Relaxed);
    assert!(produced < 128 << 10, "{produced}");
    let mut read = 0;
    while read < 1 << 20 {
        let data = body.data().await.unwrap().unwrap();
        body.flow_control().release_capacity(data.len()).unwrap();
        read += data.len();
    }
}

#[tokio::test]
async fn a_message_for_many_streams_takes_one_wake_up_each_and_few_writes() {
    const STREAMS: usize = 100;
    const ROUNDS: usize = 10;
    let (served, stream) = served(200);
    let mut client = connect(stream).await;
    let mut bodies = Vec::new();
    for _ in 0..STREAMS {
        let (response, _) = client.send_request(request("/ticks"), true).unwrap();
        bodies.push(response.await.unwrap().into_body());
    }
    served.methods.polls.store(0, Ordering::Relaxed);
    served.writes.store(0, Ordering::Relaxed);
    for round in 1..=ROUNDS {
        served.methods.signal.send_replace(round);
        for body in &mut bodies {
            // The end of a write may split a message.
            let mut read = 0;
            while read < 2000 {
                read += body.data().await.unwrap().unwrap().len();
            }
            assert_eq!(read, 2000);
        }
    }
    // One poll yields the message, and one finds that there is no other.
    let polls = served.methods.polls.load(Ordering::Relaxed);
    assert_eq!(polls, 2 * STREAMS * ROUNDS);
    let writes = served.writes.load(Ordering::Relaxed);
    assert!(writes <= 5 * ROUNDS, "{writes}");
}

#[tokio::test]
async fn a_task_that_reads_a_request_learns_that_the_connection_was_lost() {
    let (served, stream) = served(10);
    let (mut client, connection) = h2::client::handshake(stream).await.unwrap();
    let connection = tokio::spawn(connection);
    let (response, _body) = client.send_request(request("/detached"), false).unwrap();
    let _response = response.await.unwrap();
    connection.abort();
    until(|| served.methods.interrupted.load(Ordering::Relaxed) == 1).await;
}
