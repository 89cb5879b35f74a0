//! Virtual hosts on calls between services, edge routes to services, and traces.

use opentelemetry_proto::tonic::collector::trace::v1::ExportTraceServiceRequest;
use prost::Message as _;
use testkit::eventually;

use crate::harness::{Backend, TIMEOUT, status};
use crate::support::{Mesh, get};

const ROUTES: &str = r#"
---
kind: VirtualHost
name: api
domains: [api.skein]
routes:
  - match: { path_prefix: /v1 }
    to: [{ service: api, subset: { version: v1 }, weight: 1 }]
    mirror: [{ service: web }]
  - match: { path_prefix: /split }
    to:
      - { service: api, subset: { version: v1 }, weight: 1 }
      - { service: api, subset: { version: v2 }, weight: 1 }
  - match: { path_prefix: /retry }
    to: { service: api }
    retry: { when: [5xx], times: 2 }
  - match: { path_prefix: /fault }
    to: { service: api }
    filters: [{ fault: { abort: { status: 418, percent: 100 } } }]
"#;

const EDGE: &str = r#"
---
kind: Listener
name: edge
bind: "EDGE"
protocol: http
---
kind: VirtualHost
name: all
domains: ["*"]
routes:
  - match: { path_prefix: /shop }
    to: { service: api }
  - respond: { status: 200, body: edge }
"#;

#[tokio::test]
async fn a_virtual_host_mirrors_splits_retries_and_injects_faults() {
    let v1 = Backend::with_body("v1").await;
    let v2 = Backend::with_body("v2").await;
    let v3 = Backend::with_body("v3").await;
    let mut mesh = Mesh::start(ROUTES).await;
    mesh.register("api", &[&v1, &v2, &v3]).await;
    let mirror = Backend::with_body("mirror").await;
    mesh.register("web", &[&mirror]).await;
    let mut client = mesh.dial("api").await;

    assert_eq!(get(&mut client, "/v1").await.text(), "v1");
    eventually("the mirrored request", || mirror.seen().len() == 1).await;
    assert!(mirror.seen()[0].header("x-skein-caller")[0].ends_with("/service/web"));

    let mut versions = std::collections::BTreeSet::new();
    for _ in 0..32 {
        versions.insert(get(&mut client, "/split").await.text().to_owned());
    }
    assert_eq!(Vec::from_iter(versions), ["v1", "v2"]);

    assert_eq!(get(&mut client, "/fault").await.status, 418);
    assert_eq!(
        get(&mut client, "/other").await.text(),
        "no route matches\n"
    );
}

#[tokio::test]
async fn a_retry_reaches_another_instance() {
    let (good, bad) = (
        Backend::with_body("v1").await,
        Backend::http(|_| status(500, "")).await,
    );
    let mut mesh = Mesh::start(ROUTES).await;
    mesh.register("api", &[&good, &bad]).await;
    while bad.seen().is_empty() {
        assert_eq!(mesh.get("http://api.skein/retry").await.text(), "v1");
        assert!(
            good.seen().len() < 64,
            "the failing instance is never chosen"
        );
    }
}

#[tokio::test]
async fn the_edge_and_the_services_have_separate_routes() {
    let api = Backend::with_body("api").await;
    let mut mesh = Mesh::start(&format!("{ROUTES}{EDGE}")).await;
    mesh.register("api", &[&api]).await;
    let mut outside = mesh.caller.connect().await;
    assert_eq!(get(&mut outside, "http://api.skein/v1").await.status, 404);
    assert_eq!(get(&mut outside, "/v1").await.text(), "edge");
    assert_eq!(get(&mut outside, "/shop").await.text(), "api");
    assert_eq!(
        api.seen()[0].header("x-skein-caller"),
        ["spiffe://test.skein/edge"]
    );
    for target in [
        "/shop",
        "http://nothing.skein/shop",
        "http://api.skein/shop",
    ] {
        assert_eq!(mesh.get(target).await.status, 404, "{target}");
    }
}

#[tokio::test]
async fn one_trace_spans_both_hops() {
    let (collector, api) = (
        Backend::with_body("").await,
        Backend::with_body("api").await,
    );
    let otlp = collector.address;
    let tracing = format!("---\nkind: Defaults\ntracing: {{ otlp: 'http://{otlp}' }}");
    let mut mesh = Mesh::start(&tracing).await;
    mesh.register("api", &[&api]).await;
    let mut client = mesh.proxy().await;
    let traceparent = "00-0af7651916cd43dd8448eb211c80319c-0101010101010101-01";
    let head = "GET http://api.skein/ HTTP/1.1\r\nhost: api.skein\r\nconnection: close";
    client
        .send(&format!("{head}\r\ntraceparent: {traceparent}\r\n\r\n"))
        .await;
    assert_eq!(client.response().await.status, 200);
    drop(client);
    mesh.caller.server.drain(TIMEOUT).await;
    mesh.host.server.drain(TIMEOUT).await;

    let exports = collector.seen().into_iter();
    let exports = exports.map(|it| ExportTraceServiceRequest::decode(&it.body[..]).unwrap());
    let scopes = exports
        .flat_map(|it| it.resource_spans)
        .flat_map(|it| it.scope_spans);
    let spans: Vec<_> = scopes.flat_map(|it| it.spans).collect();
    // Each hop has a span for the request and one for its attempt, and each is the next's parent.
    let mut parent = vec![1; 8];
    for _ in 0..4 {
        let child = spans.iter().find(|span| span.parent_span_id == parent);
        parent = child
            .unwrap_or_else(|| panic!("{spans:#?}"))
            .span_id
            .clone();
    }
    let parent: String = parent.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = traceparent.replace("0101010101010101", &parent);
    assert_eq!(api.seen()[0].header("traceparent"), [expected]);
}
