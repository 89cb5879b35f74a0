//! Ordinary requests: what the upstream receives and what the client gets back.

use std::collections::BTreeMap;

use testkit::eventually;

use crate::harness::{Backend, Client, TestProxy, config, ok};
use crate::http2;

#[tokio::test]
async fn routes_by_host_and_path() {
    let (api, web) = (
        Backend::with_body("api").await,
        Backend::with_body("web").await,
    );
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: shop\ndomains: [shop.example, \"*.shop.example\"]\nroutes:\n\
         - match: {{ path_prefix: /api, methods: [GET] }}\n  to: api\n\
         - match: {{ path: /exact }}\n  \
         to: api\n- match: {{ path_prefix: /w }}\n  to: web\n\
         ---\nkind: Cluster\nname: api\nendpoints: [\"{}\"]\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{}\"]\n",
        api.address, web.address
    ))
    .await;
    let mut client = proxy.connect().await;
    for (method, host, path, expected) in [
        ("GET", "shop.example", "/api/x?y=1", Some("api")),
        ("GET", "SHOP.example:80", "/api", Some("api")),
        ("GET", "a.b.shop.example", "/w/../api//x", Some("api")),
        ("GET", "shop.example", "/exact", Some("api")),
        ("GET", "shop.example", "/w", Some("web")),
        ("POST", "shop.example", "/api", None),
        ("GET", "shop.example", "/apis", None),
        ("GET", "shop.example", "/exact/", None),
        ("GET", "other.example", "/api", None),
    ] {
        client
            .send(&format!("{method} {path} HTTP/1.1\r\nhost: {host}\r\n\r\n"))
            .await;
        let response = client.response().await;
        match expected {
            Some(text) => assert_eq!(response.text(), text, "{method} {host} {path}"),
            None => {
                assert_eq!(response.status, 404, "{method} {host} {path}");
                let proxy_status = response.header("proxy-status")[0];
                assert!(proxy_status.starts_with("skein; error=destination_not_found"));
            }
        }
    }
    // The upstream receives the normalised path that was matched.
    let first =
        |backend: &Backend, n: usize| backend.seen()[n].head.lines().next().map(str::to_owned);
    assert_eq!(first(&api, 0).unwrap(), "GET /api/x?y=1 HTTP/1.1");
    assert_eq!(first(&api, 2).unwrap(), "GET /api/x HTTP/1.1");
    assert_eq!(api.seen()[1].header("host"), ["SHOP.example:80"]);
}

#[tokio::test]
async fn traffic_is_split_by_weight() {
    let (old, new) = (
        Backend::with_body("old").await,
        Backend::with_body("new").await,
    );
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n\
         - to: {{ old: 75, new: 25 }}\n\
         ---\nkind: Cluster\nname: old\nendpoints: [\"{}\"]\n\
         ---\nkind: Cluster\nname: new\nendpoints: [\"{}\"]\n",
        old.address, new.address
    ))
    .await;
    let mut client = proxy.connect().await;
    for _ in 0..1000 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        assert_eq!(client.response().await.status, 200);
    }
    let share = new.seen().len();
    assert!((190..310).contains(&share), "{share} of 1000");
    assert_eq!(old.seen().len() + share, 1000);
}

#[tokio::test]
async fn reuses_upstream_connections() {
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    for _ in 0..20 {
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let response = client.response().await;
        assert_eq!((response.status, response.text()), (200, "hi"));
        assert!(response.header("connection").is_empty());
        assert_eq!(response.header("date").len(), 1);
    }
    let seen = backend.seen();
    assert!(seen.iter().all(|request| request.connection == 0));
    proxy
        .wait_for_metric("cluster_upstream_cx_total", "", 1.0)
        .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 20.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_total", "edge", 20.0)
        .await;
    proxy
        .wait_for_metric("http_downstream_rq_xx_total", "class=\"2\"", 20.0)
        .await;
}

#[tokio::test]
async fn responds_to_pipelined_requests_in_order() {
    let backend = Backend::http(|seen| ok(seen.head.split(' ').nth(1).unwrap())).await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send(
            "GET /1 HTTP/1.1\r\nhost: a\r\n\r\n\
             POST /2 HTTP/1.1\r\nhost: a\r\ncontent-length: 3\r\n\r\nabc\
             POST /3 HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n3\r\nxyz\r\n0\r\n\r\n\
             GET /4 HTTP/1.1\r\nhost: a\r\n\r\n",
        )
        .await;
    for path in ["/1", "/2", "/3", "/4"] {
        assert_eq!(client.response().await.text(), path);
    }
    let bodies: Vec<_> = backend.seen().into_iter().map(|seen| seen.body).collect();
    assert_eq!(bodies, [&b""[..], b"abc", b"xyz", b""]);
}

#[tokio::test]
async fn adds_forwarding_headers_and_removes_hop_by_hop_headers() {
    let backend = Backend::http(|_| {
        b"HTTP/1.1 200 OK\r\nconnection: x-inner, keep-alive\r\nx-inner: 1\r\nkeep-alive: 5\r\n\
          x-outer: 2\r\ncontent-length: 0\r\n\r\n"
            .to_vec()
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send(
            "GET / HTTP/1.1\r\nhost: a\r\nconnection: close, x-private, x-forwarded-for\r\n\
             x-private: 1\r\nx-public: 2\r\nupgrade: websocket\r\nx-forwarded-for: 9.9.9.9\r\n\
             x-forwarded-proto: https\r\n\r\n",
        )
        .await;
    let response = client.response().await;
    assert_eq!(response.header("x-outer"), ["2"]);
    assert_eq!(response.header("connection"), ["close"]);
    assert!(response.header("x-inner").is_empty() && response.header("keep-alive").is_empty());
    assert!(client.is_closed().await);
    let seen = &backend.seen()[0];
    assert_eq!(seen.header("x-public"), ["2"]);
    assert_eq!(seen.header("x-forwarded-for"), ["127.0.0.1"]);
    assert_eq!(seen.header("x-forwarded-proto"), ["http"]);
    assert_eq!(seen.header("x-request-id")[0].len(), 36);
    for gone in ["x-private", "upgrade", "connection"] {
        assert!(seen.header(gone).is_empty(), "{gone}");
    }
}

#[tokio::test]
async fn http10_clients_never_get_chunked_bodies() {
    let backend = Backend::http(|seen| {
        if seen.head.starts_with("GET /chunked") {
            b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n".to_vec()
        } else {
            ok("hi")
        }
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("GET / HTTP/1.0\r\nhost: a\r\nconnection: keep-alive\r\n\r\n")
        .await;
    let response = client.response().await;
    assert_eq!(response.text(), "hi");
    assert_eq!(response.header("connection"), ["keep-alive"]);
    client
        .send("GET /chunked HTTP/1.0\r\nhost: a\r\n\r\n")
        .await;
    let response = client.response().await;
    assert_eq!(response.text(), "hi");
    assert!(response.header("transfer-encoding").is_empty());
    assert_eq!(response.header("connection"), ["close"]);
    assert_eq!(
        backend.seen()[0].head.lines().next(),
        Some("GET / HTTP/1.1")
    );
}

#[tokio::test]
async fn a_request_without_a_host_uses_the_listener_address() {
    let backend = Backend::with_body("hi").await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client.send("OPTIONS / HTTP/1.0\r\n\r\n").await;
    assert_eq!(client.response().await.status, 200);
    let host = format!("host: {}\r\n", proxy.address("edge"));
    let sent = backend.seen()[0].head.to_lowercase();
    assert!(sent.contains(&host), "{sent}");
}

#[tokio::test]
async fn frames_responses_without_a_body_correctly() {
    let backend = Backend::http(|seen| {
        let code = seen.head.split(['/', ' ']).nth(2).unwrap();
        format!("HTTP/1.1 {code} X\r\ncontent-length: 5\r\n\r\n").into_bytes()
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    for (method, code, length) in [
        ("HEAD", "200", &["5"][..]),
        ("GET", "304", &["5"]),
        ("GET", "204", &[]),
    ] {
        client
            .send(&format!("{method} /{code} HTTP/1.1\r\nhost: a\r\n\r\n"))
            .await;
        let head = client.head().await.unwrap();
        let lengths = head
            .lines()
            .filter_map(|line| line.strip_prefix("content-length: "));
        assert_eq!(lengths.collect::<Vec<_>>(), length, "{method} {code}");
    }
    assert!(client.buffer.is_empty());
    assert_eq!(backend.seen().len(), 3);
}

#[tokio::test]
async fn sends_100_continue_and_forwards_early_hints() {
    let backend = Backend::http(|seen| {
        assert!(seen.header("expect").is_empty());
        let mut bytes = b"HTTP/1.1 103 Early Hints\r\nlink: </x>\r\n\r\n".to_vec();
        bytes.extend(ok(&String::from_utf8_lossy(&seen.body)));
        bytes
    })
    .await;
    let proxy = TestProxy::start(&config("", "", &[backend.address])).await;
    let mut client = proxy.connect().await;
    client
        .send("PUT / HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ncontent-length: 4\r\n\r\n")
        .await;
    assert_eq!(client.head().await.unwrap(), "HTTP/1.1 100 Continue");
    client.send("body").await;
    let hints = client.head().await.unwrap();
    assert!(hints.starts_with("HTTP/1.1 103 ") && hints.contains("link: </x>"));
    assert_eq!(client.response().await.text(), "body");
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn requests_are_logged_as_json() {
    let backend = Backend::with_body("hi").await;
    let yaml = config("", "", &[backend.address])
        + "---\nkind: Defaults\nname: default\naccess_log: json\ntrusted_hops: 1\n";
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    client
        .send(
            "POST /p?q HTTP/1.1\r\nhost: a\r\nuser-agent: \"u\"\r\nx-forwarded-for: 7.7.7.7\r\n\
             x-request-id: me\r\ncontent-length: 3\r\n\r\nabc",
        )
        .await;
    client.response().await;
    client.send("nonsense\r\n\r\n").await;
    assert_eq!(client.response().await.status, 400);
    eventually("two lines", || proxy.log.lines().len() == 2).await;
    let lines = proxy.log.lines();
    let fields: BTreeMap<&str, &str> = [
        ("listener", "edge"),
        ("method", "POST"),
        ("host", "a"),
        ("path", "/p?q"),
        ("flags", "-"),
        ("client", "7.7.7.7"),
        ("cluster", "web"),
        ("virtual_host", "all"),
        ("user_agent", "\"u\""),
        ("request_id", "me"),
    ]
    .into();
    for (field, value) in fields {
        assert_eq!(lines[0][field], value, "{field}");
    }
    assert_eq!(lines[0]["upstream"], backend.address.to_string());
    assert_eq!(lines[0].get("tries"), None);
    let numbers = ["status", "bytes_received", "attempts"].map(|field| lines[0][field].as_u64());
    assert_eq!(numbers, [Some(200), Some(3), Some(1)]);
    assert_eq!(
        (&lines[1]["status"], &lines[1]["flags"]),
        (&400.into(), &"DPE".into())
    );
}

#[tokio::test]
async fn config_changes_reach_live_connections() {
    let (one, two) = (
        Backend::with_body("one").await,
        Backend::with_body("two").await,
    );
    let mut proxy = TestProxy::start(&config("", "", &[one.address])).await;
    let mut client = Client::connect(proxy.address("edge")).await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\n\r\n";
    client.send(request).await;
    assert_eq!(client.response().await.text(), "one");
    proxy.apply(&config("", "", &[two.address])).await;
    client.send(request).await;
    assert_eq!(client.response().await.text(), "two");
}

#[tokio::test]
async fn a_local_reply_leaves_the_connection_usable() {
    let backend = Backend::with_body("hi").await;
    let yaml = config("", "", &[backend.address]).replace("\"*\"", "a");
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    client
        .send("POST / HTTP/1.1\r\nhost: b\r\ncontent-length: 3\r\n\r\nabc")
        .await;
    assert_eq!(client.response().await.status, 404);
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    assert_eq!(client.response().await.text(), "hi");
}

#[tokio::test]
async fn routes_see_every_value_of_a_repeated_header() {
    let (users, admins) = (
        Backend::with_body("user").await,
        Backend::with_body("admin").await,
    );
    let proxy = TestProxy::start(&format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n\
         \x20 - {{ match: {{ headers: [{{ name: x-role, exact: user }}] }}, to: users }}\n\
         \x20 - {{ match: {{ headers: [{{ name: x-role, present: true }}] }}, to: admins }}\n\
         ---\nkind: Cluster\nname: users\nendpoints: [\"{}\"]\n\
         ---\nkind: Cluster\nname: admins\nendpoints: [\"{}\"]\n",
        users.address, admins.address
    ))
    .await;
    for (roles, by) in [
        ("x-role: user\r\n", "user"),
        // A request that the upstream would read as an administrator's must not match the user
        // route.
        ("x-role: user\r\nx-role: admin\r\n", "admin"),
        ("x-role: \u{e9}\r\n", "admin"),
    ] {
        let mut client = proxy.connect().await;
        client
            .send(&format!("GET / HTTP/1.1\r\nhost: a\r\n{roles}\r\n"))
            .await;
        assert_eq!(client.response().await.text(), by, "{roles}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn bytes_sent_counts_only_the_body() {
    let chunks = b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n";
    let backend = Backend::http(|_| chunks.to_vec()).await;
    let others =
        "match: { path: /far }\n  - { match: { path: /own }, respond: { status: 200, body: ok } }";
    let yaml = config(others, "", &[backend.address]) + "---\nkind: Defaults\naccess_log: json\n";
    let proxy = TestProxy::start(&yaml).await;
    let other = http2::Client::connect(proxy.address("edge")).await;
    let mut lengths = BTreeMap::new();
    for path in ["/far", "/own", "/none"] {
        lengths.insert(path, proxy.get(path).await.text().len());
        assert_eq!(other.get(path).await.text().len(), lengths[path]);
    }
    eventually("all lines", || proxy.log.lines().len() == 6).await;
    for line in proxy.log.lines() {
        let length = lengths[line["path"].as_str().unwrap()];
        assert_eq!(line["bytes_sent"], length, "{line}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn flags_a_stream_idle_timeout_on_a_silent_upstream() {
    let backend = Backend::raw(|stream, _| async move {
        let _open = stream;
        std::future::pending::<()>().await;
    })
    .await;
    let yaml = config("idle_timeout: 50ms", "", &[backend.address]);
    let proxy = TestProxy::start(&(yaml + "---\nkind: Defaults\naccess_log: json\n")).await;
    assert_eq!(proxy.get("/").await.status, 504);
    eventually("a line", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["flags"], "SI");
}
