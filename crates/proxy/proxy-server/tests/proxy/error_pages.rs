//! Error pages for local replies and upstream responses.

mod combined;

use std::fs;

use proxy_server::ProxyOptions;
use serde_json::{Value, json};
use tempfile::TempDir;
use testkit::{eventually, until};

use crate::harness::{Backend, Client, Response, TestProxy, fresh_address, status};

const CONFIG: &str = r#"
kind: Listener
name: edge
bind: 'BIND'
protocol: http
error_pages: [{statuses: [4xx, 5xx], html: 'listener: 100% %RESPONSE_CODE%'}]
---
{kind: Defaults, access_log: json}
---
{kind: Cluster, name: app, endpoints: ['BACKEND']}
---
kind: VirtualHost
name: site
domains: [a]
error_pages:
  - {statuses: [5xx], upstream: true, html: '%LOCAL_REPLY_BODY%'}
  - {statuses: [501]}
  - statuses: [404]
    html: '<p>%REQ(x-name)%'
    json: '[%RESPONSE_CODE%, "%REQ(:path)%", "%REQ(x-name)%"]'
routes:
  - {match: {path: /empty}, respond: {status: 404}}
  - {match: {path: /own}, respond: {status: 404, body: own}}
  - {match: {path: /small}, to: app, max_request_body: 1B}
  - match: {path_prefix: /file}
    to: app
    error_pages: [{statuses: [5xx], upstream: true, file: {root: ROOT, path: /50x.html}}]
  - {match: {path: /down}, respond: {status: 204}, maintenance: {root: ROOT, path: /down.html}}
  - match: {path: /down/200}
    to: app
    headers: {response: {set: {cache-control: max-age=9}}}
    maintenance: {root: ROOT, path: /down.html, status: 200}
  - match: {path_prefix: /app}
    to: app
    headers: {response: {set: {x-edited: done}}}
"#;

async fn start() -> (TestProxy, Backend, TempDir) {
    let backend = Backend::http(|request| {
        let head = "HTTP/1.1 503 Busy\r\nretry-after: 7\r\nset-cookie: a=b\r\netag: \"1\"\r\n\
                    content-encoding: gzip\r\ntransfer-encoding: chunked\r\n\r\n";
        let path = request.head.split(' ').nth(1).unwrap();
        match path.rsplit('/').next().unwrap() {
            "stalled" => head.into(),
            "busy" => format!("{head}1\r\nx\r\n0\r\n\r\n").into(),
            code => status(code.parse().unwrap(), "original"),
        }
    })
    .await;
    let root = TempDir::new().unwrap();
    let config = CONFIG
        .replace("BIND", &fresh_address().to_string())
        .replace("BACKEND", &backend.address.to_string())
        .replace("ROOT", root.path().to_str().unwrap());
    let options = ProxyOptions {
        files_roots: vec![root.path().into()],
        // Each worker notices a new file at its own time.
        workers: 1,
        ..ProxyOptions::default()
    };
    (TestProxy::start_with(options, &config).await, backend, root)
}

async fn ask(client: &mut Client, request: &str, headers: &str) -> Response {
    client
        .send(&format!("{request} HTTP/1.1\r\nhost: a\r\n{headers}\r\n"))
        .await;
    client.response().await
}

#[tokio::test]
async fn a_maintenance_page_replaces_every_response_while_it_exists() {
    let (proxy, _backend, root) = start().await;
    let (proxy, page) = (&proxy, root.path().join("down.html"));
    let becomes = |path: &'static str, text: &'static str| {
        until(text, move || async move {
            (proxy.get(path).await.text() == text).then_some(())
        })
    };
    assert_eq!(proxy.get("/down").await.status, 204);
    assert_eq!(proxy.get("/down/200").await.text(), "original");
    fs::write(&page, "later").unwrap();
    becomes("/down", "later").await;
    becomes("/down/200", "later").await;
    for (request, status) in [
        ("GET /down", 503),
        ("GET /down/200", 200),
        ("POST /down/200", 503),
    ] {
        let response = ask(&mut proxy.connect().await, request, "").await;
        assert_eq!((response.status, response.text()), (status, "later"));
        assert!(response.header("content-type")[0].starts_with("text/html"));
        assert_eq!(response.header("cache-control"), ["no-store"]);
    }
    fs::remove_file(page).unwrap();
    becomes("/down/200", "original").await;
}

#[tokio::test]
async fn local_replies_get_the_accepted_form_with_escaped_values() {
    let (proxy, _backend, _root) = start().await;
    let (client, name) = (&mut proxy.connect().await, "<b \"'&\\");
    for path in ["/unrouted", "/empty"] {
        for (accept, is_html) in [
            ("text/html,*/*;q=0.8", true),
            ("*/*, TEXT/HTML", true),
            ("application/json;q=0, */*", true),
            ("text/html;level=1;q=0.5, application/*", false),
            ("text/html;q=0", false),
            ("*/*", false),
        ] {
            let headers = format!("accept: {accept}\r\nx-name: {name}\r\n");
            let response = ask(client, &format!("GET {path}"), &headers).await;
            assert_eq!(response.status, 404);
            assert_eq!(response.header("vary"), ["accept"]);
            assert_eq!(response.header("cache-control"), ["no-store"]);
            if is_html {
                assert_eq!(response.text(), "<p>&#60;b&#32;&#34;&#39;&#38;&#92;");
            } else {
                assert_eq!(response.header("content-type"), ["application/json"]);
                let body: Value = serde_json::from_str(response.text()).unwrap();
                assert_eq!(body, json!([404, path, name]));
            }
        }
    }
    assert_eq!(proxy.get("/own").await.text(), "own");
    client.send("GET / HTTP/1.1\r\nhost: unknown\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "listener: 100% 404");
    let rejected = ask(client, "POST /small", "content-length: 2\r\n").await;
    assert_eq!(rejected.text(), "listener: 100% 413");
    assert_eq!(rejected.header("proxy-status").len(), 1);
}

#[tokio::test]
async fn an_upstream_response_loses_only_its_body() {
    let (proxy, backend, _root) = start().await;
    let (client, page) = (&mut proxy.connect().await, "Service&#32;Unavailable");
    client
        .send("HEAD /app/stalled HTTP/1.1\r\nhost: a\r\n\r\n")
        .await;
    assert!(client.head().await.unwrap().contains("content-length: 23"));
    for request in ["GET /app/busy", "GET /app/stalled"] {
        let response = ask(client, request, "").await;
        assert_eq!((response.status, response.text()), (503, page));
        let names = [
            "retry-after",
            "set-cookie",
            "x-edited",
            "etag",
            "content-encoding",
        ];
        assert_eq!(
            names.map(|it| response.header(it).concat()),
            ["7", "a=b", "done", "", ""]
        );
    }
    for request in ["GET /app/200", "GET /app/404", "GET /app/501"] {
        assert_eq!(ask(client, request, "").await.text(), "original");
    }
    let seen = backend.seen();
    assert_eq!(seen[1].connection, seen[2].connection);
    assert_ne!(seen[2].connection, seen[3].connection);
    let grpc_web = "content-type: application/grpc-web\r\ncontent-length: 0\r\n";
    assert_eq!(
        ask(client, "POST /app/500", grpc_web).await.text(),
        "original"
    );
    eventually("the log lines", || proxy.log.lines().len() == 7).await;
    assert_eq!(proxy.log.lines()[1]["bytes_sent"], page.len());
}

#[tokio::test]
async fn a_missing_or_oversized_file_leaves_the_original_body() {
    let (proxy, _backend, root) = start().await;
    assert_eq!(proxy.get("/file/500").await.text(), "original");
    let path = root.path().join("50x.html");
    fs::write(&path, vec![0; (1 << 20) + 1]).unwrap();
    assert_eq!(proxy.get("/file/500").await.text(), "original");
    for page in ["large".repeat(30_000), "%PROTOCOL%".to_owned()] {
        fs::write(&path, &page).unwrap();
        let headers = "range: bytes=0-1\r\ncontent-length: 0\r\n";
        let response = ask(&mut proxy.connect().await, "POST /file/501", headers).await;
        assert_eq!((response.status, response.text()), (501, &*page));
        assert_eq!(response.header("content-type"), ["text/html"]);
    }
}
