//! Generates the tables of `docs/reference/metrics.md` from what the nodes of a mesh export.
//!
//! Only a sample shows a metric's labels, so the mesh uses every feature that has metrics.

use std::collections::BTreeMap;
use std::net::UdpSocket;

use testkit::GeneratedPage;

use crate::harness::{Authority, Node, SecureMesh, Upstream, get, send_raw, until_some};

/// Metrics that a node omits, even from its `# TYPE` lines, until a background task has run.
const LATE: [&str; 6] = [
    "skein_gossip_dropped_total",
    "skein_gossip_peers",
    "skein_jwks_age_seconds",
    "skein_plugin_histogram",
    "skein_probe_probes_total",
    "skein_raft_failure_tolerance",
];

/// Defines a counter, a gauge and a histogram, in this order.
const PLUGIN: &str = r#"(module
    (import "env" "proxy_define_metric" (func $define (param i32 i32 i32 i32) (result i32)))
    (memory (export "memory") 1)
    (data (i32.const 0) "a")
    (func (export "proxy_abi_version_0_2_1"))
    (func (export "malloc") (param i32) (result i32) (i32.const 8))
    (func (export "proxy_on_configure") (param i32 i32) (result i32)
        (drop (call $define (i32.const 0) (i32.const 0) (i32.const 1) (i32.const 4)))
        (drop (call $define (i32.const 1) (i32.const 0) (i32.const 1) (i32.const 4)))
        (drop (call $define (i32.const 2) (i32.const 0) (i32.const 1) (i32.const 4)))
        (i32.const 1)))"#;

/// `UPSTREAM` is no ACME server, so the order for `ordered.example.com` fails.
const CONFIG: &str = r#"
- {kind: Defaults, acme: {directory: 'http://UPSTREAM/'}, access_log: [{path: 'DIR/access.log'}]}
- {kind: Listener, name: web, bind: ':8080', protocol: http}
- {kind: Listener, name: internal, bind: ':8443', protocol: http, tls: internal, http3: true}
- {kind: Listener, name: ordered, bind: ':8444', protocol: http, tls: auto}
- {kind: Listener, name: own, bind: ':8445', protocol: tcp, to: secure,
   tls: {certificates: [pair]}}
- {kind: Listener, name: passthrough, bind: ':8446', protocol: tls_passthrough, to: web}
- {kind: Listener, name: datagrams, bind: ':8053', protocol: udp, to: datagrams}
- {kind: Cluster, name: web, endpoints: ['UPSTREAM'], probe: {tcp: true}, outlier: {}}
- {kind: Cluster, name: datagrams, endpoints: ['UPSTREAM']}
- {kind: Cluster, name: secure, endpoints: ['UPSTREAM'],
   tls: {sni: secure.test, trusted_ca: 'DIR/ca.pem', certificate: pair}}
- {kind: Service, name: caller}
- {kind: Service, name: api}
- {kind: VirtualHost, name: internal, listeners: [internal], domains: [a.test], routes: [{to: web}]}
- {kind: VirtualHost, name: ordered, listeners: [ordered], domains: [ordered.example.com],
   routes: [{to: web}]}
- kind: VirtualHost
  name: web
  listeners: [web]
  domains: ['*']
  routes:
    - {match: {path: /}, to: web}
    - match: {path: /keys}
      respond:
        status: 200
        body: '{"keys":[{"kty":"OKP","crv":"Ed25519","x":"NMfFk-lAJ2_jD7cxFwWK5YOklB18OC88vueNiUfWKCU"}]}'
"#;

/// Applied after [`CONFIG`], which serves the key set.
const FILTERS: &str = "
kind: VirtualHost
name: filtered
listeners: [web]
domains: [filtered.test]
routes: [{to: web}]
filters:
  - rate_limit: {requests: 1, per: 1s, concurrent: 1, scope: mesh}
  - jwt: {issuer: a, audiences: [a], jwks: {url: 'http://PROXY/keys'}}
  - fault: {abort: {status: 503}, for: 1h}
  - compress: {}
  - wasm: {plugin: metrics}
";

#[derive(Default)]
struct Metric {
    kind: String,
    help: String,
    /// `None` until the metric has a sample.
    labels: Option<Vec<String>>,
}

/// Starts two servers and an agent, with every flag and resource that adds metrics.
fn start(upstream: &Upstream) -> SecureMesh {
    let mut mesh = SecureMesh::for_services(1);
    let dir = mesh.dir.path().display().to_string();
    let (token, xds) = (mesh.init_token(), format!("{}:18000", mesh.subnet.ip(2)));
    let (snapshots, audit_log) = (format!("{dir}/snapshots"), format!("{dir}/audit.log"));
    let authority = Authority::new(mesh.dir.path(), "ca");
    let pair = authority.issue("pair", &[mesh.subnet.ip(2).into()]);
    let server = mesh
        .prepare_join(&token)
        .with(&["--xds-addr", &xds, "--xds-trusted-ca-file", authority.ca()])
        .with(&["--xds-cert-file", &pair.cert, "--xds-key-file", &pair.key]);
    mesh.add(server.with(&["--snapshot-dir", &snapshots, "--audit-log", &audit_log]));
    mesh.add_agent(&[]);

    let module = format!("{dir}/metrics.wasm");
    std::fs::write(&module, wat::parse_str(PLUGIN).unwrap()).unwrap();
    mesh.skein(&["plugin", "add", "metrics", &module]).ok();
    let config = CONFIG.replace("UPSTREAM", &upstream.address.to_string());
    let config = config.replace("DIR", &dir);
    mesh.apply(&format!("{config}- {}", pair.secret("pair")));
    mesh.apply(&FILTERS.replace("PROXY", &mesh.nodes[0].address(8080).to_string()));
    mesh
}

/// Causes the requests and errors whose metrics have no sample before the first one.
fn send_traffic(node: &Node) {
    for (path, status) in [("/", 200), ("/no-route", 404)] {
        assert_eq!(get(node.address(8080), "web", path).unwrap().status, status);
    }
    for port in [8080, 8445, 8446] {
        // The node may reset the connection.
        drop(send_raw(
            node.address(port),
            b"neither HTTP nor TLS\r\n\r\n",
        ));
    }
    let socket = UdpSocket::bind((node.ip, 0)).unwrap();
    socket.send_to(b"not gossip", node.address(7946)).unwrap();
    node.call_until("caller", "http://api.skein/", 200);
}

/// Adds the metrics of a page in Prometheus text, where samples follow their `# HELP` and `# TYPE`.
fn parse(page: &str, metrics: &mut BTreeMap<String, Metric>) {
    for family in page.split("# HELP ").skip(1) {
        let mut lines = family.lines();
        let (name, help) = lines.next().unwrap().split_once(' ').unwrap();
        let (_, kind) = lines.next().unwrap().rsplit_once(' ').unwrap();
        let metric = metrics.entry(name.to_owned()).or_default();
        metric.help = help.trim_end_matches('.').to_owned();
        metric.kind = kind.replace("untyped", "gauge");
        for sample in lines.filter(|line| !line.starts_with('#')) {
            let (_, pairs) = sample.split_once('{').unwrap_or_default();
            let labels = metric.labels.get_or_insert_default();
            for (label, _) in pairs.split("\",").filter_map(|pair| pair.split_once('=')) {
                if label != "le" && !labels.iter().any(|known| known == label) {
                    labels.push(label.to_owned());
                }
            }
        }
    }
}

fn scrape(mesh: &SecureMesh) -> BTreeMap<String, Metric> {
    let mut metrics = BTreeMap::from(LATE.map(|name| (name.to_owned(), Metric::default())));
    until_some("every metric has a sample", || {
        for node in mesh.running() {
            parse(&node.admin("/metrics")?.body, &mut metrics);
        }
        let empty = metrics.iter().filter(|(_, metric)| metric.labels.is_none());
        let empty = Vec::from_iter(empty.map(|(name, _)| name));
        println!("without a sample: {empty:?}");
        empty.is_empty().then_some(())
    });
    metrics
}

fn row(name: &str, Metric { kind, help, labels }: &Metric) -> String {
    let labels = Vec::from_iter(labels.iter().flatten().map(|label| format!("`{label}`")));
    format!("| `{name}` | {kind} | {} | {help} |\n", labels.join(", "))
}

#[test]
fn the_reference_of_metrics_is_up_to_date() {
    let upstream = Upstream::start("web", ([127, 0, 0, 1], 0));
    let mesh = start(&upstream);
    let _instance = mesh.nodes[0].instance("api", upstream.address.port(), &[]);
    send_traffic(&mesh.nodes[0]);
    let metrics = scrape(&mesh);

    // Each table's argument is a list of prefixes. A metric belongs to the longest that it has.
    let page = GeneratedPage::read("docs/reference/metrics.md");
    let prefix_of = |name: &str| {
        let prefixes = page.arguments().flat_map(|list| list.split(' '));
        let prefixes = prefixes.filter(|prefix| name.starts_with(prefix));
        let longest = prefixes.max_by_key(|prefix| prefix.len());
        longest.unwrap_or_else(|| panic!("add a prefix of {name} to a table of the page"))
    };
    page.assert_current(|prefixes| {
        let mut table = "| name | type | labels | description |\n|---|---|---|---|\n".to_owned();
        for prefix in prefixes.split(' ') {
            let members = metrics.iter().filter(|(name, _)| prefix_of(name) == prefix);
            let rows: String = members.map(|(name, metric)| row(name, metric)).collect();
            assert!(!rows.is_empty(), "no metric has the prefix {prefix}");
            table += &rows;
        }
        table
    });
}
