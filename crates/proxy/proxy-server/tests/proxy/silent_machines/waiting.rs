//! Tests of when a waiting request leaves its endpoint, and of the endpoint's return.

use std::time::Duration;

use futures_util::future::join_all;
use mesh_report::report::{Failure, FailureQuery};
use socket2::SockRef;
use testkit::eventually;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpListener;
use tokio::time::{sleep, timeout};

use super::{ACCEPT_ALL, DROP_ALL, Machine, late_response, standby, with_standby};
use crate::harness::{
    Backend, Blackhole, TestProxy, config, fast_forward, fresh_address, ok, read_request,
};

const POST: &str = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 0\r\n\r\n";

pub(super) fn listed(proxy: &TestProxy) -> Vec<Failure> {
    proxy.server.metrics().failures(&FailureQuery::default())
}

async fn post_statuses(proxy: &TestProxy, count: usize) -> Vec<u16> {
    join_all((0..count).map(async |_| {
        let mut client = proxy.connect().await;
        client.send(POST).await;
        late_response(&mut client).await.status
    }))
    .await
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unsent_request_leaves_an_unreachable_endpoint_before_its_timeout() {
    for http in ["h1", "h2"] {
        let (hole, standby) = (Blackhole::new().await, standby().await);
        let yaml = with_standby(hole.address, standby.address, &format!("http: {http}"));
        let proxy = TestProxy::start(&yaml.replace("timeout: 5m", "timeout: 5s")).await;
        assert_eq!(post_statuses(&proxy, 6).await, [200; 6], "{http}");
        let (address, reasons) = (hole.address, listed(&proxy).into_iter());
        let retried = format!("retried, because the connect to {address} failed: connect timeout");
        let reasons = Vec::from_iter(reasons.map(|it| it.details));
        assert_eq!(reasons, [retried.as_str(); 6], "nothing was sent twice");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn an_unsent_request_keeps_connecting_if_it_cannot_go_elsewhere() {
    let (hole, standby) = (Blackhole::new().await, standby().await);
    for (other, retry) in [
        (fresh_address(), ""),
        (standby.address, "retry: { times: 0 }"),
    ] {
        let yaml = with_standby(hole.address, other, "connect_timeout: 1m");
        let route = format!("timeout: 20s\n    {retry}");
        let proxy = TestProxy::start(&yaml.replace("timeout: 5m", &route)).await;
        assert_eq!(post_statuses(&proxy, 1).await, [504], "{retry}");
        assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), 1.0);
    }
}

#[tokio::test]
async fn lost_keepalive_probes_alone_repeat_no_request() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let (address, other) = (
        listener.local_addr().unwrap(),
        Backend::with_body("other").await,
    );
    let proxy = TestProxy::start(&with_standby(address, other.address, "")).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    let (mut held, _) = listener.accept().await.unwrap();
    read_request(&mut held, &mut Vec::new(), 0).await.unwrap();
    // The request has arrived, so only probes are lost. The endpoint still accepts connections.
    SockRef::from(&held).set_min_ttl_v4(DROP_ALL).unwrap();
    let mut byte = [0];
    let early = timeout(Duration::from_secs(9), client.stream.peek(&mut byte));
    assert!(early.await.is_err(), "the request left its endpoint");
    SockRef::from(&held).set_min_ttl_v4(ACCEPT_ALL).unwrap();
    held.write_all(&ok("slow")).await.unwrap();
    assert_eq!(late_response(&mut client).await.text(), "slow");
    assert!(other.seen().is_empty());
}

#[tokio::test]
async fn a_repeat_is_listed_but_counts_as_no_error() {
    let (machine, standby) = (Machine::start().await, standby().await);
    let proxy = TestProxy::start(&with_standby(machine.address, standby.address, "")).await;
    let mut client = machine.hold(&proxy, "GET").await;
    machine.fall_silent();
    assert_eq!(late_response(&mut client).await.text(), "standby GET");
    eventually("the repeat to be listed", || !listed(&proxy).is_empty()).await;
    let repeat = &listed(&proxy)[0];
    let reason = format!("sent again, because {} fell silent", machine.address);
    assert_eq!((repeat.status, repeat.attempts), (200, 2));
    assert_eq!(repeat.details, reason);
    let metrics = proxy.server.metrics();
    let only_errors = FailureQuery {
        client_errors: false,
        ..FailureQuery::default()
    };
    assert_eq!(metrics.failures(&only_errors), []);
    assert_eq!(metrics.counters().total.errors, 0);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn unsent_requests_wait_for_the_only_endpoint_without_the_budget() {
    let address = fresh_address();
    let retry = "retry: { when: [connect-failure], times: 10, back_off: { base: 1s, max: 2s } }";
    let proxy = TestProxy::start(&config(retry, "", &[address])).await;
    let _application = tokio::spawn(async move {
        sleep(Duration::from_secs(1)).await;
        serve(
            TcpListener::bind(address).await.unwrap(),
            "back",
            Duration::ZERO,
        )
        .await;
    });
    assert_eq!(post_statuses(&proxy, 30).await, [200; 30]);
}

/// Responds with `body` after `delay`. Its connections close when it is dropped.
async fn serve(listener: TcpListener, body: &'static str, delay: Duration) {
    let mut connections = tokio::task::JoinSet::new();
    loop {
        let (mut stream, _) = listener.accept().await.unwrap();
        connections.spawn(async move {
            let mut buffer = Vec::new();
            while read_request(&mut stream, &mut buffer, 0).await.is_some() {
                sleep(delay).await;
                stream.write_all(&ok(body)).await.unwrap();
            }
        });
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn peak_ewma_uses_an_application_again_after_its_restart() {
    let addresses = [fresh_address(), fresh_address()];
    let listen = async |index: usize| TcpListener::bind(addresses[index]).await.unwrap();
    let _slower = tokio::spawn(serve(listen(0).await, "slower", Duration::from_millis(50)));
    let restarted = tokio::spawn(serve(listen(1).await, "old", Duration::ZERO));
    let proxy = TestProxy::start(&config("", "balance: peak_ewma", &addresses)).await;
    let mut client = proxy.connect().await;
    let mut gets = async |wanted: &str| {
        for _ in 0..20 {
            client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
            if client.response().await.text() == wanted {
                return true;
            }
            sleep(Duration::from_millis(100)).await;
        }
        false
    };
    assert!(gets("old").await);
    restarted.abort();
    assert!(!gets("new").await);
    assert!(proxy.metric("cluster_upstream_cx_connect_fail_total", "") > 0.0);
    let _restarted = tokio::spawn(serve(listen(1).await, "new", Duration::ZERO));
    assert!(gets("new").await, "the endpoint got no request");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn waiting_at_the_connection_limit_is_not_a_connect_failure() {
    for http in ["h1", "h2"] {
        let (hole, standby) = (Blackhole::new().await, standby().await);
        let cluster = format!("http: {http}\nconnect_timeout: 1m\nlimits: {{ connections: 1 }}");
        let proxy = TestProxy::start(&with_standby(hole.address, standby.address, &cluster)).await;
        assert_eq!(post_statuses(&proxy, 6).await, [200; 6], "{http}");
        let failures = proxy.metric("cluster_upstream_cx_connect_fail_total", "");
        assert_eq!(failures, 1.0, "{http}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_tcp_connection_leaves_an_unreachable_endpoint_only_for_one_that_accepts() {
    let (hole, standby) = (Blackhole::new().await, standby().await);
    for (other, connects) in [(standby.address, 2.0), (fresh_address(), 1.0)] {
        let proxy = TestProxy::start(&format!(
            "{{ kind: Listener, name: edge, bind: 'EDGE', protocol: tcp, to: web }}
---
{{ kind: Cluster, name: web, connect_timeout: 10m,
  endpoints: ['{}', {{ address: '{other}', priority: 1 }}] }}",
            hole.address
        ))
        .await;
        let mut client = proxy.connect().await;
        client.send(POST).await;
        if other == standby.address {
            assert_eq!(late_response(&mut client).await.text(), "standby POST");
        } else {
            fast_forward(Duration::from_secs(60)).await;
        }
        assert_eq!(proxy.metric("cluster_upstream_cx_total", ""), connects);
        let failures = proxy.metric("cluster_upstream_cx_connect_fail_total", "");
        assert_eq!(failures, connects - 1.0);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_reachability_table_reports_the_result_of_a_dial() {
    let (hole, standby) = (Blackhole::new().await, standby().await);
    let proxy = TestProxy::start(&with_standby(hole.address, standby.address, "")).await;
    let reachability = proxy.server.reachability();
    for address in [standby.address, fresh_address(), hole.address] {
        assert_eq!(reachability.accepts(address), None);
        eventually("the dial to end", || {
            reachability.accepts(address).is_some()
        })
        .await;
        assert_eq!(
            reachability.accepts(address),
            Some(address == standby.address)
        );
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn peak_ewma_loses_few_requests_of_a_quiet_site_to_a_broken_application() {
    for hangs in [false, true] {
        let working = standby().await;
        let broken = Backend::raw(move |mut stream, _| async move {
            read_request(&mut stream, &mut Vec::new(), 0).await;
            if hangs {
                std::future::pending::<()>().await;
            }
        })
        .await;
        let endpoints = [working.address, broken.address];
        let proxy =
            TestProxy::start(&config("timeout: 5s", "balance: peak_ewma", &endpoints)).await;
        let (mut client, mut lost) = (proxy.connect().await, 0);
        for _ in 0..100 {
            client.send(POST).await;
            lost += u32::from(late_response(&mut client).await.status != 200);
            fast_forward(Duration::from_millis(1200)).await;
        }
        assert!(lost <= 4, "{lost} were lost; hangs: {hangs}");
    }
}
