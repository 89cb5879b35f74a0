//! Tests of `fault` through the proxy.

use crate::support::{Gateway, PROTOCOLS, Protocol, with_filters, with_host};

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_guide_example_aborts_and_delays() {
    let gateway =
        Gateway::from_guide(include_str!("../../../../../docs/traffic/filters/fault.md")).await;
    for protocol in PROTOCOLS {
        let reply = gateway.get(protocol, "/chaos", &[]).await;
        reply.assert_rejected(protocol, 503, 14);
        let line = gateway.log_line(reply.header("x-request-id")).await;
        assert_eq!(line["flags"], "FI");
        assert_eq!(line["details"], "fault: abort");
    }
    assert!(gateway.upstream.requests().is_empty());
    for protocol in PROTOCOLS {
        for (header, flags) in [("x-chaos", "DI"), ("x-other", "-")] {
            let id = format!("{protocol:?}-{header}");
            let headers = [(header, "1"), ("x-request-id", &id)];
            gateway.get(protocol, "/", &headers).await.assert_ok();
            assert_eq!(gateway.log_line(&id).await["flags"], flags);
        }
    }
    for result in ["aborted", "delayed", "passed"] {
        assert_eq!(gateway.results("fault", result), 3, "{result}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_grpc_status_follows_the_delay() {
    let fault = "[fault: { delay: { duration: 1ms }, abort: { grpc_status: RESOURCE_EXHAUSTED } }]";
    let gateway = Gateway::start(&with_filters(fault)).await;
    for protocol in PROTOCOLS {
        let reply = gateway.get(protocol, "/", &[]).await;
        reply.assert_rejected(protocol, 429, 8);
    }
    assert_eq!(gateway.results("fault", "delayed_and_aborted"), 3);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_delay_ends_with_the_route_timeout() {
    let routes =
        "routes: [{ filters: [fault: { delay: { duration: 1h } }], timeout: 20ms, to: api }]";
    let gateway = Gateway::start(&with_host(routes)).await;
    assert_eq!(gateway.get(Protocol::Http1, "/", &[]).await.status, 504);
    assert!(gateway.upstream.requests().is_empty());
}

#[tokio::test]
async fn a_client_that_disconnects_returns_its_permit() {
    let fault = "[fault: { delay: { duration: 1h, max_active: 1 } }]";
    let gateway = Gateway::start(&with_filters(fault)).await;
    let delayed = |count| {
        gateway
            .proxy
            .wait_for_metric("skein_fault_delayed_requests", "", count)
    };
    let mut client = gateway.proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    delayed(1.0).await;
    gateway.get(Protocol::Http2, "/", &[]).await.assert_ok();
    assert_eq!(gateway.results("fault", "overflow"), 1);
    drop(client);
    delayed(0.0).await;
}

#[tokio::test]
async fn without_a_store_it_expires_after_the_filter_starts() {
    let gateway = Gateway::start(&with_filters(
        "[fault: { abort: { status: 503 }, for: 50ms }]",
    ))
    .await;
    gateway
        .proxy
        .wait_for_metric("skein_fault_active", "", 0.0)
        .await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
    assert_eq!(gateway.results("fault", "expired"), 1);
}
