//! Invalid, slow and excessive input from HTTP/3 clients.

use h3::error::Code;
use quinn::{ReadError, ReadToEndError, RecvStream};
use tokio::net::UdpSocket;

use super::Site;
use super::client::{endpoint, in_time};
use crate::harness::Backend;
use crate::http2::request_to;

/// `POST https://a/` in QPACK.
const POST: &[u8] = b"\0\0\xd4\xd7\xc1\x50\x01a";

fn frame(kind: u8, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32 | (1 << 31)).to_be_bytes();
    [&[kind][..], &length, payload].concat()
}

fn post(fields: &[u8], rest: &[u8]) -> Vec<u8> {
    [&frame(1, &[POST, fields].concat()), rest].concat()
}

async fn reset_code(mut stream: RecvStream) -> u64 {
    match in_time(stream.read_to_end(4096)).await {
        Err(ReadToEndError::Read(ReadError::Reset(code))) => code.into(),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn an_invalid_request_fails_only_its_stream() {
    let mut site = Site::start("").await;
    let client = site.connect().await;
    for request in [
        // A second path, an upper-case name, a line break, and a connection-specific field.
        post(b"\xc1", b""),
        post(b"\x21A\x01b", b""),
        post(b"\x21a\x03b\nc", b""),
        post(b"\x22te\x04gzip", b""),
        // Less and more than the content-length, and trailers with a path.
        post(b"\x54\x012", &frame(0, b"a")),
        post(b"\x54\x012", &frame(0, b"abc")),
        post(b"", &frame(1, b"\0\0\xc1")),
    ] {
        let (_, response) = client.raw(&request).await.unwrap();
        assert_eq!(
            Code::H3_MESSAGE_ERROR,
            reset_code(response).await,
            "{request:?}"
        );
    }
    assert!(site.plain.seen().is_empty());
    for (request, expected) in [
        // Two bytes expand to a field of 108.
        (post(&b"\xff\x16".repeat(5000), b""), "431"),
        (frame(1, &vec![0; 300_000]), "431"),
        (
            [frame(0x21, &vec![0; 300_000]), post(b"", b"")].concat(),
            "plain",
        ),
    ] {
        let (_, mut response) = client.raw(&request).await.unwrap();
        let response = in_time(response.read_to_end(4096)).await.unwrap();
        assert!(String::from_utf8_lossy(&response).contains(expected));
    }

    site.change(
        "http3:",
        "head_timeout: 1s, stream_idle_timeout: 1s, http3:",
    )
    .await
    .unwrap();
    let mut unread = client.start(request_to("GET", "/large")).await.unwrap();
    unread.finish().await.unwrap();
    let (_open, response) = client.raw(b"\x01\x20\0").await.unwrap();
    assert_eq!(Code::H3_REQUEST_REJECTED, reset_code(response).await);
    site.proxy
        .wait_for_metric("http_downstream_rq_active", "", 0.0)
        .await;
    assert_eq!(client.get("/local").await.status, 200);
}

#[tokio::test]
async fn violations_and_floods_close_the_connection() {
    let site = Site::start("http2: {initial_stream_window_size: 64KiB}").await;
    for (request, code) in [
        (frame(0, b"a"), Code::H3_FRAME_UNEXPECTED),
        (post(b"", &frame(4, b"")), Code::H3_FRAME_UNEXPECTED),
        (post(b"", b"\0\x05a"), Code::H3_FRAME_ERROR),
        (post(b"\x80", b""), Code::QPACK_DECOMPRESSION_FAILED),
        (frame(4, &[0; 2000]), Code::H3_EXCESSIVE_LOAD),
    ] {
        let client = site.connect().await;
        let (_, _response) = client.raw(&request).await.unwrap();
        assert_eq!(code, client.close_code().await);
    }
    site.proxy
        .wait_for_metric("http_downstream_rq_refused_total", "http3", 5.0)
        .await;

    let client = site.connect().await;
    let mut second_control = client.quic.open_uni().await.unwrap();
    second_control.write_all(&[0]).await.unwrap();
    assert_eq!(Code::H3_STREAM_CREATION_ERROR, client.close_code().await);

    let (client, mut open) = (site.connect().await, Vec::new());
    for _ in 0..14 {
        open.push(client.raw(&frame(1, &vec![0; 100_000])[..100_000]).await);
    }
    assert_eq!(Code::H3_EXCESSIVE_LOAD, client.close_code().await);

    let client = site.connect().await;
    in_time(async {
        while let Some((mut send, _)) = client.raw(b"").await {
            let _ = send.reset(0_u8.into());
        }
    })
    .await;
    assert_eq!(Code::H3_EXCESSIVE_LOAD, client.close_code().await);
}

#[tokio::test]
async fn only_validated_addresses_count_against_limits() {
    let mut site = Site::start("connections_per_client: {max: 1}").await;
    let edge = site
        .change("tls: {", "tls: {handshake_timeout: 1m, ")
        .await
        .unwrap();
    // The relay passes on first packets, and drops the responses.
    let relay = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let out = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    let (silent, mut datagram) = (endpoint(site.ca.client(None)), [0; 1500]);
    let mut pending = Vec::new();
    let retries = || site.proxy.metric("listener_quic_retries_total", "");
    while retries() == 0.0 {
        assert!(pending.len() < 5000);
        pending.push(silent.connect(relay.local_addr().unwrap(), "a"));
        in_time(relay.readable()).await.unwrap();
        while let Ok(count) = relay.try_recv(&mut datagram) {
            out.send_to(&datagram[..count], edge).unwrap();
        }
    }
    // From the same address, so that it reaches the same worker and gets a Retry.
    let honest = endpoint(site.ca.client(None));
    honest.rebind(out).unwrap();
    let _first = in_time(honest.connect(edge, "a").unwrap()).await.unwrap();
    site.proxy
        .wait_for_metric("http_downstream_cx_active", "", 1.0)
        .await;
    in_time(honest.connect(edge, "a").unwrap())
        .await
        .unwrap_err();
    site.assert_refuses().await;
}

#[tokio::test]
async fn stalled_uploads_do_not_block_their_connection() {
    let busy = Backend::raw(|socket, _| async {
        let (mut connection, mut unread) =
            (h2::server::handshake(socket).await.unwrap(), Vec::new());
        while let Some(Ok(request)) = connection.accept().await {
            unread.push(request);
        }
    })
    .await;
    let mut site = Site::start("http2: {initial_stream_window_size: 64KiB}").await;
    site.yaml += &format!(
        "---\n{{kind: Cluster, name: busy, http: h2, endpoints: ['{}']}}",
        busy.address
    );
    site.change("to: echo", "to: busy").await.unwrap();
    let (client, mut uploads) = (site.connect().await, Vec::new());
    // Each fits its stream's window. Together they are three times the connection's.
    for _ in 0..12 {
        let mut upload = client.start(request_to("POST", "/echo")).await.unwrap();
        in_time(upload.send_data(vec![0; 250_000].into()))
            .await
            .unwrap();
        uploads.push(upload);
    }
    assert_eq!(client.get("/local").await.status, 200);
    site.proxy
        .wait_for_metric("http_downstream_rq_active", "", 12.0)
        .await;
}
