//! HTTP/2 protocol violations: whether the stream or the connection ends, and with which error
//! code.

use h2::Reason;
use testkit::eventually;

use crate::harness::{Backend, TestProxy, config};
use crate::http2::{
    ACK, CONTINUATION, Client, DATA, END_HEADERS, END_STREAM, Frame, GET, GOAWAY, HEADERS, PING,
    RST_STREAM, Raw, SETTINGS, WINDOW_UPDATE, block, block_frames, packed, read_response,
    request_to,
};

const PRIORITY: u8 = 2;
const PUSH_PROMISE: u8 = 5;
const PADDED: u8 = 8;
const WITH_PRIORITY: u8 = 0x20;
const COMPLETE: u8 = END_STREAM | END_HEADERS;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Frame {
    Frame::new(kind, flags, stream, payload)
}

fn setting(id: u8, value: u32) -> Frame {
    let payload = [&[0, id][..], &value.to_be_bytes()].concat();
    frame(SETTINGS, 0, 0, &payload)
}

/// A GET request with these bytes appended to its header block.
fn get_followed_by(bytes: &[u8]) -> Frame {
    frame(HEADERS, COMPLETE, 1, &[&block(&GET), bytes].concat())
}

/// A POST request whose stream stays open.
fn open_post() -> Frame {
    let mut fields = GET.to_vec();
    fields[0].1 = "POST";
    frame(HEADERS, END_HEADERS, 1, &block(&fields))
}

async fn start_proxy() -> (TestProxy, Backend) {
    let backend = Backend::with_body("x").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    (proxy, backend)
}

/// A connection error: its section of RFC 9113, the expected code, and the frames that cause it.
type Case = (&'static str, Reason, Vec<Frame>);

fn case(name: &'static str, reason: Reason, frame: Frame) -> Case {
    (name, reason, vec![frame])
}

fn field_block_errors() -> Vec<Case> {
    let reason = Reason::COMPRESSION_ERROR;
    let padding = get_followed_by(&[0, 1, b'a', 0x82, 0xff, 0xff]);
    vec![
        case("4.3 no such field", reason, get_followed_by(&[0xff, 0x20])),
        case("4.3 field 0", reason, get_followed_by(&[0x80])),
        case("4.3 truncated", reason, get_followed_by(&[0, 5, b'a'])),
        case("4.3 bad padding", reason, padding),
        case("4.3 late table size", reason, get_followed_by(&[0x20])),
    ]
}

fn frame_size_errors() -> Vec<Case> {
    let reason = Reason::FRAME_SIZE_ERROR;
    let too_large = frame(DATA, 0, 1, &[0; 16_385]);
    let priority = frame(HEADERS, COMPLETE | WITH_PRIORITY, 1, &[0; 3]);
    let padded = vec![open_post(), frame(DATA, PADDED, 1, &[])];
    vec![
        case("4.2 too large", reason, too_large),
        ("6.1 no length of padding", reason, padded),
        case("6.2 half a priority", reason, priority),
        case("6.3", reason, frame(PRIORITY, 0, 1, &[0; 4])),
        case("6.4", reason, frame(RST_STREAM, 0, 1, &[0; 3])),
        case("6.5", reason, frame(SETTINGS, 0, 0, &[0; 5])),
        case(
            "6.5 more than ACK",
            reason,
            frame(SETTINGS, ACK, 0, &[0; 6]),
        ),
        case("6.7", reason, frame(PING, 0, 0, &[0; 7])),
        case("6.8", reason, frame(GOAWAY, 0, 0, &[0; 7])),
        case("6.9", reason, frame(WINDOW_UPDATE, 0, 0, &[0; 3])),
    ]
}

fn flow_control_errors() -> Vec<Case> {
    let reason = Reason::FLOW_CONTROL_ERROR;
    let more = frame(WINDOW_UPDATE, 0, 0, &[0x7f, 0xff, 0xff, 0xff]);
    vec![
        case("6.5.2 initial", reason, setting(4, 1 << 31)),
        case("6.9.1 overflow", reason, more),
    ]
}

fn protocol_errors() -> Vec<Case> {
    let reason = Reason::PROTOCOL_ERROR;
    let get = block(&GET);
    let padded = vec![open_post(), frame(DATA, PADDED, 1, &[9, 0])];
    let between = vec![
        frame(HEADERS, END_STREAM, 1, &get),
        frame(PING, 0, 0, &[0; 8]),
    ];
    vec![
        case(
            "5.1 DATA on an idle stream",
            reason,
            frame(DATA, 0, 1, b"x"),
        ),
        case(
            "5.1.1 even stream",
            reason,
            frame(HEADERS, COMPLETE, 2, &get),
        ),
        case("6.1 stream 0", reason, frame(DATA, 0, 0, b"x")),
        ("6.1 padding above length", reason, padded),
        case("6.2 stream 0", reason, frame(HEADERS, COMPLETE, 0, &get)),
        ("6.2 another frame within a head", reason, between),
        case("6.3 stream 0", reason, frame(PRIORITY, 0, 0, &[0; 5])),
        case(
            "6.4 on an idle stream",
            reason,
            frame(RST_STREAM, 0, 1, &[0; 4]),
        ),
        case("6.5 on a stream", reason, frame(SETTINGS, 0, 1, &[])),
        case("6.5.2 push", reason, setting(2, 2)),
        case("6.5.2 frame size", reason, setting(5, 1)),
        case("6.6", reason, frame(PUSH_PROMISE, END_HEADERS, 1, &[0; 8])),
        case("6.7 on a stream", reason, frame(PING, 0, 1, &[0; 8])),
        case("6.8 on a stream", reason, frame(GOAWAY, 0, 1, &[0; 8])),
        case(
            "6.9 zero increment",
            reason,
            frame(WINDOW_UPDATE, 0, 0, &[0; 4]),
        ),
        case("6.10", reason, frame(CONTINUATION, END_HEADERS, 1, &[])),
    ]
}

#[tokio::test]
async fn a_connection_error_ends_the_connection_with_its_code() {
    let (proxy, _backend) = start_proxy().await;
    let cases = [
        field_block_errors(),
        frame_size_errors(),
        flow_control_errors(),
        protocol_errors(),
    ]
    .concat();
    for (name, reason, frames) in &cases {
        let mut raw = Raw::connect(proxy.address("edge")).await;
        raw.send(frames).await;
        let goaway = raw.until(GOAWAY).await.expect(name);
        assert_eq!(goaway.code(), *reason, "{name}");
    }
    let count = f64::from(u32::try_from(cases.len()).unwrap());
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "http2", count)
        .await;
}

#[tokio::test]
async fn a_stream_error_resets_only_the_stream() {
    let (proxy, _backend) = start_proxy().await;
    let trailers = |fields| frame(HEADERS, COMPLETE, 1, &block(fields));
    let one_field = |size| block_frames(1, END_STREAM, &block(&[("a", &"x".repeat(size))]));
    let cases = [
        (
            "6.9 zero increment",
            vec![frame(WINDOW_UPDATE, 0, 1, &[0; 4])],
        ),
        ("8.1 pseudo-header", vec![trailers(&[(":path", "/")])]),
        ("8.2.1 a quote in a name", vec![trailers(&[("a\"", "b")])]),
        (
            "8.1 no end",
            vec![frame(HEADERS, END_HEADERS, 1, &block(&[("a", "b")]))],
        ),
        (
            "10.5.1 too many fields",
            vec![frame(HEADERS, COMPLETE, 1, &packed(50))],
        ),
        ("10.5.1 a field above our limit", one_field(70_000)),
        ("10.5.1 a field that the decoder drops", one_field(200_000)),
    ];
    for (name, frames) in cases {
        let mut raw = Raw::connect(proxy.address("edge")).await;
        raw.send(&[open_post()]).await;
        raw.send(&frames).await;
        let reset = raw.until(RST_STREAM).await.expect(name);
        assert_eq!((reset.stream, reset.code()), (1, Reason::PROTOCOL_ERROR));
        raw.get(3, &GET).await;
        assert_eq!(raw.until(HEADERS).await.expect(name).stream, 3);
    }
}

#[tokio::test]
async fn a_frame_after_the_end_of_a_request_resets_only_its_stream() {
    let (proxy, _backend) = start_proxy().await;
    for more in [
        frame(DATA, END_STREAM, 1, b"x"),
        frame(HEADERS, COMPLETE, 1, &block(&[("a", "b")])),
    ] {
        let mut raw = Raw::connect(proxy.address("edge")).await;
        raw.send(&[get_followed_by(&[]), more]).await;
        let reset = raw.until(RST_STREAM).await.expect("a reset");
        assert_eq!((reset.stream, reset.code()), (1, Reason::STREAM_CLOSED));
        raw.get(3, &GET).await;
        assert_eq!(raw.until(HEADERS).await.expect("a response").stream, 3);
    }
}

#[tokio::test]
async fn a_forbidden_field_resets_its_stream_wherever_the_head_is_split() {
    let (proxy, backend) = start_proxy().await;
    let forbidden = [
        ("transfer-encoding", "evil"),
        ("upgrade", "evil"),
        (":path", "/evil"),
        ("a\"", "evil"),
    ];
    for field in forbidden {
        let head = [block(&GET), block(&[field, ("a", "b")])].concat();
        for at in block(&GET).len()..=head.len() {
            let mut raw = Raw::connect(proxy.address("edge")).await;
            let (first, rest) = head.split_at(at);
            raw.send(&[
                frame(HEADERS, END_STREAM, 1, first),
                frame(CONTINUATION, END_HEADERS, 1, rest),
            ])
            .await;
            let reset = raw.next().await.expect("a frame");
            let expected = (RST_STREAM, Reason::PROTOCOL_ERROR);
            assert_eq!((reset.kind, reset.code()), expected, "{field:?} {at}");
        }
    }
    assert!(backend.seen().is_empty());
}

/// Neither is a valid URI, but browsers send the one and gRPC clients the other.
#[tokio::test]
async fn accepts_raw_quotes_in_a_target_and_a_list_of_addresses_as_authority() {
    let (proxy, backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let authority = (":authority", "127.0.0.1:1,127.0.0.1:2");
    raw.get(1, &[GET[0], GET[1], authority, (":path", "/a\"?q=\"<b>\"")])
        .await;
    assert_eq!(raw.until(DATA).await.unwrap().payload, b"x");
    let head = &backend.seen()[0].head;
    assert!(
        head.starts_with("GET /a\"?q=\"<b>\" HTTP/1.1\r\nhost: 127.0.0.1:1\r\n"),
        "{head}"
    );
}

/// The response is complete, whatever the upstream sends afterwards.
#[tokio::test]
async fn upstream_frames_after_end_stream_do_not_truncate_the_response() {
    let body = vec![b'x'; 16_000];
    let sent = body.clone();
    let backend = Backend::raw(move |stream, _| {
        let sent = sent.clone();
        async move {
            let mut raw = Raw::accept(stream).await;
            while let Some(request) = raw.until(HEADERS).await {
                let stream = request.stream;
                raw.send(&[
                    frame(HEADERS, END_HEADERS, stream, &block(&[(":status", "200")])),
                    frame(DATA, END_STREAM, stream, &sent),
                    frame(DATA, END_STREAM, stream, b"more"),
                ])
                .await;
            }
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let client = Client::connect(proxy.address("edge")).await;
    for _ in 0..20 {
        assert_eq!(client.get("/").await.body, body);
    }
}

#[tokio::test]
async fn rejects_and_counts_an_oversized_target_of_any_length() {
    let (proxy, backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let cases = [
        (1, 20_000, "target_too_long", 1.0),
        (3, 70_000, "target_too_long", 2.0),
        (5, 200_000, "head_too_large", 1.0),
    ];
    for (stream, length, reason, count) in cases {
        let path = format!("/{}", "a".repeat(length));
        let mut fields = GET.to_vec();
        fields[3].1 = &path;
        raw.send(&block_frames(stream, END_STREAM, &block(&fields)))
            .await;
        assert_eq!(raw.until(HEADERS).await.expect(reason).stream, stream);
        proxy
            .wait_for_metric("http_downstream_rq_refused_total", reason, count)
            .await;
    }
    assert_eq!(proxy.metric("http_downstream_rq_refused_total", ""), 3.0);
    assert!(backend.seen().is_empty());
}

const LOGGED: &str = "---\nkind: Defaults\naccess_log: json\n";

/// An upstream that accepts connections and never sends anything.
async fn silent() -> Backend {
    Backend::raw(|stream, _| async move {
        let _open = stream;
        std::future::pending::<()>().await;
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_error_after_an_unread_body_is_logged_as_a_downstream_protocol_error() {
    let backend = silent().await;
    let cluster = "http: h2\nconnect_timeout: 1m";
    let proxy = TestProxy::start(&(config("", cluster, &[backend.address]) + LOGGED)).await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    // Only one request is sent until the upstream advertises its stream limit. The other waits with
    // its body.
    raw.send(&[frame(HEADERS, COMPLETE, 1, &block(&GET))]).await;
    raw.send(&[Frame {
        stream: 3,
        ..open_post()
    }])
    .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_pending_active", "", 1.0)
        .await;
    let trailers = frame(HEADERS, COMPLETE, 3, &block(&GET));
    raw.send(&[frame(DATA, 0, 3, b"x"), trailers]).await;
    raw.until(RST_STREAM).await.expect("a reset");
    eventually("the log", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["flags"], "DPE");
}

/// The proxy ended these requests, so they must not be logged as client disconnects.
#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_ended_by_a_client_error_are_logged_as_a_downstream_protocol_error() {
    let backend = silent().await;
    let proxy = TestProxy::start(&(config("", "", &[backend.address]) + LOGGED)).await;
    let whole = || frame(HEADERS, COMPLETE, 1, &block(&GET));
    let connection_error = || (frame(PING, 0, 0, &[0; 7]), GOAWAY);
    let overflow = frame(WINDOW_UPDATE, 0, 1, &[0x7f, 0xff, 0xff, 0xff]);
    let stream_error = (overflow, RST_STREAM);
    let cases = [
        (whole(), connection_error()),
        (open_post(), connection_error()),
        (whole(), stream_error),
        (whole(), (frame(DATA, END_STREAM, 1, b"x"), RST_STREAM)),
    ];
    for (request, (bad_frame, expected_kind)) in cases {
        let mut raw = Raw::connect(proxy.address("edge")).await;
        raw.send(&[request]).await;
        proxy
            .wait_for_metric("http_downstream_rq_active", "", 1.0)
            .await;
        raw.send(&[bad_frame]).await;
        raw.until(expected_kind).await.expect("a GOAWAY or a reset");
        proxy
            .wait_for_metric("http_downstream_rq_active", "", 0.0)
            .await;
    }
    eventually("the log", || proxy.log.lines().len() == 4).await;
    for line in proxy.log.lines() {
        assert_eq!(
            (&line["flags"], &line["status"]),
            (&"DPE".into(), &0.into())
        );
    }
}

/// RFC 7540, 5.3.1 requires this.
#[tokio::test]
async fn a_stream_that_depends_on_itself_is_reset() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let head = [&[0, 0, 0, 1, 0][..], &block(&GET)].concat();
    raw.send(&[frame(HEADERS, COMPLETE | WITH_PRIORITY, 1, &head)])
        .await;
    let reset = raw.until(RST_STREAM).await.expect("a reset");
    assert_eq!((reset.stream, reset.code()), (1, Reason::PROTOCOL_ERROR));
    raw.get(3, &GET).await;
    assert_eq!(raw.until(HEADERS).await.expect("a response").stream, 3);
}

/// A proxy whose upstream responds with these blocks around one byte of data.
async fn responding(head: Vec<u8>, trailers: Vec<u8>, cluster: &str) -> (TestProxy, Backend) {
    let backend = Backend::raw(move |stream, _| {
        let head = [block(&[(":status", "200")]), head.clone()].concat();
        let trailers = trailers.clone();
        async move {
            let mut raw = Raw::accept(stream).await;
            while let Some(Frame { stream, .. }) = raw.until(HEADERS).await {
                raw.send(&block_frames(stream, 0, &head)).await;
                raw.send(&[frame(DATA, 0, stream, b"x")]).await;
                raw.send(&block_frames(stream, END_STREAM, &trailers)).await;
            }
        }
    })
    .await;
    let cluster = format!("http: h2\n{cluster}");
    let proxy = TestProxy::start(&config("", &cluster, &[backend.address])).await;
    (proxy, backend)
}

/// Otherwise the client would take a response with missing trailers for a complete one.
#[tokio::test]
async fn a_response_with_invalid_trailers_is_aborted() {
    let cases = [
        block(&[("connection", "close")]),
        block(&[("a\"", "b")]),
        block(&[(":status", "200")]),
        packed(20),
        packed(60),
        block(&[("a", &"x".repeat(210_000))]),
    ];
    for (number, trailers) in cases.into_iter().enumerate() {
        let (proxy, _backend) = responding(Vec::new(), trailers, "").await;
        let client = Client::connect(proxy.address("edge")).await;
        let (response, _) = client.start(request_to("GET", "/"), true).await;
        // It is a 502 if the stream was reset before the head was taken.
        let result = read_response(response).await;
        assert!(!result.is_ok_and(|it| it.status != 502), "{number}");
    }
}

#[tokio::test]
async fn a_quote_in_a_response_field_name_is_a_bad_gateway() {
    let (proxy, _backend) = responding(block(&[("a\"", "b")]), block(&[("a", "b")]), "").await;
    assert_eq!(proxy.get("/").await.status, 502);
}

/// Surrounding whitespace is not part of a field value, but gRPC error messages often have it.
#[tokio::test]
async fn trims_whitespace_around_response_field_values() {
    let backend = Backend::raw(|stream, _| async move {
        let mut raw = Raw::accept(stream).await;
        while let Some(request) = raw.until(HEADERS).await {
            let head = block(&[(":status", "200"), ("a", " b\t")]);
            let trailers = block(&[("grpc-status", "5"), ("grpc-message", "no record for: ")]);
            raw.send(&[
                frame(HEADERS, END_HEADERS, request.stream, &head),
                frame(HEADERS, COMPLETE, request.stream, &trailers),
            ])
            .await;
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "http: h2", &[backend.address])).await;
    let client = Client::connect(proxy.address("edge")).await;
    let (response, _) = client.start(request_to("GET", "/"), true).await;
    let reply = read_response(response).await.unwrap();
    assert_eq!(
        (reply.status, &reply.headers["a"]),
        (200.try_into().unwrap(), &"b".parse().unwrap())
    );
    assert_eq!(reply.trailers.unwrap()["grpc-message"], "no record for:");
}

#[tokio::test]
async fn rejects_and_counts_too_many_request_fields() {
    let (proxy, _backend) = start_proxy().await;
    let mut raw = Raw::connect(proxy.address("edge")).await;
    raw.send(&[get_followed_by(&packed(50))]).await;
    raw.until(HEADERS).await.expect("a response");
    proxy
        .wait_for_metric("http_downstream_rq_refused_total", "head_too_large", 1.0)
        .await;
    raw.get(3, &GET).await;
    assert_eq!(raw.until(HEADERS).await.expect("another").stream, 3);
}
