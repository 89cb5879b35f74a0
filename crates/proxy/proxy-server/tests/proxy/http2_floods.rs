//! HTTP/2 floods and abuse: each is absorbed or ends only its own connection.

use h2::Reason;
use tokio::io::AsyncWriteExt as _;

use crate::harness::{Backend, TestProxy, config};
use crate::http2::{
    ACK, CONTINUATION, DATA, END_HEADERS, END_STREAM, Frame, GET, GOAWAY, HEADERS, PING,
    RST_STREAM, Raw, SETTINGS, WINDOW_UPDATE, block, cancel, packed,
};

async fn start_proxy() -> (TestProxy, Backend) {
    let backend = Backend::with_body("x").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    (proxy, backend)
}

/// A proxy whose upstream never responds, so that streams stay open.
async fn silent() -> (TestProxy, Backend) {
    let backend = Backend::raw(|stream, _| async move {
        let _open = stream;
        std::future::pending::<()>().await;
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    (proxy, backend)
}

fn get(stream: u32) -> Frame {
    Frame::new(HEADERS, END_STREAM | END_HEADERS, stream, &block(&GET))
}

async fn expect_goaway(raw: &mut Raw, reason: Reason) {
    let goaway = raw.until(GOAWAY).await.expect("a GOAWAY");
    assert_eq!(goaway.code(), reason);
    while raw.next().await.is_some() {}
}

async fn assert_serves(proxy: &TestProxy) {
    assert_eq!(proxy.get("/").await.text(), "x");
}

#[tokio::test]
async fn rapid_resets_end_the_connection() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let pairs = (0..20_000).flat_map(|n| [get(2 * n + 1), cancel(2 * n + 1)]);
    raw.send(&pairs.collect::<Vec<_>>()).await;
    expect_goaway(&mut raw, Reason::ENHANCE_YOUR_CALM).await;
    // A request is forwarded only if its reset arrives in a later read.
    assert!(proxy.metric("cluster_upstream_rq_total", "") < 100.0);
    assert_serves(&proxy).await;
}

#[tokio::test]
async fn all_streams_may_be_cancelled_before_they_are_accepted() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    for round in 0..5 {
        let streams = (0..100).map(|n| 200 * round + 2 * n + 1);
        let frames = streams.clone().map(get).chain(streams.map(cancel));
        raw.send(&frames.collect::<Vec<_>>()).await;
        assert!(raw.round_trip().await, "{round}");
    }
    raw.get(1001, &GET).await;
    while raw.until(DATA).await.expect("a response").stream != 1001 {}
}

/// Opens 50 streams at a time and sends `end` for each, until the connection ends. Returns the
/// number of streams opened and the GOAWAY's error code.
async fn end_streams(proxy: &TestProxy, end: fn(u32) -> Frame) -> (u32, Reason) {
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let ping = Frame::new(PING, 0, 0, &[7; 8]);
    for opened in (0..20_000).step_by(50) {
        let streams = (opened..opened + 50).map(|n| 2 * n + 1);
        let requests: Vec<_> = streams.clone().map(get).collect();
        for frames in [requests, streams.map(end).collect()] {
            raw.send(&[frames, vec![ping.clone()]].concat()).await;
            loop {
                let frame = raw.next().await.expect("a GOAWAY before the end");
                match frame.kind {
                    GOAWAY => return (opened + 50, frame.code()),
                    PING => break,
                    _ => {}
                }
            }
        }
    }
    panic!("the connection was never ended");
}

/// A proxy whose HTTP/2 upstream never responds.
async fn waiting() -> (TestProxy, Backend) {
    let backend = Backend::raw(|stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        while raw.read().await.is_some() {}
    })
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    (proxy, backend)
}

#[tokio::test]
async fn delayed_resets_eventually_end_the_connection() {
    let (proxy, _backend) = waiting().await;
    let (streams, reason) = end_streams(&proxy, cancel).await;
    assert_eq!(reason, Reason::ENHANCE_YOUR_CALM);
    assert!(streams > 1000, "{streams}");
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 0.0)
        .await;
}

/// "MadeYouReset": the client provokes a stream error, so that the proxy resets each stream.
#[tokio::test]
async fn provoked_resets_eventually_end_the_connection() {
    let (proxy, _backend) = waiting().await;
    let overflow = |stream| Frame::new(WINDOW_UPDATE, 0, stream, &(u32::MAX >> 1).to_be_bytes());
    let (_, reason) = end_streams(&proxy, overflow).await;
    assert_eq!(reason, Reason::ENHANCE_YOUR_CALM);
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
}

fn malformed(stream: u32) -> Frame {
    Frame::new(HEADERS, END_STREAM | END_HEADERS, stream, &block(&GET[1..]))
}

/// A proxy in front may forward malformed requests now and then, for days on one connection.
#[tokio::test]
async fn many_stream_errors_end_the_connection_gracefully() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let mut fields = GET.to_vec();
    fields[0].1 = "POST";
    raw.send(&[Frame::new(HEADERS, END_HEADERS, 1, &block(&fields))])
        .await;
    let errors: Vec<_> = (1..=2500).map(|n| malformed(2 * n + 1)).collect();
    raw.send(&errors).await;
    assert_eq!(raw.until(GOAWAY).await.unwrap().code(), Reason::NO_ERROR);
    raw.send(&[Frame::new(DATA, END_STREAM, 1, b"late")]).await;
    assert_eq!(raw.until(DATA).await.unwrap().payload, b"x");
}

#[tokio::test]
async fn a_flood_of_stream_errors_ends_the_connection() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let errors: Vec<_> = (0..6000).map(|n| malformed(2 * n + 1)).collect();
    raw.send(&errors).await;
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "http2", 1.0)
        .await;
    assert_serves(&proxy).await;
}

#[tokio::test]
async fn empty_data_frames_are_limited_by_rate() {
    let (proxy, _backend) = silent().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    raw.send(&[Frame::new(HEADERS, END_HEADERS, 1, &block(&GET))])
        .await;
    let empty = Frame::new(DATA, 0, 1, &[]);
    raw.send(&vec![empty.clone(); 900]).await;
    assert!(raw.round_trip().await);
    raw.send(&vec![empty; 3000]).await;
    expect_goaway(&mut raw, Reason::ENHANCE_YOUR_CALM).await;
}

#[tokio::test]
async fn more_streams_than_allowed_are_refused_one_by_one() {
    let (proxy, _backend) = waiting().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let frames: Vec<_> = (0..1025).map(|n| get(2 * n + 1)).collect();
    raw.send(&frames).await;
    let refused = raw.until(RST_STREAM).await.unwrap();
    assert_eq!(
        (refused.stream, refused.code()),
        (2049, Reason::REFUSED_STREAM)
    );
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 1024.0)
        .await;
    let cancellations: Vec<_> = (0..1024).map(|n| cancel(2 * n + 1)).collect();
    raw.send(&cancellations).await;
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    assert!(raw.round_trip().await, "cancelling them all is no flood");
}

#[tokio::test]
async fn a_flood_of_continuations_ends_the_connection() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let mut frames = vec![Frame::new(HEADERS, END_STREAM, 1, &block(&GET))];
    frames.extend((0..2000).map(|_| Frame::new(CONTINUATION, 0, 1, &block(&[("a", "b")]))));
    raw.send(&frames).await;
    expect_goaway(&mut raw, Reason::ENHANCE_YOUR_CALM).await;
    assert_serves(&proxy).await;
}

#[tokio::test]
async fn limits_the_decoded_size_of_a_header_list() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    // 5 KB that decode to 4 MB.
    let bomb = [block(&GET), packed(1000)].concat();
    raw.send(&[Frame::new(HEADERS, END_STREAM | END_HEADERS, 1, &bomb)])
        .await;
    expect_goaway(&mut raw, Reason::ENHANCE_YOUR_CALM).await;
    assert_serves(&proxy).await;
}

#[tokio::test]
async fn ping_and_settings_floods_are_acknowledged_in_order() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let pings = (0..1000_u64).map(|n| Frame::new(PING, 0, 0, &n.to_be_bytes()));
    raw.send(&pings.collect::<Vec<_>>()).await;
    for n in 0..1000_u64 {
        let pong = raw.until(PING).await.unwrap();
        assert_eq!((pong.flags, pong.payload), (ACK, n.to_be_bytes().to_vec()));
    }
    raw.send(&vec![Frame::new(SETTINGS, 0, 0, &[]); 1000]).await;
    raw.get(1, &GET).await;
    assert_eq!(raw.until(HEADERS).await.unwrap().stream, 1);
}

#[tokio::test]
async fn a_preface_without_settings_is_not_http2() {
    let (proxy, backend) = start_proxy().await;
    let mut client = proxy.connect().await;
    client.send("PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
    // The first bytes of an empty DATA frame.
    client.send("\0\0\0\0\0").await;
    assert_eq!(client.response().await.status, 505);
    assert!(backend.seen().is_empty());
}

#[tokio::test]
async fn a_malformed_head_resets_only_its_stream() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let with = |field| GET.into_iter().chain([field]).collect::<Vec<_>>();
    let without = |name| {
        GET.into_iter()
            .filter(|field| field.0 != name)
            .collect::<Vec<_>>()
    };
    let mut late = GET.to_vec();
    late.insert(1, ("a", "b"));
    let cases = [
        without(":method"),
        without(":path"),
        without(":scheme"),
        late,
        with((":path", "/again")),
        with((":status", "200")),
        with(("connection", "close")),
        with(("transfer-encoding", "chunked")),
        with(("keep-alive", "1")),
        with(("proxy-connection", "close")),
        with(("upgrade", "websocket")),
        with((":unknown", "x")),
        with(("Upper", "x")),
        with(("a", "\x01")),
        with(("te", "gzip")),
        with((":protocol", "websocket")),
    ];
    let mut stream = 1;
    for fields in cases {
        raw.get(stream, &fields).await;
        let reset = raw.next().await.expect("the connection to stay open");
        let got = (reset.kind, reset.stream, reset.code());
        assert_eq!(
            got,
            (RST_STREAM, stream, Reason::PROTOCOL_ERROR),
            "{fields:?}"
        );
        stream += 2;
    }
    raw.get(stream, &GET).await;
    assert_eq!(raw.until(HEADERS).await.unwrap().stream, stream);
    let count = f64::from(stream / 2);
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "malformed_head", count)
        .await;
}

#[tokio::test]
async fn rejects_a_body_that_contradicts_its_content_length() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let mut fields = GET.to_vec();
    fields[0].1 = "POST";
    fields.push(("content-length", "5"));
    for (n, data) in [&b"1234"[..], b"123456"].into_iter().enumerate() {
        let stream = 2 * u32::try_from(n).unwrap() + 1;
        raw.send(&[
            Frame::new(HEADERS, END_HEADERS, stream, &block(&fields)),
            Frame::new(0, END_STREAM, stream, data),
        ])
        .await;
        let reset = raw.until(RST_STREAM).await.unwrap();
        assert_eq!(
            (reset.stream, reset.code()),
            (stream, Reason::PROTOCOL_ERROR)
        );
    }
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "malformed_body", 2.0)
        .await;
    assert_eq!(proxy.metric("http_downstream_rq_refused_total", ""), 2.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_without_streams_times_out() {
    let backend = Backend::with_body("x").await;
    let config = config("", "", &[backend.address]);
    let proxy = TestProxy::start(&format!(
        "{config}---\nkind: Defaults\nname: default\nidle_timeout: 30ms\nhead_timeout: 40ms\n"
    ))
    .await;
    // One client never sends a request; the other is idle after one.
    let mut raw = Raw::connect(proxy.address("edge")).await;
    expect_goaway(&mut raw, Reason::NO_ERROR).await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    raw.get(1, &GET).await;
    expect_goaway(&mut raw, Reason::NO_ERROR).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_incomplete_later_head_ends_the_connection() {
    let backend = Backend::with_body("x").await;
    let config = config("", "", &[backend.address]);
    let proxy = TestProxy::start(&format!(
        "{config}---\nkind: Defaults\nname: default\nidle_timeout: 1h\nhead_timeout: 1s\n"
    ))
    .await;
    let whole = get(5).bytes();
    let to_be_continued = Frame::new(HEADERS, END_STREAM, 5, &block(&GET)).bytes();
    let late = [&whole[..whole.len() - 1], &to_be_continued].map(async |started| {
        let mut raw = Raw::connect(proxy.address("edge")).await;
        raw.send(&[get(1)]).await;
        raw.until(DATA).await.unwrap();
        raw.stream.write_all(started).await.unwrap();
        expect_goaway(&mut raw, Reason::ENHANCE_YOUR_CALM).await;
    });
    // A head that arrived in two pieces earlier must not time out. The response proves that the
    // first piece was read.
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let second = get(3).bytes();
    let (started, rest) = second.split_at(12);
    for piece in [&[&get(1).bytes(), started].concat(), rest] {
        raw.stream.write_all(piece).await.unwrap();
        raw.until(DATA).await.unwrap();
    }
    let [one, other] = late;
    tokio::join!(one, other);
    raw.send(&[get(5)]).await;
    assert_eq!(raw.until(HEADERS).await.unwrap().stream, 5);
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "timeout", 2.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_stalled_stream_times_out() {
    let backend = Backend::with_body("x").await;
    let config = config("", "", &[backend.address]);
    let proxy = TestProxy::start(&format!(
        "{config}---\nkind: Defaults\nname: default\nstream_idle_timeout: 30ms\n"
    ))
    .await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let mut fields = GET.to_vec();
    fields[0].1 = "POST";
    // Send half a body and then stall.
    raw.send(&[
        Frame::new(HEADERS, END_HEADERS, 1, &block(&fields)),
        Frame::new(0, 0, 1, b"half"),
    ])
    .await;
    let head = raw.until(HEADERS).await.unwrap();
    assert_eq!(head.stream, 1);
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "timeout", 1.0)
        .await;
    raw.get(3, &GET).await;
    assert_eq!(raw.until(HEADERS).await.unwrap().stream, 3);
}
