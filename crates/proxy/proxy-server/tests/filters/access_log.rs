//! Access logs through the proxy: formats, fields, conditions and files.

use std::fs;
use std::path::Path;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::{TempDir, tempdir};
use testkit::eventually;
use tokio::net::UdpSocket;

use crate::harness::{Backend, Client, TestProxy, config, fresh_address};
use crate::pki::{Authority, connect};
use crate::support::{Gateway, PROTOCOLS, Protocol, guide_example, with_host};

/// Written as users paste it, with a `\n` that YAML does not interpret.
const ISTIO: &str = r#"'[%START_TIME%] "%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%" %RESPONSE_CODE% %RESPONSE_FLAGS% %RESPONSE_CODE_DETAILS% %CONNECTION_TERMINATION_DETAILS% "%UPSTREAM_TRANSPORT_FAILURE_REASON%" %BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% "%REQ(X-FORWARDED-FOR)%" "%REQ(USER-AGENT)%" "%REQ(X-REQUEST-ID)%" "%REQ(:AUTHORITY)%" "%UPSTREAM_HOST%" %UPSTREAM_CLUSTER_RAW% %UPSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_LOCAL_ADDRESS% %DOWNSTREAM_REMOTE_ADDRESS% %REQUESTED_SERVER_NAME% %ROUTE_NAME%\n'"#;

const ROUTES: &str = "routes: [{ match: { path: /gone }, respond: { status: 410 } }, \
                      { name: all, to: api }]";

/// A directory for log files.
struct Logs(TempDir);

impl Logs {
    fn new() -> Self {
        Self(tempdir().unwrap())
    }

    /// `yaml` with this `access_log`, in which `DIR` stands for the directory.
    fn config(&self, yaml: &str, access_log: &str) -> String {
        let access_log = access_log.replace("DIR/", &format!("{}/", self.0.path().display()));
        format!("{yaml}\n---\nkind: Defaults\naccess_log: {access_log}\n")
    }

    /// Waits until a file has `count` lines.
    async fn lines(&self, name: &str, count: usize) -> Vec<String> {
        let read = || read_lines(&self.0.path().join(name));
        eventually(name, || read().len() >= count).await;
        read()
    }

    async fn json(&self, name: &str) -> Value {
        self.lines(name, 1).await[0].parse().unwrap()
    }
}

fn read_lines(path: &Path) -> Vec<String> {
    let text = fs::read_to_string(path).unwrap_or_default();
    text.lines().map(str::to_owned).collect()
}

/// Replaces each run of digits with `N`.
fn without_numbers(line: &str) -> String {
    let digit_to_n = |c: char| if c.is_ascii_digit() { 'N' } else { c };
    let mut characters: Vec<_> = line.chars().map(digit_to_n).collect();
    characters.dedup_by(|a, b| (*a, *b) == ('N', 'N'));
    characters.into_iter().collect()
}

#[tokio::test]
async fn the_example_of_the_guide_writes_its_logs() {
    let logs = Logs::new();
    let example = guide_example(include_str!("../../../../../docs/operate/access-logs.md"));
    let example = example.replace("/var/log/skein", logs.0.path().to_str().unwrap());
    let gateway = Gateway::start(&example).await;
    for path in ["/orders", "/v1/orders"] {
        let tenant = [("x-tenant", "acme")];
        gateway.get(Protocol::Http1, path, &tenant).await;
    }
    gateway.proxy.server.drain(Duration::from_secs(10)).await;
    assert_eq!(logs.lines("access.log", 2).await.len(), 2);
    let errors = logs.lines("errors.log", 1).await;
    let error = errors.iter().find(|line| line.contains("/v1/"));
    let error: Value = error.unwrap().parse().unwrap();
    assert_eq!(error["status"], 410);
    assert_eq!(error["route_name"], "retired");
    assert_eq!(error["tenant"], "acme");
}

#[tokio::test]
async fn the_default_formats_of_envoy_and_istio_work_and_a_client_cannot_forge_them() {
    let logs = Logs::new();
    let all = format!(
        "[{{ path: DIR/pasted.log, format: {ISTIO} }}, {{ path: DIR/istio.log, format: istio }}, \
         {{ path: DIR/envoy.log, format: envoy }}]"
    );
    let gateway = Gateway::start(&logs.config(&with_host(ROUTES), &all)).await;
    let headers = [
        ("x-request-id", "id"),
        ("x-envoy-original-path", "/forged"),
        ("x-forwarded-for", "far"),
        ("user-agent", "a\" \"b\t\u{2028}"),
    ];
    gateway.get(Protocol::Http1, "/a?b", &headers).await;
    let start = r#"[N-N-NTN:N:N.NZ] "GET /a?b HTTP/N.N" N -"#;
    let middle = r#"N N N N "N.N.N.N" "a\" \"b\uN\uN" "id" "api.example.com" "N.N.N.N:N""#;
    let istio = format!(r#"{start} via_upstream - "-" {middle} api - N.N.N.N:N N.N.N.N:N - all"#);
    for (file, expected) in [
        ("pasted.log", &istio),
        ("istio.log", &istio),
        ("envoy.log", &format!("{start} {middle}")),
    ] {
        assert_eq!(without_numbers(&logs.lines(file, 1).await[0]), *expected);
    }
}

#[tokio::test]
async fn operators_have_their_values_over_every_protocol() {
    let logs = Logs::new();
    let log = "{ path: DIR/a.log, format: '%PROTOCOL% %PATH(NQ)% %RESPONSE_CODE% %GRPC_STATUS% \
               %RESPONSE_CODE_DETAILS% %REQ(x-no?x-a):3% %RESP(content-type)% %RESP(x-a)%' }";
    let gateway = Gateway::start(&logs.config(&with_host(ROUTES), log)).await;
    for protocol in PROTOCOLS {
        for path in ["/a?secret", "/gone"] {
            let headers = [("x-a", "1"), ("x-a", "234")];
            gateway.get(protocol, path, &headers).await;
        }
    }
    let mut lines = logs.lines("a.log", 6).await;
    lines.sort();
    assert_eq!(
        lines,
        [
            "HTTP/1.1 /a 200 - via_upstream 1,2 - -",
            "HTTP/1.1 /gone 410 - direct_response 1,2 - -",
            "HTTP/2 /a 200 - via_upstream 1,2 - -",
            "HTTP/2 /a 200 OK via_upstream 1,2 application/grpc -",
            "HTTP/2 /gone 200 Unknown direct_response 1,2 application/grpc -",
            "HTTP/2 /gone 410 - direct_response 1,2 - -",
        ]
    );
}

#[tokio::test]
async fn tls_and_address_operators_describe_the_connection() {
    let (logs, ca) = (Logs::new(), Authority::new());
    let backend = Backend::with_body("hi").await;
    let tls = format!(
        "protocol: http\ntrusted_hops: 1\ntls: {{ certificates: [{}], client_certificate: \
         {{ trusted_ca: {} }} }}",
        ca.issue("own", &["a.example"]).yaml(),
        ca.ca().display()
    );
    let yaml = config("", "", &[backend.address]).replace("protocol: http", &tls);
    let log = "{ path: DIR/a.log, fields: { sni: '%REQUESTED_SERVER_NAME%', \
               tls: '%DOWNSTREAM_TLS_VERSION% %DOWNSTREAM_TLS_CIPHER:4% %REQ(:scheme)%', \
               dns: '%DOWNSTREAM_PEER_DNS_SAN%', uri: '%DOWNSTREAM_PEER_URI_SAN%', \
               client: '%DOWNSTREAM_REMOTE_ADDRESS%', port: '%DOWNSTREAM_LOCAL_PORT%', \
               length: '%RESP(content-length)%', sent: '%BYTES_SENT%' } }";
    let proxy = TestProxy::start(&logs.config(&yaml, log)).await;
    let (edge, own) = (proxy.address("edge"), ca.issue("client", &["c.example"]));
    let mut client = connect(ca.client(Some(&own)), edge, "a.example").await;
    let request = "GET / HTTP/1.1\r\nhost: a\r\nx-forwarded-for: 192.0.2.7\r\n\r\n";
    client.send(request).await;
    client.response().await;
    let expected = json!({
        "sni": "a.example", "tls": "TLSv1.3 TLS_ https", "dns": "c.example", "uri": null,
        "client": "192.0.2.7:0", "port": edge.port(), "length": "2", "sent": 2,
    });
    assert_eq!(logs.json("a.log").await, expected);
}

#[tokio::test]
async fn formats_and_conditions_apply_to_tcp_and_udp() {
    let (logs, down) = (Logs::new(), fresh_address());
    let yaml = format!(
        "kind: Listener\nname: edge\nbind: EDGE\nprotocol: tcp\nto: down\n---\n\
         kind: Listener\nname: names\nbind: EDGE\nprotocol: udp\nto: down\n---\n\
         kind: Cluster\nname: down\nendpoints: ['{down}']"
    );
    let log = "{ path: DIR/a.log, when: errors, format: '%PROTOCOL% %RESPONSE_FLAGS% \
               %RESPONSE_CODE% %REQ(:PATH)% %DOWNSTREAM_LOCAL_ADDRESS% %UPSTREAM_HOST%' }";
    let proxy = TestProxy::start(&logs.config(&yaml, log)).await;
    let edge = proxy.address("edge");
    let _client = tokio::net::TcpStream::connect(edge).await;
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    socket.send_to(b"hi", edge).await.unwrap();
    let mut lines = logs.lines("a.log", 2).await;
    lines.sort();
    let expected = ["TCP", "UDP"].map(|name| format!("{name} UF 0 - {edge} {down}"));
    assert_eq!(lines, expected);
}

#[tokio::test]
async fn each_log_has_its_own_conditions_and_is_complete_after_a_drain() {
    let logs = Logs::new();
    let all = "[{ path: DIR/errors.log, format: '%RESPONSE_CODE%', when: errors }, \
               { path: DIR/ok.log, format: '%RESPONSE_CODE%', when: { status: 2xx } }, \
               { path: DIR/none.log, when: [{ sample_percent: 0 }, { min_duration: 1h }] }]";
    let gateway = Gateway::start(&logs.config(&with_host(ROUTES), all)).await;
    for path in ["/", "/gone", "/"] {
        gateway.get(Protocol::Http1, path, &[]).await;
    }
    gateway.proxy.server.drain(Duration::from_secs(10)).await;
    assert_eq!(logs.lines("errors.log", 1).await, ["410"]);
    assert_eq!(logs.lines("ok.log", 2).await, ["200", "200"]);
    assert!(logs.lines("none.log", 0).await.is_empty());
}

#[tokio::test]
async fn a_file_is_retried_until_it_opens_and_reopened_after_a_rotation() {
    let (logs, backend) = (Logs::new(), Backend::with_body("hi").await);
    let yaml = config("", "", &[backend.address]);
    let log = "{ path: DIR/new/a.log, format: '%PATH%' }";
    let mut proxy = TestProxy::start(&logs.config(&yaml, log)).await;
    let mut client = Client::connect(proxy.address("edge")).await;
    let mut get = async |path| {
        let request = format!("GET {path} HTTP/1.1\r\nhost: a\r\n\r\n");
        client.send(&request).await;
        assert_eq!(client.response().await.text(), "hi");
    };
    get("/lost").await;
    (proxy.wait_for_metric("access_log_dropped_total", "", 1.0)).await;
    assert_eq!(proxy.metric("access_log_file_failed", "new/a.log"), 1.0);
    assert!(proxy.metric("access_log_file_errors_total", "") >= 1.0);

    let path = logs.0.path().join("new/a.log");
    fs::create_dir(path.parent().unwrap()).unwrap();
    (proxy.wait_for_metric("access_log_file_failed", "", 0.0)).await;
    fs::rename(&path, logs.0.path().join("rotated")).unwrap();
    get("/before").await;
    assert_eq!(logs.lines("rotated", 1).await, ["/before"]);
    proxy.server.reopen_access_logs();
    get("/after").await;
    assert_eq!(logs.lines("new/a.log", 1).await, ["/after"]);

    proxy.apply(&yaml).await;
    assert!(!proxy.metrics().contains("new/a.log"));
}

#[tokio::test]
async fn hosts_and_routes_select_their_logs() {
    let logs = Logs::new();
    let hosts = with_host(
        "routes:
  - { match: { path: /quiet }, to: api, access_log: none }
  - { match: { path: /ok }, to: api, access_log: { when: errors } }
  - { match: { path: /bad }, respond: { status: 500 }, access_log: { when: errors } }
  - to: api
---
kind: VirtualHost
name: shop
domains: [shop]
access_log: { logs: shop, when: { statuses: [404] } }
routes: [{ match: { path: /pay }, to: api, access_log: all }, { match: { path: /list }, to: api }]",
    );
    let outputs = "[{ path: DIR/main.log, format: '%PATH%' }, \
                   { path: DIR/shop.log, format: '%PATH%', name: shop, mode: opt_in }, \
                   { path: DIR/audit.log, format: '%PATH%', mode: always }]";
    let gateway = Gateway::start(&logs.config(&hosts, outputs)).await;
    for path in ["/quiet", "/ok", "/bad", "/other"] {
        gateway.get(Protocol::Http1, path, &[]).await;
    }
    for path in ["/pay", "/list", "/unrouted"] {
        gateway
            .get(Protocol::Http2, path, &[("host", "shop")])
            .await;
    }
    gateway.proxy.server.drain(Duration::from_secs(10)).await;
    assert_eq!(logs.lines("audit.log", 7).await.len(), 7);
    for (file, expected) in [
        ("main.log", ["/bad", "/other"]),
        ("shop.log", ["/pay", "/unrouted"]),
    ] {
        let mut lines = logs.lines(file, 2).await;
        lines.sort();
        assert_eq!(lines, expected);
    }
}
