//! Route matching, with every kind of `match` condition.

use std::sync::Arc;

use crate::harness::{Backend, TestProxy, compiled};

/// A listener for all hosts, with these routes.
fn routes(yaml: &str, backend: &Backend) -> String {
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n{yaml}\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n",
        backend.address
    )
}

#[tokio::test]
async fn a_route_forwards_to_an_address() {
    let (web, app) = (
        Backend::with_body("web").await,
        Backend::with_body("app").await,
    );
    let yaml = format!(
        "- {{ match: {{ path: /app }}, to: '{}' }}\n- to: web",
        app.address
    );
    let proxy = TestProxy::start(&routes(&yaml, &web)).await;
    assert_eq!(proxy.get("/app").await.text(), "app");
    assert_eq!(proxy.get("/").await.text(), "web");
}

#[tokio::test]
async fn every_matcher_sees_the_request_as_received() {
    let backend = Backend::with_body("ok").await;
    let yaml = "
- { to: web, match: { path_template: '/users/{id}/files/{*rest}' } }
- { to: web, match: { path_regex: '/v[0-9]+/.*', query: [{ name: beta, exact: 'a b' }] } }
- { to: web, match: { grpc: shop.Cart/Add } }
- { to: web, match: { path: /h, headers: [{ name: x, prefix: bl, invert: true }] } }
- { to: web, match: { path: /h, headers: [{ name: x, suffix: ue }, { name: y, contains: mid }] } }
- { to: web, match: { path: /h, headers: [{ name: z, regex: '[a-c]{2}' }] } }
- { to: web, match: { path: /h, headers: [{ name: z, present: true, invert: true }], methods: [PUT] } }
";
    let proxy = TestProxy::start(&routes(yaml, &backend)).await;
    let mut client = proxy.connect().await;
    for (request, fields, taken) in [
        ("GET /users/7/files/a/b?x", "", true),
        ("GET /users/7/x/../files/a", "", true),
        ("GET /users/7/files", "", false),
        ("GET /v12/x?a=1&beta=a%20b", "", true),
        ("GET /v12/x?beta=ab&beta=a+b", "", false),
        ("GET /v/x?beta=a+b", "", false),
        (
            "POST /shop.Cart/Add",
            "content-type: application/grpc+proto\r\n",
            true,
        ),
        (
            "POST /shop.Cart/Add",
            "content-type: application/json\r\n",
            false,
        ),
        ("GET /h", "x: red\r\nz: q\r\n", true),
        ("GET /h", "x: blue\r\nz: q\r\n", false),
        ("GET /h", "x: blue\r\ny: a mid b\r\nz: q\r\n", true),
        ("GET /h", "z: ab\r\n", true),
        ("GET /h", "z: a\r\nz: b\r\n", false),
        ("PUT /h", "content-length: 0\r\n", true),
        ("GET /h", "", false),
    ] {
        let text = format!("{request} HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
        client.send(&text).await;
        let status = client.response().await.status;
        assert_eq!(status, if taken { 200 } else { 404 }, "{text}");
    }
}

#[tokio::test]
async fn a_long_query_is_matched_in_one_pass_and_forwarded_unchanged() {
    let backend = Backend::with_body("ok").await;
    let yaml = "
- { to: web, match: { query: [{ name: last, regex: '(a|aa)*b' }] } }
";
    let proxy = TestProxy::start(&routes(yaml, &backend)).await;
    let filler = "x=%20&".repeat(800) + &"a".repeat(5_000);
    let hostile = proxy
        .get(&format!("/?{filler}&last={}", "a".repeat(5_000)))
        .await;
    assert_eq!(hostile.status, 404);
    let query = format!("/?{filler}&last=aab");
    assert_eq!(proxy.get(&query).await.status, 200);
    let seen = backend.seen();
    assert_eq!(seen.len(), 1);
    assert!(
        seen[0]
            .head
            .starts_with(&format!("GET {query} HTTP/1.1\r\n"))
    );
}

#[tokio::test]
async fn a_domain_with_a_port_matches_only_that_port() {
    let backend = Backend::with_body("ok").await;
    let mut yaml = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n".to_owned();
    let hosts = [
        "shop.test:8443",
        "shop.test",
        "*.test:81",
        "*.x.test",
        "*:82",
        "*",
    ];
    for (index, domain) in hosts.iter().enumerate() {
        yaml += &format!(
            "---\nkind: VirtualHost\nname: h{index}\ndomains: [\"{domain}\"]\n\
             routes: [{{ respond: {{ status: 200, body: \"{domain}\" }} }}]\n"
        );
    }
    yaml += &format!(
        "---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n",
        backend.address
    );
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    for (host, taken) in [
        ("Shop.test:8443", "shop.test:8443"),
        ("shop.test.:8443", "shop.test:8443"),
        ("shop.test:80", "shop.test"),
        ("shop.test", "shop.test"),
        ("shop.test:", "shop.test"),
        ("shop.test:81", "shop.test"),
        ("a.test:81", "*.test:81"),
        ("a.x.test:81", "*.x.test"),
        ("a.test:82", "*:82"),
        ("a.test", "*"),
    ] {
        client
            .send(&format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"))
            .await;
        assert_eq!(client.response().await.text(), taken, "{host}");
    }
}

#[tokio::test]
async fn routes_on_different_headers_match_by_the_headers_present() {
    let backend = Backend::with_body("ok").await;
    let names = ["a", "b", "c", "d", "x-forwarded-client-cert"];
    let route = |name| {
        format!(
            "- {{ respond: {{ status: 200, body: {name} }}, \
                  match: {{ headers: [{{ name: {name}, suffix: v }}] }} }}\n"
        )
    };
    let proxy = TestProxy::start(&routes(&names.map(route).concat(), &backend)).await;
    let mut client = proxy.connect().await;
    for (fields, taken) in [
        ("D: v\r\nC: u\r\nC: v\r\n", Some("c")),
        ("a: v\r\na: u\r\nd: v\r\n", Some("d")),
        ("x-forwarded-client-cert: v\r\n", None),
    ] {
        let text = format!("GET / HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
        client.send(&text).await;
        let response = client.response().await;
        assert_eq!((response.status == 200).then(|| response.text()), taken);
    }
}

/// A compiled config never has such a route, but a request may outlive its cluster.
#[tokio::test]
async fn a_route_without_its_cluster_responds_503() {
    let backend = Backend::with_body("ok").await;
    let yaml = routes("- to: web", &backend);
    let proxy = TestProxy::start(&yaml).await;
    let yaml = yaml.replace("EDGE", &proxy.address("edge").to_string());
    let mut config = Arc::unwrap_or_clone(compiled(&yaml));
    config.clusters = Default::default();
    proxy.server.apply(Arc::new(config)).await;
    let response = proxy.get("/").await;
    assert_eq!(response.status, 503);
    assert!(response.header("proxy-status")[0].contains("destination_not_found"));
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "\"NC\"", 1.0)
        .await;
}

#[tokio::test]
async fn routes_and_variables_see_the_headers_that_the_upstream_gets() {
    let backend = Backend::with_body("ok").await;
    let yaml = "
- { respond: { status: 403 }, match: { headers: [{ name: host, prefix: admin. }] } }
- { respond: { status: 201 }, match: { headers: [{ name: x-forwarded-proto, exact: https }] } }
- { respond: { status: 202 }, match: { headers: [{ name: x-mode, exact: readonly }] } }
- to: web
  match: { headers: [{ name: x-forwarded-proto, exact: http }] }
  headers: { request: { set: { x-url: '%REQ(x-forwarded-proto)%://%REQ(host)%' } } }
";
    let proxy = TestProxy::start(&routes(yaml, &backend)).await;
    let mut client = proxy.connect().await;
    for (target, fields, status) in [
        ("http://admin.a/", "", 403),
        ("http://b/", "x-forwarded-proto: https\r\n", 200),
        ("/", "x-mode: readonly\r\n", 202),
        // The upstream does not get a header that is marked as hop-by-hop.
        ("/", "x-mode: readonly\r\nconnection: x-mode\r\n", 200),
    ] {
        let text = format!("GET {target} HTTP/1.1\r\nhost: a\r\n{fields}\r\n");
        client.send(&text).await;
        assert_eq!(client.response().await.status, status, "{text}");
    }
    assert_eq!(backend.seen()[0].header("x-url"), ["http://b"]);
}

#[tokio::test]
async fn host_from_header_uses_the_edited_header() {
    let backend = Backend::with_body("ok").await;
    let yaml = "
- to: web
  rewrite: { host_from_header: x-host }
  headers: { request: { set: { x-host: safe.test } } }
";
    let proxy = TestProxy::start(&routes(yaml, &backend)).await;
    let mut client = proxy.connect().await;
    client
        .send("GET / HTTP/1.1\r\nhost: a\r\nx-host: evil.test\r\n\r\n")
        .await;
    assert_eq!(client.response().await.status, 200);
    assert_eq!(backend.seen()[0].header("host"), ["safe.test"]);
}

/// Browsers do not escape a backslash in a query.
#[tokio::test]
async fn a_query_may_have_a_backslash() {
    let backend = Backend::with_body("ok").await;
    let proxy = TestProxy::start(&routes("- to: web", &backend)).await;
    assert_eq!(proxy.get(r"/a\b?c").await.status, 400);
    assert_eq!(proxy.get(r"/a?b\c").await.status, 200);
    assert!(backend.seen()[0].head.starts_with(r"GET /a?b\c "));
}

#[tokio::test]
async fn a_redirect_keeps_the_first_proxys_scheme_and_has_no_path_for_options_star() {
    let backend = Backend::with_body("ok").await;
    let yaml =
        routes("- redirect: { host: b }", &backend) + "---\nkind: Defaults\ntrusted_hops: 2\n";
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    for (request_line, location) in [("GET /x", "https://b/x"), ("OPTIONS *", "https://b")] {
        let text =
            format!("{request_line} HTTP/1.1\r\nhost: a\r\nx-forwarded-proto: https, http\r\n\r\n");
        client.send(&text).await;
        assert_eq!(client.response().await.header("location"), [location]);
    }
}
