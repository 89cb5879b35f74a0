//! Tests of `rewrite.response` through the proxy.

use proxy_server::ProxyOptions;

use crate::support::{Gateway, Protocol, Server, body, with_host};

#[tokio::test]
async fn only_the_upstreams_own_headers_are_rewritten_and_only_if_enabled() {
    let upstream = Server::start(async |request| {
        let response = http::Response::builder()
            .status(302)
            .header("location", &request.headers()["x-redirect-to"])
            .header("set-cookie", "a=1; Path=/; Domain=app.internal");
        response.body(body("")).unwrap()
    });
    let yaml = with_host(
        "routes:
- match: { path_prefix: /site }
  to: api
  rewrite: { path_prefix: /, host_from_header: x-host, response: {} }
  headers:
    request: { set: { x-host: app.internal } }
    response: { set: { content-location: /fixed, x-client-host: '%REQ(:authority)%' } }
- { match: { path_prefix: /plain }, to: api, rewrite: { path_prefix: / } }",
    );
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream.await, &yaml).await;
    let address = gateway.upstream.address();
    for protocol in [Protocol::Http1, Protocol::Http2] {
        for host in [
            address.to_string(),
            format!("app.internal:{}", address.port()),
        ] {
            let url = format!("http://{host}/dir/");
            let headers = [("x-redirect-to", &*url)];
            let reply = gateway.get(protocol, "/site/dir", &headers).await;
            let expected = format!("http://{}/site/dir/", reply.header("x-client-host"));
            assert_eq!(reply.header("location"), expected);
            assert_eq!(reply.header("set-cookie"), "a=1; Path=/site");
            assert_eq!(reply.header("content-location"), "/fixed");
            let reply = gateway.get(protocol, "/plain/dir", &headers).await;
            assert_eq!(reply.header("location"), url);
        }
    }
}

#[tokio::test]
async fn a_stripped_prefix_gains_its_final_slash() {
    let upstream = Server::start(async |_| http::Response::new(body("")));
    let yaml = with_host(
        "routes:
- { match: { path_prefix: /wiki }, to: api, rewrite: { path_prefix: /, response: {} } }
- { match: { path_prefix: /plain }, to: api, rewrite: { path_prefix: / } }",
    );
    let gateway = Gateway::start_with(ProxyOptions::default(), upstream.await, &yaml).await;
    for protocol in [Protocol::Http1, Protocol::Http2] {
        let reply = gateway.get(protocol, "/wiki?a=1", &[]).await;
        assert_eq!(reply.status, 301);
        assert_eq!(reply.header("location"), "/wiki/?a=1");
        for path in ["/wiki/", "/wiki/a", "/plain"] {
            assert_eq!(gateway.get(protocol, path, &[]).await.status, 200);
        }
    }
}
