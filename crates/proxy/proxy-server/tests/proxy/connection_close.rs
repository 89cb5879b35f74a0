//! Lingering close: a client receives the end of its last response, however slowly it reads.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::time::{sleep, timeout};

use crate::harness::{
    Backend, Client, TIMEOUT, TestProxy, config, connect_tcp, fresh_address, ok, read_head,
    wait_for_backpressure,
};
use crate::http2::{ACK, DATA, Frame, GET, GOAWAY, PING, RST_STREAM, Raw, WINDOW_UPDATE};
use crate::pki::{Authority, try_connect};

/// A config without listeners.
const NOTHING: &str = "kind: Defaults\nname: default\n";
/// The kernel buffers this much for a client that does not read, mostly on the proxy's side.
const LARGE: usize = 512 * 1024;
/// Longer than a draining connection's idle timeout plus the linger time.
const LONG_PAUSE: Duration = Duration::from_millis(3500);
const REQUEST: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
/// A SETTINGS_INITIAL_WINDOW_SIZE large enough that flow control never blocks.
const WIDE: [u8; 6] = [0, 4, 0x40, 0, 0, 0];

/// Starts a client that is limited only by its socket buffers.
async fn open<S: AsyncRead + AsyncWrite + Unpin>(stream: S) -> Raw<S> {
    let mut raw = Raw::on(stream, &WIDE).await;
    raw.send(&[Frame::new(WINDOW_UPDATE, 0, 0, &WIDE[2..])])
        .await;
    raw
}

/// Reads until the connection closes, sending WINDOW_UPDATE after each frame. Returns the number of
/// body bytes.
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

/// Requests a large response, which arrives while the listener drains.
async fn drain<S: AsyncRead + AsyncWrite + Unpin>(
    mut proxy: TestProxy,
    mut raw: Raw<S>,
    responses: &Semaphore,
) {
    raw.get(1, &GET).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy.apply(NOTHING).await;
    responses.add_permits(1);
    // The pauses add up to more than the linger time for a silent client.
    let pause = Duration::from_millis(100);
    assert_eq!(read(&mut raw, pause).await, LARGE);
    // The client never closes its side, and the drain does not wait long for that.
    let drained = timeout(TIMEOUT, proxy.server.drain(Duration::from_secs(3600)));
    drained
        .await
        .expect("the drain to finish although the client has not closed");
}

/// An upstream that sends a large response once the semaphore allows it.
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

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_client_receives_its_whole_response_during_a_drain() {
    let (backend, responses) = gated_large_response().await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let stream = connect_tcp(proxy.address("edge")).await;
    let raw = open(stream).await;
    drain(proxy, raw, &responses).await;
}

/// A proxy with a TLS listener, and a connection to it.
async fn tls_proxy(backend: &Backend) -> (TestProxy, impl AsyncRead + AsyncWrite + Unpin) {
    let ca = Authority::new();
    let pair = ca.issue("a", &["a"]);
    let tls = format!("protocol: http\ntls:\n  certificates: [{}]", pair.yaml());
    let yaml = config("", "", &[backend.address]).replace("protocol: http", &tls);
    let proxy = TestProxy::start(&yaml).await;
    let stream = try_connect(ca.client(None), proxy.address("edge"), "a").await;
    (proxy, stream.unwrap())
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_slow_tls_client_receives_its_whole_response_during_a_drain() {
    let (backend, responses) = gated_large_response().await;
    let (proxy, stream) = tls_proxy(&backend).await;
    let raw = open(stream).await;
    drain(proxy, raw, &responses).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_drain_waits_for_a_client_that_has_not_read_yet() {
    // More than the kernel buffers, in responses small enough for the proxy to read completely.
    const RESPONSES: u32 = 100;
    const SIZE: usize = 60_000;
    let backend = Backend::http(|_| ok(&"x".repeat(SIZE))).await;
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let stream = connect_tcp(proxy.address("edge")).await;
    let mut raw = open(stream).await;
    for n in 0..RESPONSES {
        raw.get(2 * n + 1, &GET).await;
    }
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", f64::from(RESPONSES))
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    proxy.apply(NOTHING).await;
    // Longer than a draining connection's idle timeout.
    sleep(Duration::from_millis(1500)).await;
    assert_eq!(
        read(&mut raw, Duration::ZERO).await,
        SIZE * RESPONSES as usize
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_drain_waits_even_if_only_one_frame_of_the_last_stream_is_unsent() {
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
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let stream = connect_tcp(proxy.address("edge")).await;
    let mut raw = open(stream).await;
    raw.get(1, &GET).await;
    wait_for_backpressure(&sent).await;
    raw.send(&[Frame::new(RST_STREAM, 0, 1, &[0; 4])]).await;
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    proxy.apply(NOTHING).await;
    sleep(LONG_PAUSE).await;
    assert!(
        raw.until(GOAWAY).await.is_some(),
        "the connection was cut off"
    );
}

/// Waits until the proxy has written the whole response to its socket.
async fn response_written(proxy: &TestProxy, responses: &Semaphore) {
    responses.add_permits(1);
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_http2_client_may_pause_while_the_kernel_holds_its_response() {
    let (backend, responses) = gated_large_response().await;
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut raw = open(proxy.connect().await.stream).await;
    raw.get(1, &GET).await;
    response_written(&proxy, &responses).await;
    proxy.apply(NOTHING).await;
    sleep(LONG_PAUSE).await;
    assert_eq!(read(&mut raw, Duration::ZERO).await, LARGE);
}

/// Pauses, sends a second request, and only then reads the first response.
async fn pipeline_after_pause<S: AsyncRead + AsyncWrite + Unpin>(mut client: Client<S>) {
    sleep(LONG_PAUSE).await;
    client.send(REQUEST).await;
    assert_eq!(client.response().await.body.len(), LARGE);
    assert!(client.is_closed_cleanly().await);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_pipelined_request_does_not_truncate_a_response_sent_during_a_drain() {
    let (backend, responses) = gated_large_response().await;
    let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send(REQUEST).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy.apply(NOTHING).await;
    responses.add_permits(1);
    pipeline_after_pause(client).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_pipelined_request_does_not_truncate_a_response_sent_before_a_drain() {
    let (backend, responses) = gated_large_response().await;
    let (mut proxy, stream) = tls_proxy(&backend).await;
    let mut client = Client::on(stream);
    client.send(REQUEST).await;
    response_written(&proxy, &responses).await;
    proxy.apply(NOTHING).await;
    pipeline_after_pause(client).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_client_cannot_prolong_a_drain_by_sending_after_its_response() {
    let backend = Backend::with_body("ok").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send("nonsense\r\n\r\n").await;
    assert_eq!(client.response().await.status, 400);
    tokio::spawn(async move {
        while client.stream.write_all(b"more").await.is_ok() {
            sleep(Duration::from_millis(50)).await;
        }
    });
    let drained = timeout(TIMEOUT, proxy.server.drain(Duration::from_secs(3600)));
    drained
        .await
        .expect("the drain to finish although the client has not closed");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_cancelled_drain_does_not_truncate_a_response() {
    let (backend, responses) = gated_large_response().await;
    let yaml = config("", "", &[backend.address]);
    let mut proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    client.send(REQUEST).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy
        .apply(&yaml.replace("EDGE", &fresh_address().to_string()))
        .await;
    response_written(&proxy, &responses).await;
    // Longer than the connection would linger without a drain.
    sleep(LONG_PAUSE).await;
    proxy.apply(&yaml).await;
    pipeline_after_pause(client).await;
}
