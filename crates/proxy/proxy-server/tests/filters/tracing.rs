//! Tracing through the proxy: the spans of requests and attempts, and the headers upstreams get.

mod collector;
mod export;

use std::future::pending;

use http::Response;
use mesh_health::EndpointKey;
use opentelemetry_proto::tonic::trace::v1::span::SpanKind;
use proxy_server::ProxyOptions;
use proxy_server::health_check::HealthChecker;
use testkit::eventually;

use self::collector::{Span, collector, drain, traced};
use crate::harness::{Backend, Client, fresh_address};
use crate::support::{
    Gateway, PROTOCOLS, Protocol, Server, body, guide_example, with_filters, with_host,
};

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";
const PARENT: &str = "b7ad6b7169203331";
const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn plain() -> String {
    with_host("routes: [{ to: api }]")
}

fn header(request: &http::Request<bytes::Bytes>, name: &str) -> String {
    let values = request.headers().get_all(name).iter();
    let values: Vec<_> = values.map(|value| value.to_str().unwrap()).collect();
    values.join(",")
}

/// An upstream that fails its first request in the given way.
async fn failing_once<W>(fail: impl Fn() -> W + Send + Sync + 'static) -> Server
where
    W: Future<Output = Response<crate::support::Body>> + Send + 'static,
{
    let is_first = std::sync::atomic::AtomicBool::new(true);
    Server::start(move |_| {
        let is_first = is_first.swap(false, std::sync::atomic::Ordering::Relaxed);
        let failure = is_first.then(&fail);
        async move {
            match failure {
                Some(failure) => failure.await,
                None => Response::new(body("ok")),
            }
        }
    })
    .await
}

/// The one request span, and its attempts in the order in which they started.
fn request_and_attempts(mut spans: Vec<Span>) -> (Span, Vec<Span>) {
    spans.sort_by_key(|span| (span.kind != SpanKind::Server, span.started));
    let request = spans.remove(0);
    assert_eq!(request.kind, SpanKind::Server);
    for attempt in &spans {
        assert_eq!(attempt.kind, SpanKind::Client);
        assert_eq!(attempt.trace_id, request.trace_id);
        assert_eq!(attempt.parent_id, request.id);
    }
    (request, spans)
}

#[tokio::test]
async fn the_guide_traces_a_request_in_each_protocol() {
    for protocol in PROTOCOLS {
        let collector = collector().await;
        let example = guide_example(include_str!("../../../../../docs/operate/tracing.md"));
        let mut yaml = example.replace("127.0.0.1:4318", &collector.address().to_string());
        if protocol != Protocol::Http1 {
            yaml = yaml.replace("endpoints:", "http: h2\nendpoints:");
        }
        let gateway = Gateway::start(&yaml).await;
        let headers = [
            ("traceparent", TRACEPARENT),
            ("tracestate", "vendor=1"),
            ("x-request-id", "r1"),
        ];
        let reply = gateway.get(protocol, "/a.B/Get", &headers).await;
        reply.assert_ok();
        // The worker's tick exports the spans; nothing is shut down.
        let metric = "skein_tracing_spans_sent_total";
        gateway.proxy.wait_for_metric(metric, "", 2.0).await;

        let (request, attempts) = request_and_attempts(drain(&gateway, &collector).await);
        let [attempt] = &attempts[..] else {
            panic!("{attempts:?}");
        };
        assert_eq!((&*request.trace_id, &*request.parent_id), (TRACE, PARENT));
        assert!(request.started <= attempt.started && attempt.ended <= request.ended);
        let seen = gateway.upstream.last_request();
        let expected = format!("00-{TRACE}-{}-01", attempt.id);
        assert_eq!(header(&seen, "traceparent"), expected);
        assert_eq!(header(&seen, "tracestate"), "vendor=1");
        let line = gateway.log_line("r1").await;
        assert!(
            line["trace_id"] == TRACE && line["span_id"] == request.id,
            "{line}"
        );

        for span in [&request, attempt] {
            let (name, version, grpc_status) = match protocol {
                Protocol::Http1 => ("GET", "1.1", ""),
                Protocol::Http2 => ("GET", "2", ""),
                Protocol::Grpc => ("a.B/Get", "2", "OK"),
            };
            assert_eq!((&*span.name, &span.error), (name, &None));
            assert_eq!(span.trace_state, "vendor=1");
            span.assert_has(&[
                ("service.name", "skein"),
                ("network.protocol.version", version),
                ("rpc.response.status_code", grpc_status),
                ("http.response.status_code", "200"),
                ("server.address", "api.example.com"),
                ("skein.cluster", "api"),
            ]);
        }
        request.assert_has(&[("url.path", "/a.B/Get"), ("skein.request_id", "r1")]);
        let upstream = gateway.upstream.address();
        attempt.assert_has(&[
            ("url.full", "http://api.example.com/a.B/Get"),
            ("network.peer.address", &upstream.ip().to_string()),
            ("network.peer.port", &upstream.port().to_string()),
        ]);
    }
}

#[tokio::test]
async fn a_request_span_has_its_route_and_custom_attributes_but_no_credentials() {
    let collector = collector().await;
    let settings = "service_name: edge, attributes: { region: eu }, \
                    header_attributes: { tenant: x-tenant, absent: x-absent }";
    let routes = "routes: [{ match: { path: /a }, to: api }, \
                  { name: users, match: { path_prefix: /users }, to: api }]";
    let yaml = traced(&collector, settings, &with_host(routes));
    let gateway =
        Gateway::start(&yaml.replace("access_log:", "trusted_hops: 1\naccess_log:")).await;
    let headers = [
        ("x-tenant", "acme"),
        ("authorization", "Bearer hunter2"),
        ("x-forwarded-for", "192.0.2.7"),
        ("x-forwarded-proto", "https"),
    ];
    let reply = gateway.get(Protocol::Http1, "/users/7?key=hunter2", &headers);
    reply.await.assert_ok();

    let spans = drain(&gateway, &collector).await;
    assert!(!format!("{spans:?}").contains("hunter2"));
    let (request, _) = request_and_attempts(spans);
    assert_eq!((&*request.name, &*request.parent_id), ("GET /users/*", ""));
    request.assert_has(&[
        ("service.name", "edge"),
        ("http.route", "/users/*"),
        ("url.query", "key=REDACTED"),
        ("url.scheme", "https"),
        ("client.address", "192.0.2.7"),
        ("http.response.body.size", "2"),
        ("skein.listener", "edge"),
        ("skein.virtual_host", "api"),
        ("skein.route", "1"),
        ("skein.route_name", "users"),
        ("region", "eu"),
        ("tenant", "acme"),
        ("absent", ""),
    ]);
}

#[tokio::test]
async fn requests_that_reach_no_upstream_have_a_span() {
    let collector = collector().await;
    let routes = "routes: [{ match: { path: /chaos }, to: api, \
                  filters: [{ fault: { abort: { status: 503, percent: 100 } } }] }]";
    let gateway = Gateway::start(&traced(&collector, "", &with_host(routes))).await;
    assert_eq!(
        gateway.get(Protocol::Http2, "/chaos", &[]).await.status,
        503
    );
    assert_eq!(gateway.get(Protocol::Http1, "/x", &[]).await.status, 404);
    let mut client = Client::connect(gateway.address()).await;
    client.send("not HTTP\r\n\r\n").await;
    assert_eq!(client.response().await.status, 400);
    drop(client);

    let mut spans = drain(&gateway, &collector).await;
    spans.sort_by_key(|span| span.started);
    let [rejected, unrouted, malformed] = &spans[..] else {
        panic!("{spans:?}");
    };
    rejected.assert_has(&[
        ("error.type", "503"),
        ("skein.filter", "fault"),
        ("skein.response_flags", "FI"),
    ]);
    assert!(rejected.error.is_some() && rejected.attributes.contains_key("skein.filter_rule"));
    unrouted.assert_has(&[("skein.response_flags", "NR"), ("error.type", "")]);
    malformed.assert_has(&[("http.response.status_code", "400")]);
    assert_eq!([&unrouted.name, &malformed.name], ["GET", "HTTP"]);
}

#[tokio::test]
async fn each_retry_has_a_span_that_its_upstream_gets_as_parent() {
    let collector = collector().await;
    let upstream = failing_once(async || Response::builder().status(503).body(body("")).unwrap());
    let routes = with_host("routes: [{ to: api, retry: { when: [5xx], times: 1 } }]");
    let yaml = traced(&collector, "", &routes);
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream.await, &yaml).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

    let (request, attempts) = request_and_attempts(drain(&gateway, &collector).await);
    assert_eq!((&request.error, attempts.len()), (&None, 2));
    attempts[0].assert_has(&[("error.type", "503"), ("http.request.resend_count", "")]);
    attempts[1].assert_has(&[("error.type", ""), ("http.request.resend_count", "1")]);
    for (seen, attempt) in gateway.upstream.requests().iter().zip(&attempts) {
        let expected = format!("00-{}-{}-01", request.trace_id, attempt.id);
        assert_eq!(header(seen, "traceparent"), expected);
    }
}

#[tokio::test]
async fn a_failed_connect_is_an_attempt() {
    let collector = collector().await;
    let routes = with_host("routes: [{ to: api, retry: { times: 0 } }]");
    let routes = routes.replace("127.0.0.1:9000", &fresh_address().to_string());
    let gateway = Gateway::start(&traced(&collector, "", &routes)).await;
    assert_eq!(gateway.get(Protocol::Grpc, "/a.B/C", &[]).await.code(), 14);

    let (request, attempts) = request_and_attempts(drain(&gateway, &collector).await);
    request.assert_has(&[
        ("error.type", "UNAVAILABLE"),
        ("skein.response_flags", "UF"),
    ]);
    attempts[0].assert_has(&[("error.type", "UF"), ("http.response.status_code", "")]);
    let message = attempts[0].error.as_deref();
    assert_eq!(message, Some("the upstream cannot be reached"));
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn the_loser_of_a_hedge_is_cancelled() {
    let collector = collector().await;
    // Whichever endpoint is tried first never responds.
    let upstream = failing_once(pending).await;
    let address = upstream.address();
    let second = Backend::raw(move |mut stream, _| async move {
        let mut upstream = tokio::net::TcpStream::connect(address).await.unwrap();
        let _ = tokio::io::copy_bidirectional(&mut stream, &mut upstream).await;
    });
    let second = second.await;
    let routes = with_host(
        "routes: [{ to: api, retry: { when: [5xx], times: 1, per_try_timeout: 100ms, hedge: true } }]",
    );
    let routes = routes.replace(":9000\"", &format!(":9000\", \"{}\"", second.address));
    let yaml = traced(&collector, "", &routes);
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream, &yaml).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

    // A paused clock would not wait for the exporter's thread.
    tokio::time::resume();
    let (request, mut attempts) = request_and_attempts(drain(&gateway, &collector).await);
    assert_eq!((&request.error, attempts.len()), (&None, 2));
    attempts.sort_by_key(|span| span.attributes.contains_key("skein.cancelled"));
    attempts[0].assert_has(&[
        ("http.response.status_code", "200"),
        ("skein.cancelled", ""),
    ]);
    attempts[1].assert_has(&[("skein.cancelled", "true"), ("error.type", "")]);
}

#[tokio::test]
async fn an_attempt_that_wins_its_race_after_a_probes_timeout_has_one_whole_span() {
    let collector = collector().await;
    let (thaw, is_thawed) = tokio::sync::watch::channel(false);
    let frozen = Server::start(move |_| {
        let mut is_thawed = is_thawed.clone();
        async move {
            let _ = is_thawed.wait_for(|it| *it).await;
            Response::new(body("ok"))
        }
    });
    let (frozen, standby) = (frozen.await, failing_once(pending).await);
    let address = frozen.address();
    let endpoints = format!(
        ":9000\", {{ address: \"{}\", priority: 1 }}]\nprobe: {{ http: /healthz, timeout: 1s }}",
        standby.address()
    );
    let yaml = traced(&collector, "", &plain().replace(":9000\"]", &endpoints));
    let gateway = Gateway::start_with(ProxyOptions::default(), frozen, &yaml).await;
    let server = &gateway.proxy.server;
    let mut checker = HealthChecker::new().with_dialer(server.local_dialer());
    let cluster = server.cluster("default/api").unwrap();
    let endpoint = EndpointKey {
        cluster: cluster.key.clone(),
        address,
    };
    let racing = async {
        eventually("the request", || gateway.upstream.requests().len() == 1).await;
        checker.check_for_timeout(endpoint, cluster.probe.clone().unwrap());
        eventually("its copy", || standby.requests().len() == 1).await;
        thaw.send_replace(true);
    };
    let (reply, ()) = tokio::join!(gateway.get(Protocol::Http1, "/", &[]), racing);
    reply.assert_ok();

    let (request, attempts) = request_and_attempts(drain(&gateway, &collector).await);
    let [first, copy] = &attempts[..] else {
        panic!("{attempts:?}");
    };
    first.assert_has(&[
        ("http.response.status_code", "200"),
        ("skein.cancelled", ""),
    ]);
    copy.assert_has(&[("skein.cancelled", "true")]);
    let expected = format!("00-{}-{}-01", request.trace_id, first.id);
    assert_eq!(
        header(&gateway.upstream.requests()[0], "traceparent"),
        expected
    );
}

#[tokio::test]
async fn a_disconnect_fails_the_request_and_cancels_its_attempt() {
    let collector = collector().await;
    let yaml = traced(&collector, "", &plain());
    let upstream = failing_once(pending).await;
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream, &yaml).await;
    let mut client = Client::connect(gateway.address()).await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    eventually("the request", || gateway.upstream.requests().len() == 1).await;
    drop(client);

    let (request, attempts) = request_and_attempts(drain(&gateway, &collector).await);
    request.assert_has(&[("error.type", "DC"), ("http.response.status_code", "")]);
    attempts[0].assert_has(&[("skein.cancelled", "true"), ("error.type", "")]);
}

#[tokio::test]
async fn a_tunnel_has_spans_when_it_closes() {
    let collector = collector().await;
    let accept = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
    let upstream = Backend::http(move |_| accept.into()).await;
    let routes = with_host("routes: [{ to: api, upgrades: [chat] }]");
    let routes = routes.replace("127.0.0.1:9000", &upstream.address.to_string());
    let gateway = Gateway::start(&traced(&collector, "", &routes)).await;
    let mut client = Client::connect(gateway.address()).await;
    let head = "GET / HTTP/1.1\r\nhost: a\r\nconnection: upgrade\r\nupgrade: chat\r\n\r\n";
    client.send(head).await;
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 101"));
    drop(client);

    let (request, attempts) = request_and_attempts(drain(&gateway, &collector).await);
    for span in [&request, &attempts[0]] {
        span.assert_has(&[("http.response.status_code", "101"), ("error.type", "")]);
    }
    assert!(upstream.seen()[0].header("traceparent")[0].contains(&attempts[0].id));
}

#[tokio::test]
async fn a_mirror_has_a_span_of_its_own() {
    let (collector, shadow) = (collector().await, Server::ok().await);
    let routes = with_host(&format!(
        "routes: [{{ to: api, mirror: [{{ to: shadow }}] }}]\n---\n\
         kind: Cluster\nname: shadow\nendpoints: [\"{}\"]",
        shadow.address()
    ));
    let gateway = Gateway::start(&traced(&collector, "", &routes)).await;
    let headers = [("traceparent", TRACEPARENT)];
    gateway
        .get(Protocol::Http1, "/", &headers)
        .await
        .assert_ok();
    let metric = "skein_tracing_spans_sent_total";
    gateway.proxy.wait_for_metric(metric, "", 3.0).await;

    let (_, attempts) = request_and_attempts(drain(&gateway, &collector).await);
    let is_mirror = |span: &&Span| span.attributes.contains_key("skein.mirror");
    let mirror = attempts.iter().find(is_mirror).unwrap();
    mirror.assert_has(&[("skein.cluster", "shadow")]);
    let expected = format!("00-{TRACE}-{}-01", mirror.id);
    assert_eq!(header(&shadow.last_request(), "traceparent"), expected);
}

#[tokio::test]
async fn unsampled_requests_propagate_in_every_format_without_spans() {
    let collector = collector().await;
    let settings = "sample_percent: 0, propagation: [w3c, b3_multi]";
    // With a filter, the headers are replaced twice: for the filter and for the attempt.
    let cors = with_filters("[{ cors: { origins: [\"https://a.test\"] } }]");
    for config in [plain(), cors] {
        let gateway = Gateway::start(&traced(&collector, settings, &config)).await;
        let headers = [
            ("traceparent", "invalid"),
            ("tracestate", "stale=1"),
            ("b3", &format!("{TRACE}-{PARENT}")),
            ("x-b3-flags", "1"),
        ];
        gateway
            .get(Protocol::Http2, "/", &headers)
            .await
            .assert_ok();

        let seen = gateway.upstream.last_request();
        let [id, parent] = ["x-b3-spanid", "x-b3-parentspanid"].map(|name| header(&seen, name));
        assert!(id.len() == 16 && id != PARENT && parent != PARENT);
        for (name, expected) in [
            ("traceparent", &*format!("00-{TRACE}-{id}-00")),
            ("b3", &format!("{TRACE}-{id}-0-{parent}")),
            ("x-b3-traceid", TRACE),
            ("x-b3-sampled", "0"),
            ("x-b3-flags", ""),
            ("tracestate", ""),
        ] {
            assert_eq!(header(&seen, name), expected, "{name}");
        }
        assert!(drain(&gateway, &collector).await.is_empty());
    }
}

#[tokio::test]
async fn tracing_is_enabled_and_disabled_live() {
    let collector = collector().await;
    let mut gateway = Gateway::start(&plain()).await;
    let headers = [("traceparent", "invalid"), ("tracestate", "A")];
    for is_enabled in [false, true, false] {
        let yaml = match is_enabled {
            true => traced(&collector, "", &plain()),
            false => plain(),
        };
        gateway.apply(&yaml).await;
        gateway
            .get(Protocol::Http1, "/", &headers)
            .await
            .assert_ok();
        let seen = gateway.upstream.last_request();
        for (name, value) in headers {
            assert_eq!(header(&seen, name) == value, !is_enabled, "{name}");
        }
    }
    assert_eq!(drain(&gateway, &collector).await.len(), 2);
}

#[tokio::test]
async fn hosts_and_routes_override_the_sampling() {
    let collector = collector().await;
    let host = with_host(
        "tracing: { sample_percent: 100, client_sampling: false }
headers: { request: { set: { x-id: '%TRACE_ID%' } }, response: { set: { x-id: '%TRACE_ID%' } } }
routes:
  - { match: { path: /healthz }, to: api, tracing: { sample_percent: 0 } }
  - { match: { path: /pay }, to: api }",
    );
    let gateway = Gateway::start(&traced(&collector, "sample_percent: 0", &host)).await;
    let sampled = [("traceparent", TRACEPARENT)];
    for (path, headers, flags) in [("/healthz", &sampled[..], "00"), ("/pay", &[], "01")] {
        let reply = gateway.get(Protocol::Http1, path, headers).await;
        let sent = gateway.upstream.last_header("traceparent").concat();
        assert_eq!((&sent[3..35], &sent[53..]), (reply.header("x-id"), flags));
        assert_eq!(gateway.upstream.last_header("x-id"), [reply.header("x-id")]);
    }
    gateway.get(Protocol::Http1, "/unrouted", &[]).await;
    // Two requests, and one attempt.
    assert_eq!(drain(&gateway, &collector).await.len(), 3);
}
