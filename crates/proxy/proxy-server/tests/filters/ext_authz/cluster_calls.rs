//! Tests of a filter's calls to a cluster, which `ext_authz` and plugins share.

use std::future::pending;
use std::net::SocketAddr;

use proxy_server::ProxyOptions;
use socket2::SockRef;
use tokio::io::AsyncWriteExt as _;
use tokio::net::{TcpListener, TcpSocket};
use tokio::time::Instant;

use super::config;
use crate::harness::{Backend, TIMEOUT, ok, read_request, status};
use crate::pki::Authority;
use crate::support::{Gateway, Protocol, Server};

const AUTHZ: &str = "cluster=\"default/authz\"";

/// A gateway with one worker, and so one pool, whose checks go to `endpoints`.
async fn gateway(endpoints: &[SocketAddr], cluster: &str) -> Gateway {
    let endpoints: Vec<_> = endpoints.iter().map(ToString::to_string).collect();
    let cluster = format!("endpoints: {endpoints:?}, balance: round_robin, {cluster}");
    let config = config(
        "cluster: authz, timeout: 1m, status_on_error: 503",
        &cluster,
    );
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    Gateway::start_with(options, Server::ok().await, &config).await
}

async fn get(gateway: &Gateway) -> u16 {
    gateway.get(Protocol::Http1, "/", &[]).await.status
}

#[tokio::test]
async fn calls_are_balanced_pooled_and_counted() {
    let services = [Backend::with_body("a").await, Backend::with_body("b").await];
    let gateway = gateway(&services.each_ref().map(|it| it.address), "").await;
    for _ in 0..4 {
        assert_eq!(get(&gateway).await, 200);
    }
    assert_eq!(services.each_ref().map(|it| it.seen().len()), [2, 2]);
    for (metric, expected) in [
        ("cluster_upstream_cx_total", 2.0),
        ("cluster_upstream_rq_total", 4.0),
        ("cluster_upstream_rq_xx_total", 4.0),
        ("cluster_upstream_rq_time_seconds_count", 4.0),
        ("cluster_upstream_rq_active", 0.0),
    ] {
        assert_eq!(gateway.proxy.metric(metric, AUTHZ), expected, "{metric}");
    }
}

#[tokio::test]
async fn a_pooled_connection_that_closes_does_not_fail_the_call() {
    // Each connection closes when its second request arrives.
    let service = Backend::raw(async |mut stream, number| {
        let buffer = &mut Vec::new();
        read_request(&mut stream, buffer, number).await.unwrap();
        stream.write_all(&ok("")).await.unwrap();
        read_request(&mut stream, buffer, number).await;
    });
    let service = service.await;
    let gateway = gateway(&[service.address], "").await;
    for _ in 0..3 {
        assert_eq!(get(&gateway).await, 200);
    }
    let attempts = gateway.proxy.metric("cluster_upstream_rq_total", AUTHZ);
    assert_eq!(attempts, 5.0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_call_moves_on_from_an_endpoint_that_refuses_connections() {
    let not_listening = TcpSocket::new_v4().unwrap();
    not_listening.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let refusing = not_listening.local_addr().unwrap();
    let service = Backend::with_body("").await;
    let both = gateway(&[refusing, service.address], "").await;
    for _ in 0..3 {
        assert_eq!(get(&both).await, 200);
    }

    let alone = gateway(&[refusing], "").await;
    let reply = alone.get(Protocol::Http1, "/", &[]).await;
    assert_eq!(reply.status, 503);
    let line = alone.log_line(reply.header("x-request-id")).await;
    let cause = format!("cannot connect to {refusing}");
    assert!(line.to_string().contains(&cause), "{line}");
}

/// Like [`gateway`], with a timeout that ends a call long before the kernel notices any silence.
async fn impatient_gateway(endpoints: [SocketAddr; 2]) -> Gateway {
    let endpoints = endpoints.map(|it| it.to_string());
    let config = config(
        "cluster: authz, timeout: 300ms, status_on_error: 503",
        &format!("endpoints: {endpoints:?}, balance: round_robin"),
    );
    let options = ProxyOptions {
        workers: 1,
        ..ProxyOptions::default()
    };
    Gateway::start_with(options, Server::ok().await, &config).await
}

#[tokio::test]
async fn only_one_call_fails_on_a_silent_endpoint_and_none_is_sent_twice() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let working = Backend::with_body("").await;
    let endpoints = [listener.local_addr().unwrap(), working.address];
    let gateway = impatient_gateway(endpoints).await;
    let serve_one = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        read_request(&mut stream, &mut Vec::new(), 0).await.unwrap();
        stream.write_all(&ok("")).await.unwrap();
        stream
    };
    let two_calls = async { [get(&gateway).await, get(&gateway).await] };
    let (stream, statuses) = tokio::join!(serve_one, two_calls);
    assert_eq!(statuses, [200; 2]);
    // With this minimum TTL, the kernel drops every packet.
    for socket in [SockRef::from(&listener), SockRef::from(&stream)] {
        socket.set_min_ttl_v4(255).unwrap();
    }

    let (mut served, mut failed) = (0, 0);
    while gateway.proxy.server.reachability().unreachable().is_empty() && failed < 4 {
        match get(&gateway).await {
            200 => served += 1,
            _ => failed += 1,
        }
    }
    assert_eq!(failed, 1);
    assert_eq!(working.seen().len(), 1 + served);
}

#[tokio::test]
async fn an_endpoint_that_was_only_slow_keeps_getting_calls() {
    let slow_once = Backend::raw(async |mut stream, number| {
        let buffer = &mut Vec::new();
        while read_request(&mut stream, buffer, number).await.is_some() {
            if number > 0 {
                stream.write_all(&ok("")).await.unwrap();
            }
        }
    });
    let (slow_once, other) = (slow_once.await, Backend::with_body("").await);
    let gateway = impatient_gateway([slow_once.address, other.address]).await;
    while get(&gateway).await == 200 {}
    let deadline = Instant::now() + TIMEOUT;
    loop {
        let before = other.seen().len();
        assert_eq!(get(&gateway).await, 200);
        if other.seen().len() == before {
            break;
        }
        assert!(Instant::now() < deadline, "the endpoint is avoided");
    }
}

#[tokio::test]
async fn outlier_detection_ejects_a_failing_service() {
    let failing = Backend::http(|_| status(500, "")).await;
    let working = Backend::with_body("").await;
    let outlier = "outlier: { consecutive_5xx: 2, max_ejection_percent: 50 }";
    let gateway = gateway(&[failing.address, working.address], outlier).await;
    let (deadline, mut successes) = (Instant::now() + TIMEOUT, 0);
    while successes < 4 {
        assert!(Instant::now() < deadline, "the endpoint was not ejected");
        successes = match get(&gateway).await {
            200 => successes + 1,
            _ => 0,
        };
    }
}

#[tokio::test]
async fn calls_use_the_clusters_tls() {
    let (ca, other_ca) = (Authority::new(), Authority::new());
    let acceptor = ca.server(&ca.issue("authz", &["authz.test"]), false);
    let accept = move |stream| {
        let handshake = acceptor.accept(stream);
        async { handshake.await.ok() }
    };
    let service = Backend::http_over(accept, |_| ok("")).await;
    for (ca, http, expected) in [(&ca, "h1", 200), (&ca, "auto", 200), (&other_ca, "h1", 503)] {
        let ca = ca.ca();
        let tls = format!("http: {http}, tls: {{ trusted_ca: {ca:?}, sni: authz.test }}");
        assert_eq!(
            get(&gateway(&[service.address], &tls).await).await,
            expected
        );
    }
}

#[tokio::test]
async fn only_a_complete_final_response_counts() {
    let too_large = ok(&"a".repeat((1 << 20) + 1));
    let chunked = "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n";
    for (response, expected) in [
        ([b"HTTP/1.1 103 Hints\r\n\r\n", &*ok("")].concat(), 200),
        (b"HTTP/1.0 200 OK\r\n\r\nuntil close".into(), 200),
        (format!("{chunked}0\r\n\r\n").into(), 200),
        (chunked.into(), 503),
        (b"HTTP/1.1 101 Switching\r\n\r\n".into(), 503),
        (b"nonsense\r\n\r\n".into(), 503),
        (too_large, 503),
    ] {
        let service = Backend::raw(move |mut stream, number| {
            let response = response.clone();
            async move {
                read_request(&mut stream, &mut Vec::new(), number).await;
                let _ = stream.write_all(&response).await;
            }
        });
        let service = service.await;
        assert_eq!(get(&gateway(&[service.address], "").await).await, expected);
    }
}

#[tokio::test]
async fn a_call_counts_against_the_limits_until_its_client_disconnects() {
    let service = Server::start(async |request| {
        if request.uri().path() == "/hang" {
            pending::<()>().await;
        }
        http::Response::new(crate::support::body(""))
    });
    let service = service.await;
    let gateway = gateway(&[service.address()], "http: h2, limits: { requests: 1 }").await;
    let mut client = gateway.proxy.connect().await;
    client.send("GET /hang HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let active =
        |count| (gateway.proxy).wait_for_metric("cluster_upstream_rq_active", AUTHZ, count);
    active(1.0).await;
    assert_eq!(get(&gateway).await, 503);

    drop(client);
    active(0.0).await;
    assert_eq!(get(&gateway).await, 200);
}
