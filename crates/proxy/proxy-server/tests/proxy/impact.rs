//! The predicted impact of a config, compared with what the proxy then does.

use std::time::Duration;

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64;
use mesh_report::report::{Effect, NodeImpact};
use testkit::eventually;
use tokio::net::UdpSocket;

use crate::harness::{Backend, Client, TestProxy, compiled, fresh_address};
use crate::pki::{Authority, try_connect};

async fn impact(proxy: &TestProxy, old: &str, new: &str) -> NodeImpact {
    proxy
        .server
        .impact(compiled(old), compiled(new), Duration::ZERO)
        .await
}

fn site(listener: &str, backend: &Backend) -> String {
    format!(
        "{{kind: Listener, name: edge, bind: '{}', protocol: http, {listener}}}\n---\n\
         {{kind: VirtualHost, name: shop, domains: [a], routes: [ROUTES]}}\n---\n\
         {{kind: Cluster, name: app, endpoints: ['{}']}}\n---\n\
         {{kind: Cluster, name: empty, service: nothing}}\n",
        fresh_address(),
        backend.address
    )
}

/// The method, the path, and all that follows the host.
type Request<'a> = (&'a str, &'a str, &'a str);

/// The status of the second of two requests, or `blocked` if a browser would hide a success.
async fn outcome(proxy: &TestProxy, (method, path, rest): Request<'_>) -> String {
    let send = async || {
        let mut client = proxy.connect().await;
        client
            .send(&format!("{method} {path} HTTP/1.1\r\nhost: a\r\n{rest}"))
            .await;
        client.response().await
    };
    send().await;
    let response = send().await;
    let is_hidden = response.header("access-control-allow-origin").is_empty();
    match response.status {
        200 if is_hidden && rest.contains("origin: https://b") => "blocked".to_owned(),
        status => status.to_string(),
    }
}

/// Predicts a change, makes it, compares the outcomes, and reverts it. Returns how many failed.
async fn compare(
    proxy: &mut TestProxy,
    backend: &Backend,
    [old, new]: [&str; 2],
    requests: &[Request<'_>],
) -> usize {
    let (seen, mut failed) = (backend.seen().len(), 0);
    let rows = impact(proxy, old, new).await.rows;
    assert_eq!(backend.seen().len(), seen);
    proxy.apply(new).await;
    for &request in requests {
        let traffic = format!("{} a{}", request.0, request.1);
        let row = rows
            .iter()
            .find(|it| it.traffic == traffic && it.effect == Effect::Fails);
        let status = outcome(proxy, request).await;
        assert!(
            row.map_or("200", |it| &it.after).contains(&status),
            "{new}: {traffic} got {status}: {rows:#?}"
        );
        failed += usize::from(row.is_some());
    }
    proxy.apply(old).await;
    failed
}

const GUARDED_ROUTES: &str = "\
    {match: {path: /jwt}, to: app, filters: [\
      jwt: {issuer: id, audiences: [api], jwks: {hmac: {secret: s, key: k}}}, \
      authorize: {allow: [claims: {role: admin}]}]}, \
    {match: {path: /basic}, to: app, filters: [\
      basic_auth: {users: {ann: '{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g='}}, \
      rate_limit: {requests: 1, per: 1h, by: user, \
        plans: [{name: gold, users: [ann], requests: 900, per: 1m}]}]}, \
    {match: {path: /tenant}, to: app, filters: [\
      rate_limit: {requests: 800, per: 1m, by: {header: x-tenant}}]}, \
    {match: {path: /open}, to: app}, \
    {to: app, filters: [cors: {origins: ['https://b'], methods: [PUT]}]}";

#[tokio::test]
async fn predictions_equal_the_statuses_after_the_change_of_a_filter() {
    let (backend, issuer) = (Backend::with_body("hi").await, Backend::with_body("").await);
    let (secret, claims) = ("s".repeat(32), r#"{"iss":"id","aud":"api","role":"admin"}"#);
    let token = [r#"{"alg":"HS256"}"#, claims]
        .map(|it| BASE64.encode(it))
        .join(".");
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let tag = BASE64.encode(hmac::sign(&key, token.as_bytes()));
    let bearer = format!("authorization: Bearer {token}.{tag}\r\n\r\n");
    let basic = "authorization: Basic YW5uOnBhc3N3b3Jk\r\n\r\n";
    let preflight = "origin: https://b\r\naccess-control-request-method: PUT\r\n\r\n";
    let requests = [
        ("GET", "/jwt", &*bearer),
        ("GET", "/basic", basic),
        ("GET", "/tenant", "x-tenant: t\r\n\r\n"),
        ("GET", "/open", "cookie: theme=dark\r\n\r\n"),
        ("GET", "/cross", "origin: https://b\r\n\r\n"),
        ("GET", "/same", "origin: http://a\r\n\r\n"),
        ("OPTIONS", "/cross", preflight),
    ];
    let old = site("", &backend).replace("ROUTES", GUARDED_ROUTES)
        + &format!("---\n{{kind: Secret, name: s, values: {{k: {secret}}}}}");
    let oidc = format!(
        "/open}}, filters: [oidc: {{issuer: 'http://{}', client_id: app, \
         cookie_secret: {{secret: s, key: k}}}}]",
        issuer.address
    );
    let mut proxy = TestProxy::start(&old).await;
    for request in requests {
        assert_eq!(outcome(&proxy, request).await, "200", "{request:?}");
    }
    for (part, replacement, failures) in [
        ("issuer: id", "issuer: other", 1),
        ("[api]", "[web]", 1),
        ("[api]", "[web, api]", 0),
        ("role: admin", "role: owner", 1),
        ("role: admin", "roles: admin", 1),
        ("{ann:", "{bob:", 1),
        ("[ann]", "[anne]", 1),
        ("900, per: 1m", "700, per: 1m", 0),
        ("800, per: 1m", "1, per: 1h", 1),
        ("/open}", &*oidc, 1),
        ("[PUT]", "[POST]", 1),
        ("'https://b'", "'https://c'", 2),
        ("'https://b'", "'https://c', 'https://b'", 0),
    ] {
        let new = old.replace(part, replacement);
        let failed = compare(&mut proxy, &backend, [&old, &new], &requests).await;
        assert_eq!(failed, failures, "{replacement}");
    }
    let new = old.replace("cors: {origins: ['https://b'], methods: [PUT]}", "");
    let failed = compare(&mut proxy, &backend, [&old, &new], &requests[..6]).await;
    assert_eq!(failed, 1);
}

#[tokio::test]
async fn predictions_equal_the_statuses_after_the_change() {
    const REQUESTS: [Request<'_>; 5] = [
        ("GET", "/", "\r\n"),
        ("GET", "/beta", "x-team: red\r\n\r\n"),
        ("GET", "/stable", "x-team: blue\r\n\r\n"),
        ("POST", "/cart", "content-length: 3\r\n\r\nabc"),
        (
            "POST",
            "/stream",
            "transfer-encoding: chunked\r\n\r\n3\r\nabc\r\n0\r\n\r\n",
        ),
    ];
    const RED: &str = "match: {headers: [{name: x-team, exact: red}]}";
    let backend = Backend::with_body("hi").await;
    let site = site("", &backend);
    let old = site.replace("ROUTES", &format!("{{{RED}, to: app}}, {{to: app}}"));
    let mut proxy = TestProxy::start(&old).await;
    for request in REQUESTS {
        assert_eq!(outcome(&proxy, request).await, "200");
    }
    // Each change is reverted, so the sample also has the traffic of all earlier ones.
    for routes in [
        &format!("{{{RED}, to: app}}"),
        &format!("{{{RED}, to: empty}}, {{to: app}}"),
        "{match: {path_regex: '/[bc].*'}, respond: {status: 410}}, {to: app}",
        "{match: {methods: [GET]}, redirect: {host: b}}, {respond: {status: 200}}",
        "{to: app, max_request_body: 2B}",
        "{to: app, filters: [authorize: {deny: [{client_ips: [127.0.0.0/8], path: /}]}]}",
        "{to: app, filters: [fault: {abort: {status: 502}}]}",
        &format!(
            "{{to: app, filters: [api_key: {{keys: {{k: 'sha256:{:064}'}}}}]}}",
            1
        ),
        "{to: app, filters: [rate_limit: {requests: 1, per: 1h}]}",
        "{name: all, to: app}",
    ] {
        let new = site.replace("ROUTES", routes);
        compare(&mut proxy, &backend, [&old, &new], &REQUESTS).await;
    }

    proxy
        .apply(&format!(
            "{old}---\n{{kind: Defaults, traffic_sample: false}}"
        ))
        .await;
    proxy.get("/").await;
    assert!(!impact(&proxy, &old, &old).await.is_sampling);
    proxy.apply(&old).await;
    let cleared = impact(&proxy, &old, &old).await;
    assert_eq!((cleared.is_sampling, cleared.total), (true, 0));
}

#[tokio::test]
async fn routes_with_parts_are_predicted() {
    const ROUTES: &str = "\
        {match: {parts: [{name: x-team, repeated: true}]}, respond: {status: 400}}, \
        {match: {parts: [{name: x-team, regexes: [blue, red]}]}, to: app}";
    let backend = Backend::with_body("hi").await;
    let old = site("", &backend).replace("ROUTES", ROUTES);
    let mut proxy = TestProxy::start(&old).await;
    let request = ("GET", "/", "x-team: red\r\n\r\n");
    assert_eq!(outcome(&proxy, request).await, "200");
    let rows = impact(&proxy, &old, &old.replace("red]", "green]"))
        .await
        .rows;
    assert!(
        rows.iter().any(|it| it.effect == Effect::Unknown),
        "{rows:#?}"
    );
    let new = old.replace("to: app", "to: empty");
    assert_eq!(
        compare(&mut proxy, &backend, [&old, &new], &[request]).await,
        1
    );
}

#[tokio::test]
async fn predictions_equal_the_handshakes_after_the_change() {
    let (pki, backend) = (Authority::new(), Backend::with_body("hi").await);
    let site = site("tls: {certificates: TLS}", &backend).replace("ROUTES", "{to: app}");
    let (own, other) = (
        pki.issue("own", &["a"]).yaml(),
        pki.issue("other", &["b"]).yaml(),
    );
    let old = site.replace("TLS", &format!("[{own}]"));
    let mut proxy = TestProxy::start(&old).await;
    let address = proxy.address("edge");
    let connect = || try_connect(pki.tls12_client(), address, "a");
    let mut client = Client::on(connect().await.unwrap());
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    client.response().await;
    for (tls, failure) in [
        (
            format!("[{other}, {}]", pki.issue("renewed", &["a"]).yaml()),
            None,
        ),
        (
            format!("[{other}]"),
            Some("the certificate is for another name"),
        ),
        (
            format!("[{other}], strict_sni: true"),
            Some("no certificate for this name"),
        ),
        (
            format!("[{}]", pki.issue_expired("old", &["a"]).yaml()),
            Some("the certificate has expired"),
        ),
        (
            format!("[{own}], minimum_version: TLSv1_3"),
            Some("Listener/edge requires TLS 1.3"),
        ),
        (
            format!(
                "[{own}], client_certificate: {{trusted_ca: {}}}",
                pki.ca().display()
            ),
            Some("Listener/edge requires a client certificate"),
        ),
    ] {
        let new = site.replace("TLS", &tls);
        let rows = impact(&proxy, &old, &new).await.rows;
        assert_eq!(
            rows.first().map(|it| (it.effect, &*it.after)),
            failure.map(|it| (Effect::Fails, it))
        );
        proxy.apply(&new).await;
        assert_eq!(connect().await.is_err(), failure.is_some(), "{tls}");
    }
}

#[tokio::test]
async fn connections_and_sessions_are_sampled_while_they_are_open() {
    let (backend, address) = (Backend::with_body("hi").await, fresh_address());
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let old = format!(
        "{{kind: Listener, name: edge, bind: '{address}', protocol: tcp, to: app, proxy_protocol: required}}\n---\n\
         {{kind: Listener, name: logs, bind: '{address}', protocol: udp, to: logs}}\n---\n\
         {{kind: Cluster, name: app, endpoints: ['{}']}}\n---\n\
         {{kind: Cluster, name: logs, endpoints: ['{}']}}",
        backend.address,
        socket.local_addr().unwrap()
    );
    let proxy = TestProxy::start(&old).await;
    let mut client = proxy.connect().await;
    client.send("PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\n").await;
    socket.send_to(b"line", address).await.unwrap();
    let metrics = proxy.server.metrics();
    eventually("both to open", || metrics.counters().total.requests == 2).await;

    let rows = impact(&proxy, &old, "kind: Defaults").await.rows;
    let rows: Vec<_> = rows
        .iter()
        .map(|it| format!("{} {} {}", it.traffic, it.after, it.before))
        .collect();
    let port = address.port();
    assert_eq!(
        rows,
        [
            format!("port {port} no listener Listener/edge"),
            format!("UDP port {port} no listener Listener/logs")
        ]
    );
}
