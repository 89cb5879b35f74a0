//! Adding, moving and removing listeners under traffic.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use mesh_health::{Health, HealthView};
use proxy_server::{BindError, ProxyOptions, ProxyServer};
use testkit::eventually;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::harness::{
    Backend, Client, TIMEOUT, TestProxy, compiled, config, fresh_address, ok, read_request,
};
use crate::http2;

/// A config with these listeners, all routing to one backend.
fn listeners(listeners: &[(&str, SocketAddr)], backend: SocketAddr, drain: &str) -> String {
    let mut yaml = format!(
        "kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n- to: web\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{backend}\"]\n\
         ---\nkind: Defaults\nname: default\ndrain_timeout: {drain}\n"
    );
    for (name, bind) in listeners {
        yaml += &format!("---\nkind: Listener\nname: {name}\nbind: \"{bind}\"\nprotocol: http\n");
    }
    yaml
}

#[tokio::test]
async fn changing_one_listener_does_not_disturb_another() {
    let backend = Backend::with_body("hi").await;
    let (kept, other) = (fresh_address(), fresh_address());
    let mut proxy = TestProxy::start(&listeners(&[("kept", kept)], backend.address, "1s")).await;
    let stop = Arc::new(AtomicBool::new(false));
    let served = Arc::new(AtomicUsize::new(0));
    let mut clients = JoinSet::new();
    for number in 0..4 {
        let (stop, served) = (stop.clone(), served.clone());
        clients.spawn(async move {
            let mut client = Client::connect(kept).await;
            while !stop.load(Ordering::Relaxed) {
                if number % 2 == 0 {
                    client = Client::connect(kept).await;
                }
                client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
                assert_eq!(client.response().await.status, 200);
                served.fetch_add(1, Ordering::Relaxed);
            }
        });
    }
    for round in 0..10 {
        let both = [("kept", kept), ("other", other)];
        let configured = if round % 2 == 0 {
            &both[..]
        } else {
            &both[..1]
        };
        let outcomes = proxy
            .apply(&listeners(configured, backend.address, "1s"))
            .await;
        assert!(
            outcomes.iter().all(|outcome| outcome.result.is_ok()),
            "{outcomes:?}"
        );
        assert_eq!(TcpStream::connect(other).await.is_ok(), round % 2 == 0);
        let target = served.load(Ordering::Relaxed) + 50;
        eventually("traffic to continue", || {
            served.load(Ordering::Relaxed) >= target
        })
        .await;
    }
    stop.store(true, Ordering::Relaxed);
    while let Some(ended) = clients.join_next().await {
        ended.unwrap();
    }
}

#[tokio::test]
async fn a_removed_listener_closes_its_connections_gracefully() {
    let (open, gate) = watch::channel(false);
    let received = Arc::<AtomicUsize>::default();
    let backend = Backend::raw(move |mut stream, _| {
        let (mut gate, request_count) = (gate.clone(), received.clone());
        async move {
            let mut buffer = Vec::new();
            while read_request(&mut stream, &mut buffer, 0).await.is_some() {
                // All requests but the first wait until the listener has been removed.
                if request_count.fetch_add(1, Ordering::Relaxed) > 0 {
                    gate.wait_for(|open| *open).await.unwrap();
                }
                if stream.write_all(&ok("late")).await.is_err() {
                    break;
                }
            }
        }
    })
    .await;
    let gone = fresh_address();
    let mut proxy = TestProxy::start(&listeners(&[("gone", gone)], backend.address, "5s")).await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    let mut busy = Client::connect(gone).await;
    let mut kept_alive = Client::connect(gone).await;
    kept_alive.send(request).await;
    assert!(kept_alive.response().await.header("connection").is_empty());
    busy.send(request).await;
    eventually("two requests", || {
        proxy.metric("cluster_upstream_rq_total", "") == 2.0
    })
    .await;

    proxy.apply(&listeners(&[], backend.address, "5s")).await;
    assert!(TcpStream::connect(gone).await.is_err());
    // The in-flight request gets its response, and so does the next one on the idle connection.
    kept_alive.send(request).await;
    open.send_replace(true);
    for client in [&mut busy, &mut kept_alive] {
        let response = client.response().await;
        assert_eq!((response.status, response.text()), (200, "late"));
        assert_eq!(response.header("connection"), ["close"]);
        assert!(client.is_closed().await);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_drain_closes_idle_connections() {
    let backend = Backend::with_body("hi").await;
    let gone = fresh_address();
    let mut proxy = TestProxy::start(&listeners(&[("gone", gone)], backend.address, "1h")).await;
    let mut idle = Client::connect(gone).await;
    proxy.apply(&listeners(&[], backend.address, "1h")).await;
    assert!(idle.is_closed().await);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_drain_closes_stuck_connections_at_its_deadline() {
    let backend = Backend::raw(|mut stream, _| async move {
        read_request(&mut stream, &mut Vec::new(), 0).await;
        sleep(TIMEOUT * 2).await;
    })
    .await;
    let gone = fresh_address();
    let mut proxy = TestProxy::start(&listeners(&[("gone", gone)], backend.address, "2s")).await;
    let mut stuck = Client::connect(gone).await;
    stuck.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("a request", || {
        proxy.metric("cluster_upstream_rq_total", "") == 1.0
    })
    .await;
    let started = Instant::now();
    proxy.apply(&listeners(&[], backend.address, "2s")).await;
    assert_eq!(stuck.response().await.status, 503);
    assert!(stuck.is_closed().await);
    assert!(started.elapsed() >= Duration::from_millis(1900));
}

/// An upstream that never finishes a response. It sends the head if the path is `/started`.
pub(crate) async fn endless() -> Backend {
    Backend::raw(|mut stream, connection| async move {
        let mut buffer = Vec::new();
        let request = read_request(&mut stream, &mut buffer, connection).await;
        if request.is_some_and(|seen| seen.head.starts_with("GET /started")) {
            let head = b"HTTP/1.1 200 OK\r\ncontent-length: 9\r\n\r\n";
            stream.write_all(head).await.unwrap();
        }
        let _ = read_request(&mut stream, &mut buffer, connection).await;
    })
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_terminated_by_a_drain_get_a_local_reply_or_a_log_line() {
    let backend = endless().await;
    let address = fresh_address();
    let yaml =
        |all: &[(&str, SocketAddr)]| listeners(all, backend.address, "100ms\naccess_log: json");
    let mut proxy = TestProxy::start(&yaml(&[("a", address)])).await;
    let (mut started, mut waiting) = (
        Client::connect(address).await,
        Client::connect(address).await,
    );
    started
        .send("GET /started HTTP/1.1\r\nhost: a\r\n\r\n")
        .await;
    started.head().await.unwrap();
    waiting.send("GET /none HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("both requests to arrive", || {
        proxy.metric("cluster_upstream_rq_active", "") == 2.0
    })
    .await;
    proxy.apply(&yaml(&[])).await;
    let response = waiting.response().await;
    assert_eq!(response.status, 503);
    assert!(response.text().contains("(see drain_timeout)"));
    assert!(started.is_closed().await);
    eventually("two lines", || proxy.log.lines().len() == 2).await;
    for line in proxy.log.lines() {
        assert_eq!(line["flags"], "LC", "{line}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_drain_when_their_cluster_is_removed() {
    let (backend, other) = (endless().await, Backend::with_body("other").await);
    let all = "timeout: 0s\n    idle_timeout: 0s";
    let hedged = "retry: { when: [5xx], times: 1, per_try_timeout: 10ms, hedge: true }";
    // No other timeout wakes the requests.
    let slow = "connect_timeout: 1m";
    let defaults = "---\nkind: Defaults\nname: default\naccess_log: json\ndrain_timeout: 20ms\n\
                    head_timeout: 1m\n";
    let route = format!("{all}\n    match: {{ path: /none }}\n  - to: web\n    {all}");
    let yaml = config(&format!("{hedged}\n    {route}"), slow, &[backend.address]) + defaults;
    let mut proxy = TestProxy::start(&yaml).await;
    let mut waiting = proxy.connect().await;
    waiting.send("GET /none HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let mut started = proxy.connect().await;
    started
        .send("GET /started HTTP/1.1\r\nhost: a\r\n\r\n")
        .await;
    started.head().await.unwrap();
    let client = http2::Client::connect(proxy.address("edge")).await;
    let (response, _) = client
        .start(http2::request_to("GET", "/started"), true)
        .await;
    let mut stream = response.await.unwrap().into_body();
    let elsewhere = config(all, "", &[other.address]).replace("web", "other") + defaults;
    // No route leads to the cluster, but it still exists, so its requests continue.
    let cluster = format!(
        "---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n",
        backend.address
    );
    proxy.apply(&(elsewhere.clone() + &cluster)).await;
    let ended = timeout(Duration::from_secs(1), started.is_closed());
    assert!(ended.await.is_err());
    proxy.apply(&elsewhere).await;
    assert_eq!(waiting.response().await.status, 503);
    assert!(started.is_closed().await);
    assert!(http2::read_all(&mut stream).await.is_err());
    eventually("three lines", || proxy.log.lines().len() == 3).await;
    for line in proxy.log.lines() {
        assert_eq!(line["flags"], "LC", "{line}");
    }
    // The connection stays open for further requests.
    assert_eq!(client.get("/").await.body, b"other");
}

#[tokio::test]
async fn a_request_that_outlasts_a_shutdown_gets_a_reply_that_names_the_setting() {
    let backend = endless().await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send("GET /none HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the request to arrive", || {
        proxy.metric("cluster_upstream_rq_active", "") == 1.0
    })
    .await;
    let drained = proxy.server.drain(Duration::from_secs(1));
    let ((), response) = tokio::join!(drained, client.response());
    assert_eq!(response.status, 503);
    let body = response.text();
    assert!(body.contains("shutting down (see drain-time)"), "{body}");
    assert!(!body.contains("removed"), "{body}");
}

#[tokio::test]
async fn draining_the_proxy_ends_everything() {
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let address = proxy.address("edge");
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.status, 200);
    // Nothing is in flight, so the drain does not take its hour.
    let drained = timeout(TIMEOUT, proxy.server.drain(Duration::from_secs(3600)));
    drained.await.expect("an idle proxy drains at once");
    assert!(client.is_closed().await);
    assert!(TcpStream::connect(address).await.is_err());
}

#[tokio::test]
async fn an_address_in_use_is_reported_and_does_not_affect_other_listeners() {
    let backend = Backend::with_body("hi").await;
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let free = fresh_address();
    let both = listeners(&[("bad", address), ("good", free)], backend.address, "1s");
    let mut proxy = TestProxy::start(&listeners(&[], backend.address, "1s")).await;
    let outcomes = proxy.apply(&both).await;
    assert_eq!(outcomes[0].result, Err(BindError::InUse(address)));
    assert_eq!(outcomes[1].result, Ok(free));
    let text = outcomes[0].result.as_ref().unwrap_err().to_string();
    assert!(text.contains(&address.to_string()) && text.contains("stop the process"));
    assert_eq!(proxy.server.listeners(), outcomes);

    // A second proxy cannot share the first one's address, although both use `SO_REUSEPORT`.
    let mut second = TestProxy::start(&listeners(&[], backend.address, "1s")).await;
    let outcomes = second
        .apply(&listeners(&[("x", free)], backend.address, "1s"))
        .await;
    assert_eq!(outcomes[0].result, Err(BindError::InUse(free)));

    // Once the address is free, the same config opens the listener.
    drop(taken);
    let outcomes = proxy.apply(&both).await;
    assert!(
        outcomes.iter().all(|outcome| outcome.result.is_ok()),
        "{outcomes:?}"
    );
}

#[tokio::test]
async fn a_listener_that_cannot_move_keeps_its_address() {
    let backend = Backend::with_body("hi").await;
    let old = fresh_address();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let desired = taken.local_addr().unwrap();
    let mut proxy = TestProxy::start(&listeners(&[("edge", old)], backend.address, "1s")).await;
    let outcomes = proxy
        .apply(&listeners(&[("edge", desired)], backend.address, "1s"))
        .await;
    assert_eq!(outcomes[0].result, Err(BindError::InUse(desired)));
    let mut client = Client::connect(old).await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.status, 200);
    drop(taken);
    let outcomes = proxy
        .apply(&listeners(&[("edge", desired)], backend.address, "1s"))
        .await;
    assert_eq!(outcomes[0].result, Ok(desired));
    assert!(TcpStream::connect(old).await.is_err());
}

#[tokio::test]
async fn a_listener_that_cannot_move_yields_its_address_to_another_listener() {
    let (first, second) = (
        Backend::with_body("first").await,
        Backend::with_body("second").await,
    );
    let old = fresh_address();
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let desired = taken.local_addr().unwrap();
    let mut proxy = TestProxy::start(&listeners(&[("a", old)], first.address, "1s")).await;
    let both = listeners(&[("a", desired), ("b", old)], second.address, "1s");
    let outcomes = proxy.apply(&both).await;
    assert_eq!(outcomes[0].result, Err(BindError::InUse(desired)));
    assert_eq!(outcomes[1].result, Ok(old));
    let mut client = Client::connect(old).await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "second");
}

#[tokio::test]
async fn a_listener_that_cannot_widen_keeps_serving() {
    let backend = Backend::with_body("hi").await;
    // Another socket has the port on another local address.
    let (taken, narrow) = loop {
        let taken = std::net::TcpListener::bind("127.0.0.2:0").unwrap();
        let port = taken.local_addr().unwrap().port();
        if std::net::TcpListener::bind(("127.0.0.1", port)).is_ok() {
            break (taken, SocketAddr::from(([127, 0, 0, 1], port)));
        }
    };
    let wide = SocketAddr::from(([0, 0, 0, 0], narrow.port()));
    let mut proxy = TestProxy::start(&listeners(&[("edge", narrow)], backend.address, "1s")).await;
    let widened = listeners(&[("edge", wide)], backend.address, "1s");
    for _ in 0..2 {
        let outcomes = proxy.apply(&widened).await;
        assert_eq!(outcomes[0].result, Err(BindError::InUse(wide)));
        let mut client = Client::connect(narrow).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
    drop(taken);
    assert_eq!(proxy.apply(&widened).await[0].result, Ok(wide));
}

#[tokio::test]
async fn a_failed_move_does_not_close_the_listener_again() {
    let backend = Backend::with_body("hi").await;
    let narrow = fresh_address();
    // Another proxy of the same user also sets `SO_REUSEPORT`, so only a real bind detects it.
    let others = SocketAddr::from(([127, 0, 0, 2], narrow.port()));
    let _other = TestProxy::start(&listeners(&[("x", others)], backend.address, "1s")).await;
    let wide = SocketAddr::from(([0, 0, 0, 0], narrow.port()));
    let mut proxy = TestProxy::start(&listeners(&[("edge", narrow)], backend.address, "1s")).await;
    let widened = listeners(&[("edge", wide)], backend.address, "1s");
    assert_eq!(
        proxy.apply(&widened).await[0].result,
        Err(BindError::InUse(wide))
    );
    let mut client = Client::connect(narrow).await;
    for _ in 0..2 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let response = client.response().await;
        assert_eq!(response.status, 200);
        assert!(
            response.header("connection").is_empty(),
            "the listener is draining"
        );
        proxy.apply(&widened).await;
    }
}

#[tokio::test]
async fn an_address_can_widen_to_all_interfaces() {
    let backend = Backend::with_body("hi").await;
    // A port that is free on all interfaces.
    let free = std::net::TcpListener::bind("0.0.0.0:0").unwrap();
    let narrow = SocketAddr::from(([127, 0, 0, 1], free.local_addr().unwrap().port()));
    drop(free);
    let wide = SocketAddr::from(([0, 0, 0, 0], narrow.port()));
    let mut proxy = TestProxy::start(&listeners(&[("edge", narrow)], backend.address, "1s")).await;
    for bind in [wide, narrow, wide] {
        let outcomes = proxy
            .apply(&listeners(&[("edge", bind)], backend.address, "1s"))
            .await;
        assert_eq!(outcomes[0].result, Ok(bind));
        let mut client = Client::connect(narrow).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
}

#[tokio::test]
async fn an_unhealthy_endpoint_leaves_rotation_and_returns() {
    let (one, two) = (
        Backend::with_body("one").await,
        Backend::with_body("two").await,
    );
    let probed = "probe: { tcp: true }\npanic_threshold: 0";
    let proxy = TestProxy::start(&config("", probed, &[one.address, two.address])).await;
    let view = |version, health: Health| {
        let endpoints = BTreeMap::from([(one.address, health)]);
        Arc::new(HealthView {
            version,
            clusters: [("default/web".into(), endpoints)].into(),
        })
    };
    proxy.server.set_health(view(1, Health::Unhealthy));
    proxy
        .wait_for_metric("cluster_membership_healthy", "", 1.0)
        .await;
    // Both workers pick up the change shortly.
    let deadline = Instant::now() + TIMEOUT;
    let mut in_a_row = 0;
    while in_a_row < 20 {
        assert!(
            Instant::now() < deadline,
            "the endpoint never left rotation"
        );
        in_a_row = if proxy.get("/").await.text() == "two" {
            in_a_row + 1
        } else {
            0
        };
    }
    proxy.server.set_health(view(2, Health::Healthy));
    let deadline = Instant::now() + TIMEOUT;
    while proxy.get("/").await.text() != "one" {
        assert!(Instant::now() < deadline, "the endpoint never returned");
    }
}

#[tokio::test]
async fn reports_panic_mode() {
    let backend = Backend::with_body("x").await;
    let proxy = TestProxy::start(&config("", "probe: { tcp: true }", &[backend.address])).await;
    assert!(!proxy.server.is_in_panic_mode("default/web", None));
    let endpoints = BTreeMap::from([(backend.address, Health::Unhealthy)]);
    proxy.server.set_health(Arc::new(HealthView {
        version: 1,
        clusters: [("default/web".into(), endpoints)].into(),
    }));
    eventually("panic", || {
        proxy.server.is_in_panic_mode("default/web", None)
    })
    .await;
    assert_eq!(proxy.get("/").await.text(), "x");
}

#[tokio::test]
async fn workers_keep_serving_after_the_handle_is_dropped() {
    let backend = Backend::with_body("hi").await;
    // Unlike the server, a `TestProxy` stops its workers when it is dropped.
    let server = ProxyServer::start(ProxyOptions {
        workers: 2,
        ..ProxyOptions::default()
    })
    .unwrap();
    let address = fresh_address();
    let yaml = config("", "", &[backend.address]).replace("EDGE", &address.to_string());
    server.apply(compiled(&yaml)).await;
    drop(server);
    for _ in 0..20 {
        let mut client = Client::connect(address).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
}

#[tokio::test]
async fn ipv6_on_both_sides() {
    let upstream = TcpListener::bind("[::1]:0").await.unwrap();
    let address = upstream.local_addr().unwrap();
    let active = tokio::spawn(async move {
        let (mut stream, _) = upstream.accept().await.unwrap();
        let seen = read_request(&mut stream, &mut Vec::new(), 0).await.unwrap();
        stream.write_all(&ok("six")).await.unwrap();
        seen
    });
    let free = TcpListener::bind("[::1]:0").await.unwrap();
    let edge = free.local_addr().unwrap();
    drop(free);
    let text = config("", "", &[address]).replace("EDGE", &edge.to_string());
    let proxy = TestProxy::start(&text).await;
    let mut client = Client::connect(proxy.address("edge")).await;
    client
        .send(&format!("GET / HTTP/1.1\r\nhost: {edge}\r\n\r\n"))
        .await;
    assert_eq!(client.response().await.text(), "six");
    let seen = active.await.unwrap();
    assert_eq!(seen.header("host"), [edge.to_string()]);
    assert_eq!(seen.header("x-forwarded-for"), ["::1"]);
}

#[tokio::test]
async fn bind_ipv6_opens_and_closes_the_ipv6_socket() {
    let backend = Backend::with_body("ok").await;
    let free = TcpListener::bind("[::]:0").await.unwrap();
    let port = free.local_addr().unwrap().port();
    drop(free);
    let four = SocketAddr::from((Ipv4Addr::LOCALHOST, port));
    let six = SocketAddr::from((Ipv6Addr::LOCALHOST, port));
    let site = config("", "", &[backend.address]).replace("EDGE", &format!(":{port}"));
    let mut proxy = TestProxy::start("kind: Defaults").await;
    proxy.target.proxy_ip = Ipv4Addr::UNSPECIFIED.into();
    let mut kept = None;
    for (setting, serves_ipv6) in [
        ("bind_ipv6: false", false),
        ("", true),
        ("bind_ipv6: false", false),
        ("bind_ipv6: true", true),
    ] {
        let yaml = format!("{site}---\nkind: Defaults\n{setting}");
        for outcome in proxy.apply(&yaml).await {
            outcome.result.unwrap();
        }
        let mut clients = vec![Client::connect(four).await];
        // An IPv4 connection outlasts each change.
        clients.extend(kept.take());
        if serves_ipv6 {
            clients.push(Client::connect(six).await);
        } else {
            let is_closed = || std::net::TcpStream::connect(six).is_err();
            eventually("the IPv6 socket is closed", is_closed).await;
        }
        for client in &mut clients {
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            assert_eq!(client.response().await.text(), "ok", "{setting}");
        }
        kept = clients.into_iter().next();
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn restoring_a_listener_cancels_the_drain_of_its_requests() {
    let backend = endless().await;
    let (initial, moved_to) = (fresh_address(), fresh_address());
    let at = |address, drain| listeners(&[("web", address)], backend.address, drain);
    let mut proxy = TestProxy::start(&at(initial, "2s")).await;
    let mut long = Client::connect(initial).await;
    long.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy.apply(&at(moved_to, "2s")).await;
    let mut witness = Client::connect(moved_to).await;
    witness.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 2.0)
        .await;
    // The drain at `there` starts later than the one at `here` did, and is never cancelled.
    proxy.apply(&at(initial, "2500ms")).await;
    assert_eq!(witness.response().await.status, 503);
    proxy
        .wait_for_metric("http_downstream_rq_active", "", 1.0)
        .await;
    // The request belongs to the listener again, and drains with it.
    proxy.apply(&at(moved_to, "20ms")).await;
    assert_eq!(long.response().await.status, 503);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_connection_sees_a_new_drain_after_a_cancelled_one() {
    let backend = Backend::with_body("hi").await;
    let (initial, moved_to) = (fresh_address(), fresh_address());
    let at = |address| listeners(&[("web", address)], backend.address, "1h\nhead_timeout: 1h");
    let mut proxy = TestProxy::start(&at(initial)).await;
    let mut silent = Client::connect(initial).await;
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 1.0)
        .await;
    proxy.apply(&at(moved_to)).await;
    proxy.apply(&at(initial)).await;
    // By now the drain's one-second idle timeout has passed, and nothing else would wake the
    // connection.
    sleep(Duration::from_millis(1300)).await;
    proxy.apply(&at(moved_to)).await;
    assert!(silent.is_closed().await);
}
