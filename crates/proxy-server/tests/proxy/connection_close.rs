//! How clients' connections end: a client gets all that was sent last, however slowly it reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::harness::{
    Backend, Client, TIMEOUT, TestProxy, config, fresh_address, ok, read_head,
    wait_for_backpressure,
};
use crate::http2::{ACK, DATA, Frame, GET, GOAWAY, PING, RST_STREAM, Raw, WINDOW_UPDATE};
use crate::pki::{Authority, try_connect};

/// A config without listeners.
const NOTHING: &str = "kind: Defaults\nname: default\n";
/// The kernel holds so much for a client that does not read, most of it on the proxy's side.
const LARGE: usize = 512 * 1024;
/// Longer than one that is idle has in a drain, and then to take the last word.
const LONG_PAUSE: Duration = Duration::from_millis(3500);
const REQUEST: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
/// SETTINGS_INITIAL_WINDOW_SIZE: nothing waits for a window.
const WIDE: [u8; 6] = [0, 4, 0x40, 0, 0, 0];

/// A client for which nothing waits but its kernel.
async fn open<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> Raw<S> {
    let mut raw = Raw::on(stream, &WIDE).await;
    raw.send(&[Frame::new(WINDOW_UPDATE, 0, 0, &WIDE[2..])])
        .await;
    raw
}

/// Reads to the end, and says after each piece that it was read; how much there was.
async fn read<S: AsyncRead + AsyncWrite + Unpin>(raw: &mut Raw<S>, pause: Duration) -> usize {
    let mut count = 0;
    while let Some(frame) = raw.next().await {
        if frame.kind == DATA && !frame.payload.is_empty() {
            count += frame.payload.len();
            sleep(pause).await;
            let size = u32::try_from(frame.payload.len()).unwrap().to_be_bytes();
            raw.send(&[Frame::new(WINDOW_UPDATE, 0, 0, &size)]).await;
        } else if frame.kind == PING && frame.flags != ACK {
            raw.send(&[Frame::new(PING, ACK, 0, &frame.payload)]).await;
        }
    }
    count
}

/// Asks for much, which comes while the listener drains.
async fn drain<S: AsyncRead + AsyncWrite + Unpin>(
    mut rig: TestProxy,
    mut raw: Raw<S>,
    responses: &Semaphore,
) {
    raw.get(1, &GET).await;
    rig.wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    rig.apply(NOTHING).await;
    responses.add_permits(1);
    // All in all that is longer than one is waited for that says nothing.
    let pause = Duration::from_millis(100);
    assert_eq!(read(&mut raw, pause).await, LARGE);
    // It does not end its side, and is not waited for long.
    let drained = timeout(TIMEOUT, rig.server.drain(Duration::from_secs(3600)));
    drained.await.expect("an end without the client's");
}

/// An upstream that answers with much, once it may.
async fn gated_large_response() -> (Backend, Arc<Semaphore>) {
    let responses = Arc::new(Semaphore::new(0));
    let gate = responses.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let gate = gate.clone();
        async move {
            read_head(&mut stream, &mut Vec::new()).await;
            gate.acquire().await.unwrap().forget();
            let _ = stream.write_all(&ok(&"x".repeat(LARGE))).await;
        }
    });
    (backend.await, responses)
}

#[tokio::test]
async fn a_slow_client_gets_the_end_of_its_last_answer_behind_the_end_of_the_connection() {
    let (backend, responses) = gated_large_response().await;
    let rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let stream = TcpStream::connect(rig.address("edge")).await.unwrap();
    let raw = open(stream).await;
    drain(rig, raw, &responses).await;
}

/// A proxy that speaks TLS, and a connection to it.
async fn tls_proxy(backend: &Backend) -> (TestProxy, impl AsyncRead + AsyncWrite + Unpin) {
    let ca = Authority::new();
    let pair = ca.issue("a", &["a"]);
    let tls = format!("protocol: http\ntls:\n  certificates: [{}]", pair.yaml());
    let yaml = config("", "", &[backend.address]).replace("protocol: http", &tls);
    let rig = TestProxy::start(&yaml).await;
    let stream = try_connect(ca.client(None), rig.address("edge"), "a").await;
    (rig, stream.unwrap())
}

#[tokio::test]
async fn over_tls_it_does_so_too() {
    let (backend, responses) = gated_large_response().await;
    let (rig, stream) = tls_proxy(&backend).await;
    let raw = open(stream).await;
    drain(rig, raw, &responses).await;
}

#[tokio::test]
async fn a_drain_waits_for_a_client_that_does_not_read_yet() {
    // More than the kernel holds for it, in answers that the proxy takes whole.
    const ANSWERS: u32 = 100;
    const SIZE: usize = 60_000;
    let backend = Backend::http(|_| ok(&"x".repeat(SIZE))).await;
    let mut rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let stream = TcpStream::connect(rig.address("edge")).await.unwrap();
    let mut raw = open(stream).await;
    for n in 0..ANSWERS {
        raw.get(2 * n + 1, &GET).await;
    }
    rig.wait_for_metric("cluster_upstream_rq_total", "", f64::from(ANSWERS))
        .await;
    rig.wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    rig.apply(NOTHING).await;
    // Longer than a drain lets connections be that have nothing to do.
    sleep(Duration::from_millis(1500)).await;
    assert_eq!(
        read(&mut raw, Duration::ZERO).await,
        SIZE * ANSWERS as usize
    );
}

#[tokio::test]
async fn it_does_so_too_where_only_a_frame_is_left_of_the_last_stream() {
    let sent = Arc::new(AtomicUsize::new(0));
    let count = sent.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let count = count.clone();
        async move {
            read_head(&mut stream, &mut Vec::new()).await;
            let head = b"HTTP/1.1 200 OK\r\ncontent-length: 1000000000\r\n\r\n";
            stream.write_all(head).await.unwrap();
            while stream.write_all(&[0; 4096]).await.is_ok() {
                count.fetch_add(4096, Ordering::Relaxed);
            }
        }
    })
    .await;
    let mut rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let stream = TcpStream::connect(rig.address("edge")).await.unwrap();
    let mut raw = open(stream).await;
    raw.get(1, &GET).await;
    wait_for_backpressure(&sent).await;
    raw.send(&[Frame::new(RST_STREAM, 0, 1, &[0; 4])]).await;
    rig.wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    rig.apply(NOTHING).await;
    sleep(LONG_PAUSE).await;
    assert!(raw.until(GOAWAY).await.is_some(), "cut off");
}

/// Waits until the proxy has given the whole answer to its kernel.
async fn response_written(rig: &TestProxy, responses: &Semaphore) {
    responses.add_permits(1);
    rig.wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    rig.wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

#[tokio::test]
async fn a_client_of_http2_may_pause_while_the_kernel_holds_its_answer() {
    let (backend, responses) = gated_large_response().await;
    let mut rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut raw = open(rig.connect().await.stream).await;
    raw.get(1, &GET).await;
    response_written(&rig, &responses).await;
    rig.apply(NOTHING).await;
    sleep(LONG_PAUSE).await;
    assert_eq!(read(&mut raw, Duration::ZERO).await, LARGE);
}

/// After a pause it sends a second request, and only then reads the first answer.
async fn pipeline_after_pause<S: AsyncRead + AsyncWrite + Unpin>(mut client: Client<S>) {
    sleep(LONG_PAUSE).await;
    client.send(REQUEST).await;
    assert_eq!(client.response().await.body.len(), LARGE);
    assert!(client.is_closed_cleanly().await);
}

#[tokio::test]
async fn a_pipelined_request_does_not_cut_an_answer_from_during_a_drain() {
    let (backend, responses) = gated_large_response().await;
    let mut rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = rig.connect().await;
    client.send(REQUEST).await;
    rig.wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    rig.apply(NOTHING).await;
    responses.add_permits(1);
    pipeline_after_pause(client).await;
}

#[tokio::test]
async fn a_pipelined_request_does_not_cut_an_answer_from_before_a_drain() {
    let (backend, responses) = gated_large_response().await;
    let (mut rig, stream) = tls_proxy(&backend).await;
    let mut client = Client::on(stream);
    client.send(REQUEST).await;
    response_written(&rig, &responses).await;
    rig.apply(NOTHING).await;
    pipeline_after_pause(client).await;
}

#[tokio::test]
async fn a_client_that_has_its_answer_cannot_hold_a_drain_by_sending() {
    let backend = Backend::with_body("ok").await;
    let rig = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = rig.connect().await;
    client.send("nonsense\r\n\r\n").await;
    assert_eq!(client.response().await.status, 400);
    tokio::spawn(async move {
        while client.stream.write_all(b"more").await.is_ok() {
            sleep(Duration::from_millis(50)).await;
        }
    });
    let drained = timeout(TIMEOUT, rig.server.drain(Duration::from_secs(3600)));
    drained.await.expect("an end without the client's");
}

#[tokio::test]
async fn a_drain_that_is_called_off_does_not_cut_an_answer() {
    let (backend, responses) = gated_large_response().await;
    let yaml = config("", "", &[backend.address]);
    let mut rig = TestProxy::start(&yaml).await;
    let mut client = rig.connect().await;
    client.send(REQUEST).await;
    rig.wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    rig.apply(&yaml.replace("EDGE", &fresh_address().to_string()))
        .await;
    response_written(&rig, &responses).await;
    // Longer than it would linger without a drain.
    sleep(LONG_PAUSE).await;
    rig.apply(&yaml).await;
    pipeline_after_pause(client).await;
}
