//! TCP listeners: relaying, half-close, failover and draining.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::SockRef;
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, TestProxy, connect_tcp, fresh_address};

fn config(listener: &str, cluster: &str, endpoints: &[SocketAddr]) -> String {
    let endpoints: Vec<String> = endpoints.iter().map(|e| format!("\"{e}\"")).collect();
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: tcp\nto: db\n{listener}\n\
         ---\nkind: Cluster\nname: db\nendpoints: [{}]\n{cluster}\n\
         ---\nkind: Defaults\nname: default\naccess_log: json\n",
        endpoints.join(", ")
    )
}

/// An upstream that reads to the end of the stream, then sends the bytes back reversed.
async fn reversing() -> Backend {
    Backend::raw(|mut stream, _| async move {
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        bytes.reverse();
        stream.write_all(&bytes).await.unwrap();
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_half_close_leaves_the_other_direction_open() {
    let backend = reversing().await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let sent: Vec<u8> = (0..3_000_000_u32).map(|at| (at % 251) as u8).collect();
    let mut stream = connect_tcp(proxy.address("edge")).await;
    stream.write_all(&sent).await.unwrap();
    stream.shutdown().await.unwrap();
    let mut received = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut received)).await;
    read.expect("a response in time").unwrap();
    received.reverse();
    assert!(received == sent, "{} bytes", received.len());
    eventually("a line", || proxy.log.lines().len() == 1).await;
    let line = &proxy.log.lines()[0];
    assert_eq!(
        (&line["protocol"], &line["flags"]),
        (&"TCP".into(), &"-".into())
    );
    assert_eq!(line["bytes_received"].as_u64(), Some(sent.len() as u64));
    assert_eq!(line["bytes_sent"].as_u64(), Some(sent.len() as u64));
}

#[tokio::test]
async fn the_upstream_may_close_first() {
    let backend = Backend::raw(|mut stream, _| async move {
        stream.write_all(b"hello").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        assert_eq!(bytes, b"goodbye");
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut stream = connect_tcp(proxy.address("edge")).await;
    let mut received = Vec::new();
    stream.read_to_end(&mut received).await.unwrap();
    assert_eq!(received, b"hello");
    stream.write_all(b"goodbye").await.unwrap();
    stream.shutdown().await.unwrap();
    eventually("the connection to close", || {
        proxy.metric("http_downstream_cx_active", "") == 0.0
    })
    .await;
}

/// Resets a connection, as a process does that dies with unread data.
fn abort(stream: TcpStream) {
    let linger = SockRef::from(&stream).set_linger(Some(Duration::ZERO));
    linger.unwrap();
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_reset_is_logged_for_its_side_and_forwarded_to_the_other() {
    let (sender, mut ends) = mpsc::channel(1);
    let backend = Backend::raw(move |mut stream, number| {
        let sender = sender.clone();
        async move {
            let mut byte = [0];
            stream.read_exact(&mut byte).await.unwrap();
            stream.write_all(b"x").await.unwrap();
            if number == 0 {
                let end = stream.read(&mut byte).await;
                sender.send(end.is_err()).await.unwrap();
            } else {
                abort(stream);
            }
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut byte = [0];
    let mut client = connect_tcp(proxy.address("edge")).await;
    client.write_all(b"x").await.unwrap();
    client.read_exact(&mut byte).await.unwrap();
    abort(client);
    assert!(ends.recv().await.unwrap(), "the upstream saw a clean close");
    eventually("a line", || proxy.log.lines().len() == 1).await;

    let mut client = connect_tcp(proxy.address("edge")).await;
    client.write_all(b"x").await.unwrap();
    let mut received = Vec::new();
    let read = timeout(TIMEOUT, client.read_to_end(&mut received)).await;
    let end = read.expect("the end of the stream in time");
    assert_eq!(end.unwrap_err().kind(), ErrorKind::ConnectionReset);
    // The client receives everything that the upstream sent.
    assert_eq!(received, b"x");
    eventually("a line", || proxy.log.lines().len() == 2).await;
    let flags: Vec<_> = proxy
        .log
        .lines()
        .iter()
        .map(|line| line["flags"].clone())
        .collect();
    assert_eq!(flags, ["DC", "UC"]);
}

#[tokio::test]
async fn forwards_what_an_upstream_sends_before_it_stops_reading() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut started = [0; 1024];
        stream.read_exact(&mut started).await.unwrap();
        stream.write_all(b"too large").await.unwrap();
        // Closing with unread data sends a reset.
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    for _ in 0..20 {
        let stream = connect_tcp(proxy.address("edge")).await;
        let (mut reader, mut writer) = stream.into_split();
        let sending = tokio::spawn(async move {
            let piece = vec![7; 64 * 1024];
            while writer.write_all(&piece).await.is_ok() {}
        });
        let mut response = [0; 9];
        let read = timeout(TIMEOUT, reader.read_exact(&mut response)).await;
        read.expect("a response in time").unwrap();
        assert_eq!(&response, b"too large");
        sending.abort();
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn logs_a_connection_that_a_drain_closes() {
    let backend = reversing().await;
    let text = config("", "", &[backend.address]);
    let mut proxy = TestProxy::start(&text).await;
    let mut stream = connect_tcp(proxy.address("edge")).await;
    stream.write_all(b"hi").await.unwrap();
    eventually("a connection", || {
        proxy.metric("cluster_upstream_cx_total", "") == 1.0
    })
    .await;
    proxy
        .apply("kind: Defaults\nname: default\naccess_log: json\ndrain_timeout: 20ms\n")
        .await;
    let ended = timeout(TIMEOUT, stream.read(&mut [0])).await;
    assert!(matches!(
        ended.expect("the end of the stream in time"),
        Ok(0) | Err(_)
    ));
    eventually("a line", || proxy.log.lines().len() == 1).await;
    let line = &proxy.log.lines()[0];
    assert_eq!(line["flags"], "LC");
    assert_eq!(line["bytes_received"], 2);
}

#[tokio::test]
async fn skips_a_dead_endpoint() {
    let backend = reversing().await;
    let endpoints = [fresh_address(), backend.address, fresh_address()];
    let proxy = TestProxy::start(&config("", "balance: round_robin", &endpoints)).await;
    for _ in 0..6 {
        let mut stream = connect_tcp(proxy.address("edge")).await;
        stream.write_all(b"abc").await.unwrap();
        stream.shutdown().await.unwrap();
        let mut received = String::new();
        stream.read_to_string(&mut received).await.unwrap();
        assert_eq!(received, "cba");
    }
    assert!(proxy.metric("cluster_upstream_cx_connect_fail_total", "") >= 2.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn without_an_upstream_the_client_is_reset() {
    let dead = fresh_address();
    let proxy = TestProxy::start(&config("", "", &[dead])).await;
    // The reset may arrive before the connect completes.
    if let Ok(mut stream) = TcpStream::connect(proxy.address("edge")).await {
        let read = timeout(TIMEOUT, stream.read(&mut [0; 1])).await.unwrap();
        assert!(read.is_err(), "{read:?}");
    }
    eventually("the flag", || {
        proxy.metric("http_downstream_rq_flags_total", "\"UF\"") == 1.0
    })
    .await;
    eventually("a line", || proxy.log.lines().len() == 1).await;
    let line = &proxy.log.lines()[0];
    assert_eq!(line["cluster"], "db");
    assert_eq!(line["upstream"], dead.to_string());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_idle_timeout_closes_a_connection() {
    let backend = reversing().await;
    let proxy = TestProxy::start(&config("idle_timeout: 1s", "", &[backend.address])).await;
    let mut stream = connect_tcp(proxy.address("edge")).await;
    // The total exceeds the idle timeout but each pause is far shorter, so the connection stays
    // open.
    for _ in 0..12 {
        stream.write_all(b"x").await.unwrap();
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let silent = || proxy.metric("http_downstream_rq_flags_total", "\"SI\"");
    assert_eq!(silent(), 0.0, "the connection is still open");
    let read = timeout(TIMEOUT, stream.read(&mut [0; 1])).await.unwrap();
    assert!(matches!(read, Ok(0) | Err(_)));
    eventually("the flag", || silent() == 1.0).await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_drains_when_its_listener_no_longer_routes_to_its_cluster() {
    let backend = Backend::raw(|mut stream, _| async move {
        let mut bytes = [0; 64];
        while let Ok(count @ 1..) = stream.read(&mut bytes).await {
            stream.write_all(&bytes[..count]).await.unwrap();
        }
    })
    .await;
    let before = config("", "", &[backend.address]);
    let mut proxy = TestProxy::start(&before).await;
    let mut stream = connect_tcp(proxy.address("edge")).await;
    let mut echoed = [0; 2];
    stream.write_all(b"hi").await.unwrap();
    stream.read_exact(&mut echoed).await.unwrap();

    let cluster = format!(
        "---\nkind: Cluster\nname: new\nendpoints: ['{}']\n",
        backend.address
    );
    let moved = format!("{}{cluster}", before.replace("to: db", "to: new"));
    // The drain is long enough for any machine, and is cancelled before it ends.
    proxy
        .apply(&moved.replace("access_log: json", "drain_timeout: 1h"))
        .await;
    proxy.apply(&before).await;
    stream.write_all(b"ho").await.unwrap();
    stream.read_exact(&mut echoed).await.unwrap();
    assert_eq!(&echoed, b"ho");

    proxy
        .apply(&moved.replace("access_log: json", "access_log: json\ndrain_timeout: 20ms"))
        .await;
    let ended = timeout(TIMEOUT, stream.read(&mut echoed)).await;
    assert!(matches!(
        ended.expect("the end of the stream in time"),
        Ok(0) | Err(_)
    ));
    eventually("a line", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["flags"], "LC");
    // New connections follow the new config.
    let mut stream = connect_tcp(proxy.address("edge")).await;
    stream.write_all(b"hi").await.unwrap();
    stream.read_exact(&mut echoed).await.unwrap();
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn restoring_a_listener_cancels_the_drain_of_its_connections() {
    let backend = reversing().await;
    let at = |address: SocketAddr, drain: &str| {
        config("", "", &[backend.address])
            .replace("EDGE", &address.to_string())
            .replace("access_log: json", &format!("drain_timeout: {drain}"))
    };
    let (initial, moved_to) = (fresh_address(), fresh_address());
    let mut proxy = TestProxy::start(&at(initial, "2s")).await;
    let mut stream = connect_tcp(initial).await;
    stream.write_all(b"one").await.unwrap();
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy.apply(&at(moved_to, "2s")).await;
    let mut witness = connect_tcp(moved_to).await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 2.0)
        .await;
    // The drain at `there` starts later than the one at `here` did, and is never cancelled.
    proxy.apply(&at(initial, "2500ms")).await;
    let ended = timeout(TIMEOUT, witness.read(&mut [0])).await;
    assert!(matches!(
        ended.expect("the end of the stream in time"),
        Ok(0) | Err(_)
    ));
    stream.shutdown().await.unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    assert_eq!(response, "eno");
}
