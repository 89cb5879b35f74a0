//! Header edits at every config level, as the client and the upstream see them.

use std::sync::Arc;

use proxy_config::PrivateKey;
use proxy_config::compiled::ResourceName;
use proxy_server::{PlaintextKeys, PrivateKeys, ProxyOptions};

use crate::harness::{Backend, TestProxy, ok};
use crate::http2;

/// The `headers` setting at each config level.
#[derive(Clone, Copy, Default)]
struct Levels<'a> {
    listener: &'a str,
    host: &'a str,
    route: &'a str,
    cluster: &'a str,
}

/// A config with header edits on the listener, virtual host, route and cluster.
fn config(levels: Levels<'_>, backend: &Backend) -> String {
    let Levels {
        listener,
        host,
        route,
        cluster,
    } = levels;
    format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\nheaders: {{ {listener} }}\n\
         ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nheaders: {{ {host} }}\nroutes:\n\
         - {{ match: {{ path: /plain }}, to: bare }}\n\
         - {{ to: web, headers: {{ {route} }} }}\n\
         ---\nkind: Cluster\nname: web\nendpoints: [\"{0}\"]\nheaders: {{ {cluster} }}\n\
         ---\nkind: Cluster\nname: bare\nendpoints: [\"{0}\"]\n",
        backend.address
    )
}

#[tokio::test]
async fn the_most_specific_request_edit_wins() {
    let backend = Backend::with_body("ok").await;
    let levels = Levels {
        listener: "request: { set: { x-who: edge, x-path: '%REQ(:path)%', x-edge: a } }",
        host: "request: { set: { x-who: host }, add: { x-list: host }, remove: [x-edge, x-gone] }",
        route: "request: { set: { x-who: route }, add: { x-list: route }, add_if_absent: { x-own: none, x-new: n } }",
        cluster: "request: { set: { x-who: '%UPSTREAM_CLUSTER% 100%%' }, add: { x-list: '%REQ(x-none)%' } }",
    };
    let proxy = TestProxy::start(&config(levels, &backend)).await;
    let mut client = proxy.connect().await;
    let fields = "x-who: me\r\nx-list: me\r\nx-own: mine\r\nx-gone: 1\r\nX-Edge: 2\r\n";
    for path in ["/a/../b?c=d", "/plain"] {
        client
            .send(&format!("GET {path} HTTP/1.1\r\nhost: h\r\n{fields}\r\n"))
            .await;
        assert_eq!(client.response().await.status, 200);
    }
    let seen = backend.seen();
    let [changed, plain] = &*seen else {
        panic!("{seen:?}")
    };
    for (name, values) in [
        ("x-who", vec!["web 100%"]),
        ("x-list", vec!["me", "host", "route"]),
        ("x-own", vec!["mine"]),
        ("x-new", vec!["n"]),
        ("x-path", vec!["/b?c=d"]),
        ("x-edge", vec![]),
        ("x-gone", vec![]),
        ("x-forwarded-for", vec!["127.0.0.1"]),
    ] {
        assert_eq!(changed.header(name), values, "{name}: {}", changed.head);
    }
    assert_eq!(plain.header("x-who"), ["host"]);
    assert_eq!(plain.header("x-list"), ["me", "host"]);
}

#[tokio::test]
async fn variables_expand_from_the_request_and_the_response() {
    let backend = Backend::http(|_| {
        b"HTTP/1.1 201 Reason\r\nserver: s\r\nx-powered-by: p\r\ncontent-length: 2\r\n\r\nok".into()
    })
    .await;
    let levels = Levels {
        listener: "response: { remove: [server, x-powered-by], set: { x-id: '%REQ(X-Request-Id)%' } }",
        host: "response: { set: { x-frame-options: DENY } }",
        route: "request: { set: { x-seen: '%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT% %DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT% %PROTOCOL% %REQ(:METHOD)% %REQ(:authority)% %VIRTUAL_HOST_NAME%', x-at: '%START_TIME%' } }",
        cluster: "response: { set: { x-from: '%UPSTREAM_HOST% %RESPONSE_CODE%' } }",
    };
    let yaml = config(levels, &backend) + "---\nkind: Defaults\ntrusted_hops: 1\n";
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    client
        .send(
            "GET / HTTP/1.1\r\nhost: H:1\r\nx-forwarded-for: 9.9.9.9, 8.8.8.8\r\n\
             x-request-id: me\r\n\r\n",
        )
        .await;
    let response = client.response().await;
    let endpoint = format!("{} 201", backend.address);
    for (name, values) in [
        ("server", vec![]),
        ("x-powered-by", vec![]),
        ("x-id", vec!["me"]),
        ("x-frame-options", vec!["DENY"]),
        ("x-from", vec![endpoint.as_str()]),
    ] {
        assert_eq!(response.header(name), values, "{name}: {}", response.head);
    }
    let seen = backend.seen().pop().unwrap();
    assert_eq!(
        seen.header("x-seen"),
        ["8.8.8.8 127.0.0.1 HTTP/1.1 GET H:1 all"]
    );
    let [at] = *seen.header("x-at") else {
        panic!("{}", seen.head)
    };
    assert!(at.ends_with('Z') && at.contains('T'), "{at}");
}

#[tokio::test]
async fn the_connection_header_cannot_remove_a_configured_header() {
    let reply = "HTTP/1.1 200 Reason\r\nconnection: x-set, x-secret\r\nx-secret: 1\r\n\
                  x-set: theirs\r\ncontent-length: 2\r\n\r\nok";
    let backend = Backend::http(move |_| reply.into()).await;
    let levels = Levels {
        route: "request: { set: { x-set: ours } }, response: { set: { x-set: ours } }",
        ..Levels::default()
    };
    let proxy = TestProxy::start(&config(levels, &backend)).await;
    let mut client = proxy.connect().await;
    let request = "POST / HTTP/1.1\r\nhost: h\r\nconnection: x-set, x-secret, close\r\n\
                   x-secret: 1\r\nx-set: forged\r\ncontent-length: 3\r\n\r\nabc";
    client.send(request).await;
    let response = client.response().await;
    assert_eq!(response.header("x-set"), ["ours"]);
    assert!(response.header("x-secret").is_empty());
    // The client's `close` option is still honoured.
    assert!(client.is_closed().await);
    let seen = backend.seen().pop().unwrap();
    assert_eq!(
        (seen.header("x-set"), &*seen.body),
        (vec!["ours"], &b"abc"[..])
    );
    assert!(seen.header("x-secret").is_empty());
}

#[tokio::test]
async fn each_attempt_has_the_edits_applied_once() {
    let backend = Backend::http(|seen| match seen.connection {
        0 => b"HTTP/1.1 503 Reason\r\nconnection: close\r\ncontent-length: 0\r\n\r\n".into(),
        _ => ok("ok"),
    })
    .await;
    let route = "request: { add: { x-a: '1' } } }, retry: { when: [5xx]";
    let proxy = TestProxy::start(&config(
        Levels {
            route,
            ..Levels::default()
        },
        &backend,
    ))
    .await;
    assert_eq!(proxy.get("/").await.text(), "ok");
    let seen = backend.seen();
    assert_eq!(seen.len(), 2);
    assert!(seen.iter().all(|seen| seen.header("x-a") == ["1"]));
}

#[tokio::test]
async fn response_edits_apply_to_local_replies_once_a_route_matched() {
    let backend = Backend::with_body("ok").await;
    let levels = Levels {
        listener: "response: { set: { x-edge: '1' } }",
        host: "response: { set: { x-host: '%RESPONSE_CODE% %UPSTREAM_CLUSTER%%UPSTREAM_HOST%' } }",
        cluster: "response: { add: { x-cluster: '%UPSTREAM_CLUSTER%' } }",
        ..Levels::default()
    };
    let yaml = config(levels, &backend).replace(
        "- { match: { path: /plain }, to: bare }",
        "- { match: { path: /own }, respond: { status: 404, body: gone, headers: { x-edge: '0' } }, \
           headers: { response: { set: { content-type: text/html } } } }\n\
         - { match: { path: /moved }, redirect: { path: /own } }\n\
         - { match: { path: /none }, to: none }",
    ) + "---\nkind: Cluster\nname: none\nendpoints: [\"127.0.0.1:1\"]\n\
         headers: { response: { set: { x-cluster: none, proxy-status: hidden } } }\n";
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    for (path, status, host, cluster) in [
        ("/own", 404, "404", vec![]),
        ("/moved", 301, "301", vec![]),
        ("/none", 503, "503 none", vec!["none"]),
    ] {
        client
            .send(&format!("GET {path} HTTP/1.1\r\nhost: h\r\n\r\n"))
            .await;
        let response = client.response().await;
        assert_eq!(response.status, status, "{}", response.head);
        assert_eq!(response.header("x-edge"), ["1"]);
        assert_eq!(response.header("x-host"), [host]);
        assert_eq!(response.header("x-cluster"), cluster);
        match path {
            "/own" => {
                assert_eq!(response.text(), "gone");
                assert_eq!(response.header("content-type"), ["text/html"]);
            }
            "/moved" => assert_eq!(response.header("location"), ["http://h/own"]),
            _ => assert_eq!(response.header("proxy-status"), ["hidden"]),
        }
    }
}

#[tokio::test]
async fn only_the_listeners_response_edits_apply_if_no_route_matches() {
    let backend = Backend::with_body("ok").await;
    let levels = Levels {
        listener: "response: { add: { x-edge: '%RESPONSE_CODE% %REQ(:path)%' } }, \
                   response_on_success: { set: { x-success: '1' } }",
        host: "response: { set: { x-host: '1' } }",
        ..Levels::default()
    };
    let yaml = config(levels, &backend)
        .replace("[\"*\"]", "[h]")
        .replace("{ to: web,", "{ match: { path: /web }, to: web,");
    let proxy = TestProxy::start(&yaml).await;
    let mut client = proxy.connect().await;
    for host in ["h", "unknown"] {
        client
            .send(&format!("GET /none HTTP/1.1\r\nhost: {host}\r\n\r\n"))
            .await;
        let response = client.response().await;
        assert_eq!(response.status, 404, "{}", response.head);
        assert_eq!(response.header("x-edge"), ["404 /none"]);
        assert!(response.header("x-success").is_empty());
        assert!(response.header("x-host").is_empty());
    }
}

#[tokio::test]
async fn edits_apply_to_http2_clients() {
    let backend = Backend::http(|_| {
        b"HTTP/1.1 200 OK\r\nserver: s\r\nconnection: x-hop\r\nx-hop: 1\r\ncontent-length: 2\r\n\r\nok"
            .into()
    })
    .await;
    let levels = Levels {
        listener: "request: { set: { x-who: edge, x-by: '%PROTOCOL%' } }",
        host: "request: { add: { x-list: host } }, response: { set: { x-back: '%RESPONSE_CODE%' } }",
        route: "request: { remove: [x-gone] }, response: { remove: [server] }",
        cluster: "request: { set: { x-who: '%UPSTREAM_CLUSTER%' } }",
    };
    let proxy = TestProxy::start(&config(levels, &backend)).await;
    let client = http2::Client::connect(proxy.address("edge")).await;
    let request = http2::request_to("POST", "/")
        .header("x-list", "me")
        .header("x-gone", "1");
    let response = client.post(request, b"body", None).await.unwrap();
    assert_eq!((response.text(), response.header("x-back")), ("ok", "200"));
    assert_eq!(
        (response.header("server"), response.header("x-hop")),
        ("", "")
    );
    let seen = &backend.seen()[0];
    for (name, values) in [
        ("x-who", vec!["web"]),
        ("x-by", vec!["HTTP/2"]),
        ("x-list", vec!["me", "host"]),
        ("x-gone", vec![]),
    ] {
        assert_eq!(seen.header(name), values, "{name}: {}", seen.head);
    }
    assert_eq!(seen.body, b"body");
}

/// Names that WSGI, CGI and PHP treat as a header that Skein or the config sets.
const IMITATED: [&str; 8] = [
    "x_forwarded_client_cert",
    "x_forwarded_for",
    "x-forwarded_for",
    "x_forwarded_proto",
    "x_request_id",
    "content_length",
    "x_tenant",
    "x_gone",
];

#[tokio::test]
async fn removes_underscore_lookalikes_of_trusted_headers() {
    let backend = Backend::with_body("ok").await;
    let edge = "request: { set: { x-tenant: ours, x_forwarded_proto: ours }, remove: [x-gone] }";
    let yaml = config(
        Levels {
            listener: edge,
            ..Levels::default()
        },
        &backend,
    ) + "---\nkind: Defaults\ntrusted_hops: 1\n";
    let proxy = TestProxy::start(&yaml).await;
    let forged = IMITATED.map(|name| format!("{name}: 7\r\n")).concat();
    let mut old = proxy.connect().await;
    old.send(&format!(
        "GET / HTTP/1.1\r\nhost: h\r\n{forged}x_own: 1\r\nx-forwarded-for: 9.9.9.9\r\n\r\n"
    ))
    .await;
    assert_eq!(old.response().await.text(), "ok");
    let client = http2::Client::connect(proxy.address("edge")).await;
    let own = http2::request_to("GET", "/").header("x_own", "1");
    let own = own.header("x-forwarded-for", "9.9.9.9");
    let request = IMITATED
        .iter()
        .fold(own, |all, name| all.header(*name, "7"));
    assert_eq!(client.post(request, b"", None).await.unwrap().text(), "ok");
    let seen = backend.seen();
    assert_eq!(seen.len(), 2);
    for seen in &seen {
        assert!(!seen.head.contains(": 7\r\n"), "{}", seen.head);
        for (name, value) in [
            ("x_own", "1"),
            ("x-tenant", "ours"),
            // A name that the config itself sets is kept.
            ("x_forwarded_proto", "ours"),
            ("x-forwarded-for", "9.9.9.9, 127.0.0.1"),
        ] {
            assert_eq!(seen.header(name), [value], "{name}: {}", seen.head);
        }
    }
}

/// Has only the data key 1, whose cipher changes nothing.
#[derive(Debug)]
struct OneDataKey;

impl PrivateKeys for OneDataKey {
    fn open(&self, secret: &ResourceName, key: &PrivateKey) -> Result<Arc<str>, ::tls::LoadError> {
        match key.sealed() {
            Some(("0000000000000001", text)) => Ok(text.into()),
            _ => PlaintextKeys.open(secret, key),
        }
    }
}

#[tokio::test]
async fn a_request_is_not_forwarded_without_the_value_of_its_secret() {
    let backend = Backend::with_body("ok").await;
    let edit = "request: { add: { x-key: { secret: s, key: k } } }";
    let levels = Levels {
        listener: edit,
        host: edit,
        route: edit,
        cluster: edit,
    };
    let yaml = |data_key: u8, fingerprint: u8| {
        let value = format!("sealed:{data_key:016}:YWJj:{fingerprint}:3:line");
        config(levels, &backend)
            + &format!("---\nkind: Secret\nname: s\nvalues: {{ k: '{value}' }}")
    };
    let options = ProxyOptions {
        private_keys: Arc::new(OneDataKey),
        ..ProxyOptions::default()
    };
    let mut proxy = TestProxy::start_with(options, &yaml(2, 1)).await;
    // A value that was only resealed stays usable, but a new one does not.
    for (data_key, fingerprint, status, errors) in [
        (2, 1, 503, 3),
        (1, 1, 200, 0),
        (2, 1, 200, 0),
        (2, 2, 503, 3),
    ] {
        proxy.apply(&yaml(data_key, fingerprint)).await;
        assert_eq!(proxy.get("/").await.status, status);
        assert_eq!(proxy.server.filter_errors().borrow().len(), errors);
    }
}
