//! Irregular but harmless responses from real servers, and when their connections are reused.

use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use crate::harness::{Backend, TestProxy, config, ok, read_head};

const GET: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

fn connections(backend: &Backend) -> Vec<usize> {
    backend.seen().iter().map(|seen| seen.connection).collect()
}

#[tokio::test]
async fn irregular_responses_are_forwarded_with_clean_framing() {
    const CHUNKED: &str = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n";
    const CHUNKS: &str = "2\r\nhi\r\n0\r\n\r\n";
    let signed = format!("1;signature={}\r\n", "a".repeat(3000));
    let cases = [
        (format!("{CHUNKED}2   \r\nhi\r\n0\t \r\n\r\n"), true),
        (format!("{CHUNKED}   2\r\nhi\r\n 0\r\n\r\n"), true),
        (
            format!("{CHUNKED}00000000000000000002\r\nhi\r\n0000\r\n\r\n"),
            true,
        ),
        (format!("{CHUNKED}2\nhi\n0\n\n"), true),
        (format!("{CHUNKED}2\nhi\n0\nx-sum: 1\n\n"), true),
        (
            format!("{CHUNKED}{signed}h\r\n{signed}i\r\n0\r\n\r\n"),
            true,
        ),
        (
            format!(
                "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\nTransfer-Encoding: Chunked\r\n\r\n{CHUNKS}"
            ),
            true,
        ),
        (
            format!("HTTP/1.0 200 OK\r\ntransfer-encoding: chunked\r\n\r\n{CHUNKS}"),
            false,
        ),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding: identity\r\ncontent-length: 2\r\n\r\nhi".into(),
            true,
        ),
        (
            "HTTP/1.1 200 OK\r\ncontent-length: 2, 02\r\n\r\nhi".into(),
            true,
        ),
        (
            "HTTP/1.1  200  OK\r\ncontent-length: 2\r\n\r\nhi".into(),
            true,
        ),
        (
            "HTTP/1.1 999 Denied\r\ncontent-length: 2\r\n\r\nhi".into(),
            true,
        ),
        (
            "HTTP/1.1 200 OK\r\ncontent-length : 2\r\n\r\nhi".into(),
            false,
        ),
    ];
    for (sent, is_reused) in cases {
        let bytes = sent.clone().into_bytes();
        let backend = Backend::http(move |_| bytes.clone()).await;
        let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        for _ in 0..2 {
            client.send(GET).await;
            // The test client reads strictly.
            let response = client.response().await;
            assert_eq!(response.text(), "hi", "{sent:?}");
            let framings =
                ["content-length", "transfer-encoding"].map(|it| response.header(it).len());
            assert_eq!(framings[0] + framings[1], 1, "{sent:?}");
        }
        assert_eq!(
            connections(&backend),
            [0, usize::from(!is_reused)],
            "{sent:?}"
        );
    }
}

/// `tests/system/run old-upstreams` has the long list.
#[tokio::test]
async fn a_head_is_repaired_unless_that_could_change_its_framing() {
    for (start, value) in [
        ("HTTP/1.2\t0200\tO\x01K\r\nx-a: a\x01b\0", Some("a b")),
        ("HTTP/1.1 200 OK\r\nx-a: a\r\ntransfer-encoding:", Some("a")),
        ("HTTP/1.1 200 OK\r\nx-a: a\rcontent-length: 1", None),
        ("HTTP/1.1 200 OK\rcontent-length: 1", None),
        (
            "HTTP/1.1 200 OK\r\ntransfer-encoding:\r\n \x0bchunked",
            None,
        ),
        ("HTTP/1.1 200 OK\r\ntransfer-encoding\x01: chunked", None),
    ] {
        let sent = format!("{start}\r\ncontent-length: 2\r\n\r\nhi");
        let backend = Backend::http(move |_| sent.clone().into_bytes()).await;
        let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let response = proxy.get("/").await;
        assert_eq!(response.status, value.map_or(502, |_| 200), "{start:?}");
        assert_eq!(response.header("x-a"), value.as_slice(), "{start:?}");
    }
}

#[tokio::test]
async fn a_folded_header_is_unfolded() {
    let sent = b"HTTP/1.1 200 OK\r\nx-policy: a;\r\n \t b;\n\tc\r\ncontent-length: 0\r\n\r\n";
    let backend = Backend::http(|_| sent.to_vec()).await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    assert_eq!(proxy.get("/").await.header("x-policy"), ["a; b; c"]);
}

#[tokio::test]
async fn a_close_ends_a_chunked_response_only_right_after_the_last_chunk() {
    for (end, is_whole) in [
        ("0\r\n", true),
        ("", false),
        ("0", false),
        ("0\r\nx-sum: 1", false),
    ] {
        let backend = Backend::raw(move |mut stream, _| async move {
            read_head(&mut stream, &mut Vec::new()).await;
            let sent =
                format!("HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n{end}");
            stream.write_all(sent.as_bytes()).await.unwrap();
        })
        .await;
        let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let mut client = proxy.connect().await;
        client.send(GET).await;
        assert_eq!(client.try_response().await.is_some(), is_whole, "{end:?}");
    }
}

#[tokio::test]
async fn many_cookies_pass_by_default() {
    let fields = "set-cookie: a=1\r\n".repeat(120);
    let sent = format!("HTTP/1.1 200 OK\r\n{fields}content-length: 0\r\n\r\n");
    let backend = Backend::http(move |_| sent.clone().into_bytes()).await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    assert_eq!(proxy.get("/").await.header("set-cookie").len(), 120);
}

#[tokio::test]
async fn a_large_response_head_names_its_limit_is_not_retried_and_can_be_allowed() {
    for (fields, setting, raised) in [
        (
            "set-cookie: a=1\r\n".repeat(1000),
            "max_response_headers",
            "1001",
        ),
        (
            format!("set-cookie: {}\r\n", "a".repeat(70_000)),
            "max_response_head_size",
            "128KiB",
        ),
    ] {
        let cookies = fields.lines().count();
        let sent = format!("HTTP/1.1 200 OK\r\n{fields}content-length: 0\r\n\r\n");
        let backend = Backend::http(move |_| sent.clone().into_bytes()).await;
        let mut proxy = TestProxy::start(&config("", "", &[backend.address])).await;
        let refused = proxy.get("/").await;
        assert_eq!((refused.status, backend.seen().len()), (502, 1));
        assert!(refused.text().contains(setting), "{}", refused.text());
        proxy
            .apply(&config(
                "",
                &format!("{setting}: {raised}"),
                &[backend.address],
            ))
            .await;
        assert_eq!(proxy.get("/").await.header("set-cookie").len(), cookies);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_is_not_reused_past_its_idle_timeout_or_the_announced_one() {
    for (cluster, announced, pause, is_reused) in [
        ("idle_timeout: 20ms", "", 40, false),
        ("", "keep-alive: timeout=0\r\n", 0, false),
        ("", "keep-alive: timeout=1, max=100\r\n", 510, false),
        ("", "keep-alive: timeout=600\r\n", 0, true),
    ] {
        let sent = String::from_utf8(ok("hi")).unwrap();
        let sent = sent.replace("content-length", &format!("{announced}content-length"));
        let backend = Backend::http(move |_| sent.clone().into_bytes()).await;
        let proxy = TestProxy::start(&config("", cluster, &[backend.address])).await;
        let mut client = proxy.connect().await;
        client.send(GET).await;
        client.response().await;
        // The pause is the input here; a longer one gives the same result.
        sleep(Duration::from_millis(pause)).await;
        client.send(GET).await;
        client.response().await;
        let expected = [0, usize::from(!is_reused)];
        assert_eq!(connections(&backend), expected, "{cluster}{announced}");
    }
}
