//! The predicted impact of a config, compared with what the proxy then does.

use mesh_report::report::{Effect, NodeImpact};
use testkit::eventually;
use tokio::net::UdpSocket;

use crate::harness::{Backend, Client, TestProxy, compiled, fresh_address};
use crate::pki::{Authority, try_connect};

async fn impact(proxy: &TestProxy, old: &str, new: &str) -> NodeImpact {
    proxy.server.impact(compiled(old), compiled(new)).await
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

#[tokio::test]
async fn predictions_equal_the_statuses_after_the_change() {
    const REQUESTS: [(&str, &str, &str); 4] = [
        ("GET", "/", "\r\n"),
        ("GET", "/beta", "x-team: red\r\n\r\n"),
        ("GET", "/stable", "x-team: blue\r\n\r\n"),
        ("POST", "/cart", "content-length: 3\r\n\r\nabc"),
    ];
    const RED: &str = "match: {headers: [{name: x-team, exact: red}]}";
    let send = async |proxy: &TestProxy, (method, path, rest): (&str, &str, &str)| {
        let mut client = proxy.connect().await;
        client
            .send(&format!("{method} {path} HTTP/1.1\r\nhost: a\r\n{rest}"))
            .await;
        client.response().await.status
    };
    let backend = Backend::with_body("hi").await;
    let site = site("", &backend);
    let old = site.replace("ROUTES", &format!("{{{RED}, to: app}}, {{to: app}}"));
    let mut proxy = TestProxy::start(&old).await;
    for request in REQUESTS {
        assert_eq!(send(&proxy, request).await, 200);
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
        "{name: all, to: app}",
    ] {
        let (new, seen) = (site.replace("ROUTES", routes), backend.seen().len());
        let rows = impact(&proxy, &old, &new).await.rows;
        assert_eq!(backend.seen().len(), seen);
        proxy.apply(&new).await;
        for request in REQUESTS {
            let traffic = format!("{} a{}", request.0, request.1);
            let row = rows
                .iter()
                .find(|it| it.traffic == traffic && it.effect == Effect::Fails);
            let status = send(&proxy, request).await.to_string();
            assert!(
                row.map_or("200", |it| &it.after).contains(&status),
                "{routes}: {traffic} got {status}: {rows:#?}"
            );
        }
        proxy.apply(&old).await;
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
