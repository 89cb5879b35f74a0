//! Upstream circuit breakers and the downstream connection limit.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use proxy_server::{ClusterCapacity, ProxyOptions};
use testkit::eventually;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::harness::{Backend, Client, TIMEOUT, TestProxy, config, ok, read_request};
use crate::http2::{self, GOAWAY, Raw};

#[tokio::test]
async fn the_connection_limit_is_per_node_and_requests_queue_for_it() {
    let open = Arc::new(AtomicUsize::new(0));
    let peak = Arc::new(AtomicUsize::new(0));
    let (now, top) = (open.clone(), peak.clone());
    let backend = Backend::raw(move |mut stream, _| {
        let (now, top) = (now.clone(), top.clone());
        async move {
            let count = now.fetch_add(1, Ordering::SeqCst) + 1;
            top.fetch_max(count, Ordering::SeqCst);
            let mut buffer = Vec::new();
            while read_request(&mut stream, &mut buffer, 0).await.is_some() {
                sleep(Duration::from_millis(5)).await;
                if stream.write_all(&ok("done")).await.is_err() {
                    break;
                }
            }
            now.fetch_sub(1, Ordering::SeqCst);
        }
    })
    .await;
    let limits = "limits: { connections: 3, pending: 100 }";
    let proxy = TestProxy::start(&config("", limits, &[backend.address])).await;
    let address = proxy.address("edge");
    let mut clients = JoinSet::new();
    for _ in 0..20 {
        clients.spawn(async move {
            let mut client = Client::connect(address).await;
            for _ in 0..5 {
                client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
                assert_eq!(client.response().await.status, 200);
            }
        });
    }
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
    }
    // A connection that the proxy closed may still be open at the other end for a moment.
    let peak = peak.load(Ordering::SeqCst);
    assert!((1..=5).contains(&peak), "{peak} connections");
    assert!(proxy.metric("cluster_upstream_cx_overflow_total", "") > 0.0);
}

#[tokio::test]
async fn rejects_requests_beyond_the_pending_limit_immediately() {
    let gate = Arc::new(Semaphore::new(0));
    let entry = gate.clone();
    let backend = Backend::raw(move |mut stream, _| {
        let entry = entry.clone();
        async move {
            let mut buffer = Vec::new();
            while read_request(&mut stream, &mut buffer, 0).await.is_some() {
                entry.acquire().await.unwrap().forget();
                if stream.write_all(&ok("done")).await.is_err() {
                    break;
                }
            }
        }
    })
    .await;
    let limits = "limits: { connections: 1, pending: 1 }";
    let proxy = TestProxy::start(&config("", limits, &[backend.address])).await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    let mut first = proxy.connect().await;
    first.send(request).await;
    eventually("the first is sent", || {
        proxy.metric("cluster_upstream_rq_total", "") == 1.0
    })
    .await;
    let mut second = proxy.connect().await;
    second.send(request).await;
    eventually("the second waits", || {
        proxy.metric("cluster_upstream_rq_pending_active", "") == 1.0
    })
    .await;
    let third = proxy.get("/").await;
    assert_eq!(third.status, 503);
    assert!(third.header("proxy-status")[0].contains("error=connection_limit_reached"));
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"UO\"", 1.0)
        .await;
    gate.add_permits(2);
    assert_eq!(first.response().await.status, 200);
    assert_eq!(second.response().await.status, 200);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_pending_request_waits_at_most_the_connect_timeout() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_request(&mut stream, &mut Vec::new(), 0).await;
        sleep(TIMEOUT).await;
    })
    .await;
    let limits = "limits: { connections: 1, pending: 10 }\nconnect_timeout: 100ms";
    let proxy = TestProxy::start(&config("", limits, &[backend.address])).await;
    let mut first = proxy.connect().await;
    first.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the first is sent", || {
        proxy.metric("cluster_upstream_rq_total", "") == 1.0
    })
    .await;
    assert_eq!(proxy.get("/").await.status, 503);
}

/// An ordinary request.
const REQUEST: &str = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";

/// Returns a proxy at its connection limit, the clients that hold the connections, and the number
/// of clients rejected so far.
async fn overloaded_proxy(backend: &Backend) -> (TestProxy, Vec<Client>, u32) {
    // One connection for each of the two workers.
    let options = ProxyOptions {
        connections: 2,
        ..ProxyOptions::default()
    };
    let logged = "---\nkind: Defaults\naccess_log: json\n";
    let config = config("", "", &[backend.address]) + logged;
    let proxy = TestProxy::start_with(options, &config).await;
    // The kernel chooses the worker, so it takes several connections to fill both.
    let mut served = Vec::new();
    let mut refused = 0;
    while refused < 20 || served.len() < 2 {
        let mut client = proxy.connect().await;
        client.send(REQUEST).await;
        let response = client.response().await;
        if response.status == 200 {
            // With a partial request pending, the connection cannot be parked and evicted.
            client.send("GET / HTTP/1.1\r\n").await;
            served.push(client);
            continue;
        }
        refused += 1;
        assert_eq!(response.status, 503);
        assert_eq!(response.text(), "too many clients are connected\n");
        assert_eq!(response.header("connection"), ["close"]);
    }
    assert_eq!(served.len(), 2);
    (proxy, served, refused)
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_overloaded_proxy_responds_503_immediately() {
    let backend = Backend::with_body("x").await;
    let (proxy, mut served, refused) = overloaded_proxy(&backend).await;
    let all = || {
        let lines = proxy.log.lines().into_iter();
        lines
            .filter(|line| line["flags"] == "OM")
            .collect::<Vec<_>>()
    };
    eventually("the log", || all().len() == refused as usize).await;
    let line = &all()[0];
    assert_eq!((&line["status"], &line["host"]), (&503.into(), &"a".into()));
    let mut raw = Raw::connect(proxy.address("edge")).await;
    let goaway = raw.until(GOAWAY).await.expect("a GOAWAY");
    assert_eq!(goaway.code(), h2::Reason::NO_ERROR);
    proxy
        .wait_for_metric(
            "http_downstream_rq_flags_total",
            "\"OM\"",
            f64::from(refused + 1),
        )
        .await;
    // Existing clients are still served, and freed capacity goes to new ones.
    for client in &mut served {
        client.send("host: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
    drop(served);
    eventually("free capacity", || {
        proxy.metric("http_downstream_cx_active", "") == 0.0
    })
    .await;
    assert_eq!(proxy.get("/").await.status, 200);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn rejected_clients_that_stay_connected_do_not_accumulate() {
    let backend = Backend::with_body("x").await;
    let (proxy, _served, _) = overloaded_proxy(&backend).await;
    let mut rejected = Vec::new();
    let until_one_is_closed = async {
        loop {
            let mut client = proxy.connect().await;
            // The connection may already be closed.
            let _ = client.stream.write_all(REQUEST.as_bytes()).await;
            match client.stream.read(&mut [0; 12]).await {
                Ok(1..) => rejected.push(client),
                _ => break,
            }
        }
    };
    timeout(TIMEOUT, until_one_is_closed)
        .await
        .expect("a limit");
    assert!(rejected.len() >= 128, "{}", rejected.len());
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_parked_connection_is_evicted_for_a_new_one() {
    let backend = Backend::with_body("x").await;
    // One connection for each of the two workers.
    let options = ProxyOptions {
        connections: 2,
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, &config("", "", &[backend.address])).await;
    let mut parked = Vec::new();
    while proxy.metric("http_downstream_cx_active", "") < 2.0 {
        let mut client = proxy.connect().await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        if client.response().await.status == 200 {
            parked.push(client);
        }
    }
    eventually("both connections to be parked", || {
        proxy.metric("http_downstream_cx_parked", "") == 2.0
    })
    .await;
    assert_eq!(proxy.get("/").await.status, 200);
    eventually("one connection to be evicted", || {
        proxy.metric("http_downstream_cx_active", "") == 1.0
    })
    .await;
}

#[tokio::test]
async fn an_idle_http2_connection_is_evicted_too() {
    let backend = Backend::with_body("x").await;
    // One connection for each of the two workers.
    let options = ProxyOptions {
        connections: 2,
        ..ProxyOptions::default()
    };
    let proxy = TestProxy::start_with(options, &config("", "", &[backend.address])).await;
    // The kernel chooses the worker, but two of three connections must share one.
    let mut clients = Vec::new();
    for _ in 0..3 {
        let client = http2::Client::connect(proxy.address("edge")).await;
        assert_eq!(client.get("/").await.status, 200);
        clients.push(client);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_cluster_takes_only_its_share_of_the_node_unless_its_limit_is_explicit() {
    let stalled = Backend::http(|_| Vec::new()).await;
    for (limits, connections) in [("", 6.0), ("limits: { connections: 65536 }", 8.0)] {
        let options = ProxyOptions {
            cluster_capacity: ClusterCapacity::new(8, None),
            ..ProxyOptions::default()
        };
        let proxy = TestProxy::start_with(options, &config("", limits, &[stalled.address])).await;
        let mut clients = Vec::new();
        for _ in 0..8 {
            let mut client = proxy.connect().await;
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            clients.push(client);
        }
        proxy
            .wait_for_metric("cluster_upstream_cx_overflow_total", "", 8.0 - connections)
            .await;
        proxy
            .wait_for_metric("cluster_upstream_cx_active", "", connections)
            .await;
    }
}
