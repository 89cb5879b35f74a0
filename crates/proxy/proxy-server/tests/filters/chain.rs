//! How filters work together: their order, `skip_filters`, forged headers, and config changes.

use proxy_config::filter::api_key::KeyHash;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

use crate::harness::{Backend, TIMEOUT, fresh_address, read_head};
use crate::pki::Authority;
use crate::support::{Gateway, Protocol, with_filters, with_host};

/// A filter that denies the requests that have the header `x-NAME`.
fn denier(name: &str) -> String {
    let rule = format!("{{ headers: [{{ name: x-{name}, present: true }}] }}");
    format!("{{ name: {name}, authorize: {{ deny: [{rule}] }} }}")
}

async fn three_levels() -> Gateway {
    let (listener, host, route) = (denier("listener"), denier("host"), denier("route"));
    let yaml = with_host(&format!(
        "filters: [{host}]\nroutes:\n\
         - {{ match: {{ path: /by-name }}, skip_filters: [listener], to: api }}\n\
         - {{ match: {{ path: /by-type }}, skip_filters: [authorize], filters: [{route}], to: api }}\n\
         - {{ match: {{ path: /direct }}, respond: {{ status: 200 }} }}\n\
         - {{ filters: [{route}], to: api }}"
    ));
    let with_listener_filter = format!("protocol: http\nfilters: [{listener}]");
    Gateway::start(&yaml.replace("protocol: http", &with_listener_filter)).await
}

#[tokio::test]
async fn the_listener_runs_first_then_the_virtual_host_then_the_route() {
    let gateway = three_levels().await;
    let headers = [("x-listener", "1"), ("x-host", "1"), ("x-route", "1")];
    for first in 0..3 {
        let reply = gateway.get(Protocol::Http1, "/", &headers[first..]).await;
        assert_eq!(
            reply.header("proxy-status"),
            "skein; error=http_request_denied"
        );
        let denied = ["listener", "host", "route"].map(|name| gateway.results(name, "denied"));
        assert_eq!(denied, [0, 1, 2].map(|level| u64::from(level <= first)));
    }
}

#[tokio::test]
async fn a_route_skips_inherited_filters_by_name_or_type() {
    let gateway = three_levels().await;
    for (path, header, status) in [
        ("/by-name", "x-listener", 200),
        ("/by-name", "x-host", 403),
        ("/by-type", "x-listener", 200),
        ("/by-type", "x-host", 200),
        ("/by-type", "x-route", 403),
        ("/direct", "x-host", 403),
    ] {
        let reply = gateway.get(Protocol::Http1, path, &[(header, "1")]).await;
        assert_eq!(reply.status, status, "{path} {header}");
    }
}

#[tokio::test]
async fn a_filter_keeps_its_state_until_its_settings_change() {
    let yaml = with_filters(&format!("[{}]", denier("a")));
    let mut gateway = Gateway::start(&yaml).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

    gateway
        .apply(&yaml.replace("to: api", "to: api, timeout: 9s"))
        .await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
    assert_eq!(gateway.results("a", "allowed"), 2);

    gateway.apply(&yaml.replace("x-a", "x-b")).await;
    assert_eq!(gateway.results("a", "allowed"), 0);
    assert_eq!(
        gateway
            .get(Protocol::Http1, "/", &[("x-b", "1")])
            .await
            .status,
        403
    );

    gateway.apply(&with_filters("[]")).await;
    gateway
        .get(Protocol::Http1, "/", &[("x-b", "1")])
        .await
        .assert_ok();
    assert!(!gateway.proxy.metrics().contains("filter_requests"));
}

/// An optional filter that accepts the key `name` in the header `x-NAME`, and sets `x-user`.
fn key_filter(name: &str) -> String {
    let keys = format!("keys: {{ {name}: '{}' }}", KeyHash::of(name.as_bytes()));
    let from = format!("from: {{ header: x-{name} }}");
    format!("{{ api_key: {{ {keys}, {from}, optional: true, name_header: x-user }} }}")
}

#[tokio::test]
async fn a_verified_identity_survives_later_filters_and_a_forged_one_never_returns() {
    let gateway = Gateway::start(&with_host(&format!(
        "filters: [{}, {}]\nroutes: [{{ to: api }}]\n\
         headers: {{ request: {{ set: {{ x-copy: '%REQ(x-user)%' }} }} }}",
        key_filter("ann"),
        key_filter("bob")
    )))
    .await;
    for (key, users) in [("x-ann", &["ann"][..]), ("x-none", &[])] {
        let headers = [(key, "ann"), ("x-user", "root")];
        gateway
            .get(Protocol::Http1, "/", &headers)
            .await
            .assert_ok();
        assert_eq!(gateway.upstream.last_header("x-user"), users);
        assert_eq!(gateway.upstream.last_header("x-copy"), users);
    }
}

#[tokio::test]
async fn an_identity_cannot_be_forged_in_a_trailer() {
    let (sender, mut received) = tokio::sync::mpsc::channel(1);
    let upstream = Backend::raw(move |mut stream, _| {
        let sender = sender.clone();
        async move {
            let mut text = Vec::new();
            while !text.ends_with(b"x-last: 1\r\n\r\n") {
                text.push(stream.read_u8().await.unwrap());
            }
            sender.send(String::from_utf8(text).unwrap()).await.unwrap();
        }
    })
    .await;
    let yaml = with_filters(&format!("[{}]", key_filter("ann")));
    let gateway =
        Gateway::start(&yaml.replace("127.0.0.1:9000", &upstream.address.to_string())).await;
    let mut client = gateway.proxy.connect().await;
    client
        .send(
            "POST / HTTP/1.1\r\nhost: a\r\ntransfer-encoding: chunked\r\n\r\n\
                 1\r\na\r\n0\r\nx-first: 1\r\nx-user: root\r\nx-last: 1\r\n\r\n",
        )
        .await;
    let request = timeout(TIMEOUT, received.recv()).await.unwrap().unwrap();
    assert!(!request.contains("root"), "{request}");
}

#[tokio::test]
async fn a_header_that_the_upstream_will_not_get_satisfies_no_rule() {
    let filters = "[{ authorize: { allow: [{ headers: [{ name: x-a, present: true }] }] } }]";
    let gateway = Gateway::start(&with_filters(filters)).await;
    let headers = [("x-a", "1"), ("connection", "x-a")];
    assert_eq!(
        gateway.get(Protocol::Http1, "/", &headers).await.status,
        403
    );
}

#[tokio::test]
async fn a_body_is_not_read_for_a_request_that_an_earlier_filter_rejects() {
    let check = "{ ext_authz: { cluster: api, body: { max_size: 1KiB } } }";
    let gateway = Gateway::start(&with_filters(&format!("[{}, {check}]", denier("a")))).await;
    let head = "POST / HTTP/1.1\r\nhost: a\r\ncontent-length: 2\r\nexpect: 100-continue\r\n";
    let mut client = gateway.proxy.connect().await;
    client.send(&format!("{head}x-a: 1\r\n\r\n")).await;
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 403"));

    let mut client = gateway.proxy.connect().await;
    client.send(&format!("{head}\r\n")).await;
    assert!(client.head().await.unwrap().starts_with("HTTP/1.1 100"));
    client.send("hi").await;
    assert_eq!(client.response().await.status, 200);
    let requests = gateway.upstream.requests();
    let bodies: Vec<_> = requests.iter().map(http::Request::body).collect();
    assert_eq!(bodies, ["hi", "hi"]);
}

#[tokio::test]
async fn a_broken_denial_does_not_fail_open() {
    for response in [
        "HTTP/1.1 403 Forbidden\r\ncontent-length: 1\r\ncontent-length: 2\r\n\r\n",
        "HTTP/1.1 403 Forbidden\r\nconnection: close\r\ncontent-length: 9\r\n\r\ncut",
    ] {
        let service = Backend::raw(move |mut stream, _| async move {
            read_head(&mut stream, &mut Vec::new()).await;
            stream.write_all(response.as_bytes()).await.unwrap();
        })
        .await;
        let address = service.address;
        for target in [
            "cluster: authz".to_owned(),
            format!("url: 'http://{address}/'"),
        ] {
            let filter =
                format!("[{{ ext_authz: {{ {target}, fail_open: true, timeout: 10s }} }}]");
            let cluster =
                format!("---\n{{ kind: Cluster, name: authz, endpoints: ['{address}'] }}");
            let gateway = Gateway::start(&(with_filters(&filter) + &cluster)).await;
            let reply = gateway.get(Protocol::Http1, "/", &[]).await;
            assert_eq!(reply.status, 403, "{target}: {response}");
        }
    }
}

#[tokio::test]
async fn a_filter_that_cannot_start_fails_closed_until_it_can() {
    let directory = tempfile::tempdir().unwrap();
    let ca_file = directory.path().join("ca.pem");
    let jwt = |jwks: &str| {
        with_filters(&format!(
            "[{{ jwt: {{ optional: true, jwks: {{ {jwks} }} }} }}]"
        ))
    };
    let url = format!("url: 'https://{}/'", fresh_address());
    let ca = Authority::new();
    let with_ca = |path: &std::path::Path| jwt(&format!("{url}, trusted_ca: {}", path.display()));
    let mut gateway = Gateway::start(&with_ca(&ca.ca())).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();

    gateway.apply(&with_ca(&ca_file)).await;
    assert_eq!(gateway.get(Protocol::Http1, "/", &[]).await.status, 500);
    assert_eq!(gateway.proxy.server.filter_errors().borrow().len(), 1);
    assert_eq!(gateway.proxy.metric("skein_filter_start_failed", ""), 1.0);

    std::fs::copy(ca.ca(), &ca_file).unwrap();
    gateway.apply(&with_ca(&ca_file)).await;
    gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
    assert!(gateway.proxy.server.filter_errors().borrow().is_empty());
}

#[tokio::test]
async fn a_limit_by_a_removed_credential_has_a_bucket_for_each_user() {
    let keys = ["a", "b"].map(|key| format!("{key}: '{}'", KeyHash::of(key.as_bytes())));
    let gateway = Gateway::start(&with_filters(&format!(
        "[{{ api_key: {{ keys: {{ {} }} }} }}, \
         {{ rate_limit: {{ requests: 1, per: 1h, by: {{ header: x-api-key }} }} }}]",
        keys.join(", ")
    )))
    .await;
    for (key, status) in [("a", 200), ("a", 429), ("b", 200)] {
        let reply = gateway
            .get(Protocol::Http1, "/", &[("x-api-key", key)])
            .await;
        assert_eq!(reply.status, status, "{key}");
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_key_in_the_query_is_not_logged_when_an_earlier_filter_replies() {
    let keys = format!("keys: {{ a: '{}' }}", KeyHash::of(b"secret"));
    let filters = format!(
        "[{}, {{ api_key: {{ {keys}, from: {{ query: key }} }} }}]",
        denier("a")
    );
    let gateway = Gateway::start(&with_filters(&filters)).await;
    let reply = gateway
        .get(Protocol::Http1, "/?key=secret&b=1", &[("x-a", "1")])
        .await;
    let line = gateway.log_line(reply.header("x-request-id")).await;
    assert_eq!(line["path"], "/?b=1");
}

#[tokio::test]
async fn a_named_route_keeps_its_limits_when_another_is_inserted() {
    let limit = "[{ rate_limit: { requests: 1, per: 1h, by: route } }]";
    for (of_host, of_route) in [(limit, "[]"), ("[]", limit)] {
        let yaml = |inserted: &str| {
            let named = format!("{{ name: a, filters: {of_route}, to: api }}");
            with_host(&format!("filters: {of_host}\nroutes: [{inserted}{named}]"))
        };
        let mut gateway = Gateway::start(&yaml("")).await;
        gateway.get(Protocol::Http1, "/", &[]).await.assert_ok();
        gateway
            .apply(&yaml("{ match: { path: /new }, to: api }, "))
            .await;
        gateway.get(Protocol::Http1, "/new", &[]).await.assert_ok();
        assert_eq!(gateway.get(Protocol::Http1, "/", &[]).await.status, 429);
    }
}
