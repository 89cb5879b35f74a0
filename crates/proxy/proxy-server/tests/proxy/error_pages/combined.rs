//! Error pages together with HTTP/2, HEAD, filters, retries and buffering.

use std::io::read_to_string;

use flate2::read::GzDecoder;
use h2::server::Builder;

use super::ask;
use crate::harness::{Backend, TestProxy, fresh_address, status};
use crate::http2::{
    Call, Client, FullResponse, fields, read_response, request_to, send_all, upstream,
};

const CONFIG: &str = "
{kind: Listener, name: edge, bind: 'EDGE', protocol: http}
---
{kind: Cluster, name: one, endpoints: ['ONE']}
---
{kind: Cluster, name: two, http: h2, endpoints: ['TWO']}
---
{kind: Cluster, name: down, endpoints: ['DOWN']}
---
kind: VirtualHost
name: site
domains: [a]
buffering: {BUFFERING}
filters: [{cors: {origins: ['https://b.test']}}, {compress: {min_size: 1B}}]
error_pages: [{statuses: [4xx, 5xx], upstream: true, html: 'page %RESPONSE_CODE%'}]
routes:
  - {match: {path: /one}, to: one, max_request_body: 4B}
  - {match: {path_prefix: /two}, to: two}
  - {match: {path: /down}, to: down, retry: {times: 0}}
  - {match: {path: /empty}, respond: {status: 410}}
  - {match: {path: /fault}, to: one, filters: [{fault: {abort: {status: 418, percent: 100}}}]}
  - {match: {path: /limited}, to: one, filters: [{rate_limit: {requests: 1, per: 1h}}]}
  - {match: {path_prefix: /retried}, to: one, retry: {when: [5xx]}}
  - {match: {path: /hedged}, to: one, retry: {when: [5xx], hedge: true, per_try_timeout: 10s}}
";
const BUFFERING: [&str; 2] = ["", "request: 1MiB, response: 1MiB"];

async fn fail_over_http2((request, mut respond): Call, _: usize) {
    let path = request.uri().path();
    let head = http::Response::builder().status(502).body(()).unwrap();
    let is_empty = request.method() == "HEAD" || path == "/two/empty";
    let mut stream = respond.send_response(head, is_empty).unwrap();
    match path {
        _ if is_empty => {}
        "/two/stalled" => drop(std::future::poll_fn(|cx| stream.poll_reset(cx)).await),
        "/two/large" => send_all(stream, vec![0; 1 << 20].into(), None).await,
        _ => send_all(stream, "secret".into(), Some(fields(&[("x-secret", "1")]))).await,
    }
}

async fn start(buffering: &str) -> (TestProxy, [Backend; 2]) {
    let one = Backend::http(|request| match &request.head {
        head if head.starts_with("HEAD") => status(500, ""),
        head if head.contains("/retried/once") && request.connection > 0 => status(200, "fine"),
        _ => status(500, "secret"),
    })
    .await;
    let two = upstream(Builder::new(), fail_over_http2).await;
    let config = CONFIG
        .replace("ONE", &one.address.to_string())
        .replace("TWO", &two.address.to_string())
        .replace("DOWN", &fresh_address().to_string())
        .replace("BUFFERING", buffering);
    (TestProxy::start(&config).await, [one, two])
}

async fn fetch(client: &Client, method: &str, path: &str, encoding: &str) -> FullResponse {
    let request = request_to(method, path)
        .header("origin", "https://b.test")
        .header("accept-encoding", encoding);
    let (response, _) = client.start(request, true).await;
    read_response(response).await.unwrap()
}

#[tokio::test]
async fn every_source_of_an_error_gets_its_page_in_every_protocol() {
    for buffering in BUFFERING {
        let (proxy, _backends) = start(buffering).await;
        let (mut http1, http2) = (
            proxy.connect().await,
            Client::connect(proxy.address("edge")).await,
        );
        proxy.get("/limited").await;
        for (path, code) in [
            ("/one", 500),
            ("/hedged", 500),
            ("/two/trailers", 502),
            ("/two/empty", 502),
            ("/two/large", 502),
            ("/two/stalled", 502),
            ("/down", 503),
            ("/empty", 410),
            ("/fault", 418),
            ("/limited", 429),
            ("/unrouted", 404),
        ] {
            let page = format!("page {code}");
            http1
                .send(&format!("HEAD {path} HTTP/1.1\r\nhost: a\r\n\r\n"))
                .await;
            let head = http1.head().await.unwrap();
            assert!(head.contains("content-length: 8"), "{path}: {head}");
            let response = ask(&mut http1, &format!("GET {path}"), "").await;
            assert!(response.head.starts_with("HTTP/1.1"), "{response:?}");
            assert_eq!((response.status, response.text()), (code, &*page));

            for (method, body) in [("HEAD", ""), ("GET", &page)] {
                let response = fetch(&http2, method, path, "identity").await;
                assert_eq!((response.status.as_u16(), response.text()), (code, body));
                assert_eq!(response.header("content-length"), "8", "{method} {path}");
                assert_eq!(response.header("retry-after").is_empty(), code != 429);
                assert_eq!(response.trailers, None);
            }
            // A request without a route passes through no filter.
            if code != 404 {
                let zipped = fetch(&http2, "GET", path, "gzip").await;
                assert_eq!(zipped.header("content-encoding"), "gzip", "{path}");
                assert_eq!(
                    read_to_string(GzDecoder::new(&zipped.body[..])).unwrap(),
                    page
                );
                assert_eq!(
                    zipped.header("access-control-allow-origin"),
                    "https://b.test"
                );
                let head = fetch(&http2, "HEAD", path, "gzip").await;
                assert_eq!(
                    (head.text(), head.headers.get_all("vary")),
                    ("", zipped.headers.get_all("vary"))
                );
            }
        }
        assert!(proxy.metric("cluster_upstream_cx_total", "two") <= 2.0);
    }
}

#[tokio::test]
async fn a_page_follows_the_last_attempt_and_a_rejected_upload() {
    for buffering in BUFFERING {
        let (proxy, [one, _two]) = start(buffering).await;
        let client = Client::connect(proxy.address("edge")).await;
        for (path, text) in [
            ("/retried/once", "fine"),
            ("/retried", "page 500"),
            ("/one", "page 413"),
            ("/two/trailers", "page 502"),
        ] {
            let response = client.post(request_to("PUT", path), b"12345", None).await;
            assert_eq!(response.unwrap().text(), text);
        }
        assert_eq!(one.seen().len(), 4);
        let call = request_to("POST", "/down").header("content-type", "application/grpc");
        let response = client.post(call, b"", None).await.unwrap();
        assert_eq!(
            (response.header("grpc-status"), response.text()),
            ("14", "")
        );
    }
}
