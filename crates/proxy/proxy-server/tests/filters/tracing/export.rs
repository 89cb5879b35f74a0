//! Exporting spans: each protocol, and collectors that fail.

use std::future::pending;

use http::Response;
use proxy_server::ProxyOptions;
use serde_json::Value;
use tokio::time::timeout;

use super::collector::{collector, decode, drain, traced, with_tracing};
use super::{PARENT, TRACE, failing_once, header, plain};
use crate::harness::{Client, TIMEOUT, fresh_address};
use crate::support::{Gateway, Protocol, Server, body, with_host};

const SENT: &str = "skein_tracing_spans_sent_total";
const FAILED: &str = "skein_tracing_spans_failed_total";
const DROPPED: &str = "skein_tracing_spans_dropped_total";

#[tokio::test]
async fn otlp_is_sent_over_http_or_grpc_with_the_configured_headers() {
    let export = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
    for (protocol, path, content_type) in [
        ("http", "/v1/traces", "application/x-protobuf"),
        ("grpc", export, "application/grpc"),
    ] {
        let collector = collector().await;
        let settings = format!("protocol: {protocol}, headers: {{ x-tenant: shop }}");
        let gateway = Gateway::start(&traced(&collector, &settings, &plain())).await;
        gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

        assert_eq!(drain(&gateway, &collector).await.len(), 2);
        assert_eq!(gateway.proxy.metric(SENT, ""), 2.0);
        let request = collector.last_request();
        assert_eq!(request.uri().path(), path);
        assert_eq!(header(&request, "content-type"), content_type);
        assert_eq!(header(&request, "x-tenant"), "shop");
    }
}

#[tokio::test]
async fn zipkin_gets_json_and_upstreams_get_b3() {
    let collector = collector().await;
    let settings = format!("zipkin: 'http://{}'", collector.address());
    let gateway = Gateway::start(&with_tracing(&settings, &plain())).await;
    let headers = [("x-b3-traceid", TRACE), ("x-b3-spanid", PARENT)];
    gateway
        .get(Protocol::Http1, "/", &headers)
        .await
        .assert_ok();
    gateway.proxy.server.drain(TIMEOUT).await;

    let requests = collector.requests();
    assert_eq!(requests[0].uri().path(), "/api/v2/spans");
    let lists = requests.iter().map(|it| serde_json::from_slice(it.body()));
    let spans: Vec<Value> = lists.flat_map(Result::<Vec<Value>, _>::unwrap).collect();
    let [attempt, request] = &spans[..] else {
        panic!("{spans:?}");
    };
    assert!(request["kind"] == "SERVER" && request["parentId"] == PARENT);
    assert!(attempt["traceId"] == TRACE && attempt["parentId"] == request["id"]);
    let seen = gateway.upstream.last_request();
    assert_eq!(attempt["id"], header(&seen, "x-b3-spanid"));
    assert_eq!(request["id"], header(&seen, "x-b3-parentspanid"));
}

#[tokio::test]
async fn only_a_temporary_error_is_retried() {
    let direct = with_host("routes: [{ respond: { status: 200 } }]");
    for (status, metric, tries) in [(503, SENT, 2), (400, FAILED, 1)] {
        let fail =
            move || async move { Response::builder().status(status).body(body("")).unwrap() };
        let collector = failing_once(fail).await;
        let gateway = Gateway::start(&traced(&collector, "", &direct)).await;
        gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

        gateway.proxy.wait_for_metric(metric, "", 1.0).await;
        let requests = collector.requests();
        assert_eq!(requests.len(), tries);
        assert_eq!(decode(&requests[tries - 1]).len(), 1);
    }
}

#[tokio::test]
async fn spans_go_to_a_new_collector_while_the_old_one_hangs() {
    let (old, new) = (Server::start(|_| pending()).await, collector().await);
    let direct = with_host("routes: [{ respond: { status: 200 } }]");
    let mut gateway = Gateway::start(&traced(&old, "", &direct)).await;
    gateway.get(Protocol::Http1, "/old", &[]).await.assert_ok();
    testkit::eventually("an export", || old.requests().len() == 1).await;

    gateway.apply(&traced(&new, "", &direct)).await;
    gateway.get(Protocol::Http1, "/new", &[]).await.assert_ok();
    gateway.proxy.wait_for_metric(FAILED, "", 1.0).await;
    let [span] = drain(&gateway, &new).await.try_into().unwrap();
    span.assert_has(&[("url.path", "/new")]);
}

#[tokio::test]
async fn a_dead_collector_delays_neither_requests_nor_shutdown() {
    let settings = format!("otlp: 'http://{}'", fresh_address());
    let gateway = Gateway::start(&with_tracing(&settings, &plain())).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
    let shutdown = gateway.proxy.server.drain(TIMEOUT);
    timeout(TIMEOUT, shutdown).await.unwrap();
    assert_eq!(gateway.proxy.metric(FAILED, ""), 2.0);
}

#[tokio::test]
async fn a_hanging_collector_costs_spans_but_no_requests() {
    let collector = Server::start(|_| pending()).await;
    // Spans of 32 KiB fill the queue with few requests.
    let value = "x".repeat(1024);
    let attributes: String = (0..32).map(|n| format!("a{n}: {value}, ")).collect();
    let settings = format!("attributes: {{ {attributes} }}");
    let direct = with_host("routes: [{ respond: { status: 200 } }]");
    let yaml = traced(&collector, &settings, &direct).replace("access_log: json\n", "");
    let gateway = Gateway::start_with(ProxyOptions::default(), Server::ok().await, &yaml).await;

    let mut client = Client::connect(gateway.address()).await;
    for _ in 0..800 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
    drop(client);
    assert!(gateway.proxy.metric(DROPPED, "") > 0.0);
    let shutdown = gateway.proxy.server.drain(TIMEOUT);
    timeout(TIMEOUT, shutdown).await.unwrap();
    assert_eq!(gateway.proxy.metric(SENT, ""), 0.0);
}
