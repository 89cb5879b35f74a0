//! Tests of `cors` through the proxy.

use proxy_server::ProxyOptions;

use crate::support::{Gateway, PROTOCOLS, Protocol, Reply, Server, body, with_filters, with_host};

const APP: &str = "https://app.example.com";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

async fn preflight(gateway: &Gateway, protocol: Protocol, target: &str, origin: &str) -> Reply {
    let request = http::Request::options(target)
        .header("origin", origin)
        .header("access-control-request-method", "PATCH")
        .header(
            "access-control-request-headers",
            "authorization,content-type",
        );
    gateway
        .send(protocol, request.body(body("")).unwrap())
        .await
}

#[tokio::test]
async fn the_guide_example_serves_a_browser_app() {
    let gateway =
        Gateway::from_guide(include_str!("../../../../../docs/traffic/filters/cors.md")).await;
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let reply = preflight(&gateway, protocol, "/", APP).await;
        assert_eq!((reply.status, reply.header(ALLOW_ORIGIN)), (200, APP));
        assert!(
            reply
                .header("access-control-allow-methods")
                .contains("PATCH")
        );
        assert_eq!(
            reply.header("access-control-allow-headers"),
            "authorization,content-type"
        );
        assert_eq!(reply.header("access-control-max-age"), "600");
        assert_eq!(reply.header("access-control-allow-credentials"), "");
        assert!(
            reply
                .header("vary")
                .starts_with("Origin, Access-Control-Request-Method")
        );
    }
    assert!(gateway.upstream.requests().is_empty());
    for protocol in PROTOCOLS {
        for (origin, allowed) in [(APP, APP), ("https://other.test", "")] {
            let reply = gateway.get(protocol, "/", &[("origin", origin)]).await;
            reply.assert_ok();
            assert_eq!(
                (reply.header(ALLOW_ORIGIN), reply.header("vary")),
                (allowed, "Origin")
            );
        }
    }
    for (result, count) in [("preflight_allowed", 2), ("allowed", 3), ("not_allowed", 3)] {
        assert_eq!(gateway.results("cors", result), count, "{result}");
    }

    // Without `Access-Control-Request-Method`, this is the app's own OPTIONS request.
    let options = http::Request::options("/").header("origin", APP);
    let reply = gateway
        .send(Protocol::Http1, options.body(body("")).unwrap())
        .await;
    assert_eq!(
        (&*reply.body, reply.header(ALLOW_ORIGIN)),
        (&b"ok"[..], APP)
    );
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_denied_preflight_names_its_rule_in_the_access_log() {
    let gateway = Gateway::start(&with_filters(&format!("[cors: {{ origins: ['{APP}'] }}]"))).await;
    let reply = preflight(&gateway, Protocol::Http1, "/", "https://other.test").await;
    assert_eq!((reply.status, reply.header(ALLOW_ORIGIN)), (403, ""));
    let line = gateway.log_line(reply.header("x-request-id")).await;
    assert_eq!(line["details"], "cors: origin not allowed");
    assert!(gateway.upstream.requests().is_empty());
}

#[tokio::test]
async fn a_later_filter_misses_preflights_and_its_rejections_are_readable() {
    let gateway = Gateway::start(&with_filters(&format!(
        "[cors: {{ origins: ['{APP}'], credentials: true, expose: [Retry-After, X-A] }}, \
         fault: {{ abort: {{ status: 401 }} }}]"
    )))
    .await;
    assert_eq!(
        preflight(&gateway, Protocol::Http2, "/", APP).await.status,
        200
    );
    for protocol in PROTOCOLS {
        let reply = gateway.get(protocol, "/", &[("origin", APP)]).await;
        reply.assert_rejected(protocol, 401, 16);
        assert_eq!(reply.header(ALLOW_ORIGIN), APP);
        assert_eq!(reply.header("access-control-allow-credentials"), "true");
        assert_eq!(
            reply.header("access-control-expose-headers"),
            "retry-after, x-a"
        );
    }
}

#[tokio::test]
async fn the_upstream_cannot_widen_the_policy() {
    let upstream = Server::start(async |_| {
        let response = http::Response::builder()
            .header(ALLOW_ORIGIN, "*")
            .header("access-control-allow-credentials", "true")
            .header("access-control-expose-headers", "x-internal")
            .header("vary", "Cookie");
        response.body(body("ok")).unwrap()
    });
    let yaml = with_filters(&format!("[cors: {{ origins: ['{APP}'] }}]"));
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream.await, &yaml).await;
    for (headers, expected) in [
        (&[("origin", APP)][..], &[APP][..]),
        (&[("origin", "https://other.test")], &[]),
        (&[], &[]),
    ] {
        let reply = gateway.get(Protocol::Http1, "/", headers).await;
        let cors = reply.headers.iter();
        let cors = cors.filter(|(name, _)| name.as_str().starts_with("access-control-"));
        let values: Vec<_> = cors.map(|(_, value)| value.to_str().unwrap()).collect();
        assert_eq!(values, expected);
        assert_eq!(reply.header("vary"), "Cookie, Origin");
    }
}

#[tokio::test]
async fn the_first_policy_decides_unless_the_route_skips_it() {
    let any = "filters: [cors: { origins: ['*'] }], to: api";
    let gateway = Gateway::start(&with_host(&format!(
        "filters: [cors: {{ origins: ['{APP}'] }}]\nroutes:\n\
         - {{ match: {{ path: /own }}, skip_filters: [cors], {any} }}\n- {{ {any} }}"
    )))
    .await;
    let other = "https://other.test";
    for (path, origin, allowed) in [("/own", other, "*"), ("/", other, ""), ("/", APP, APP)] {
        let reply = preflight(&gateway, Protocol::Http1, path, origin).await;
        assert_eq!(reply.header(ALLOW_ORIGIN), allowed);
        let reply = gateway
            .get(Protocol::Http1, path, &[("origin", origin)])
            .await;
        assert_eq!(reply.header(ALLOW_ORIGIN), allowed);
    }
}

#[tokio::test]
async fn a_preflight_takes_the_route_of_the_request_that_it_announces() {
    let cors = "filters: [cors: { origins: ['*'] }]";
    let gateway = Gateway::start(&with_host(&format!(
        "routes:
- {{ match: {{ path: /closed, methods: [PATCH] }}, to: api }}
- {{ match: {{ path_prefix: /api, methods: [PATCH] }}, {cors}, to: api }}
- {{ match: {{ path: /get, methods: [GET] }}, {cors}, to: api }}
- {{ match: {{ path: /json, headers: [{{ name: content-type, exact: a }}] }}, {cors}, to: api }}
- {{ match: {{ path: /beta, headers: [{{ name: x-beta, exact: a }}] }}, {cors}, to: api }}
- {{ match: {{ path: /api/own, methods: [OPTIONS] }}, respond: {{ status: 204 }} }}
- {{ match: {{ path: /api/guarded }}, filters: [authorize: {{ allow: [] }}], to: api }}
- {{ match: {{ path: /api/fallback }}, to: api }}"
    )))
    .await;
    for (path, status) in [
        ("/api", 200),
        ("/json", 200),
        ("/api/fallback", 200),
        ("/api/own", 204),
        ("/api/guarded", 403),
        ("/closed", 404),
        ("/get", 404),
        ("/beta", 404),
    ] {
        for protocol in [Protocol::Http1, Protocol::Http2] {
            let reply = preflight(&gateway, protocol, path, APP).await;
            assert_eq!(reply.status, status, "{path}");
            assert_eq!(reply.header(ALLOW_ORIGIN) == "*", status == 200, "{path}");
        }
    }
    assert!(gateway.upstream.requests().is_empty());
}

#[tokio::test]
async fn a_rerouted_preflight_that_cors_misses_is_not_forwarded() {
    let yaml = with_host("routes: [{ match: { methods: [PATCH] }, to: api }]");
    let yaml = yaml.replace(
        "protocol: http",
        "protocol: http\nfilters: [cors: { origins: ['*'] }]",
    );
    let gateway = Gateway::start(&yaml).await;
    assert_eq!(
        preflight(&gateway, Protocol::Http1, "/", APP).await.status,
        200
    );
    // Routes see a header that `Connection` lists, but filters do not.
    let request = http::Request::options("/")
        .header("origin", APP)
        .header("access-control-request-method", "PATCH")
        .header("connection", "origin");
    let reply = gateway
        .send(Protocol::Http1, request.body(body("")).unwrap())
        .await;
    assert_eq!(reply.status, 404);
    assert!(gateway.upstream.requests().is_empty());
}
