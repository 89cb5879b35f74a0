//! Sends the same bytes through Envoy and Skein with equivalent configs, and compares what the
//! upstream and the client receive.
//!
//! `envoy/README.md` lists every intended difference with its reason. An unlisted difference
//! fails the test, and so does a listed one that no longer exists. `tests/system/run beside-envoy`
//! runs the comparison.
//!
//! Skein's own behaviour is recorded in `envoy/skein.json`, which is checked without Envoy.

mod cases;
mod client;
mod http2;
mod message;
mod upstream;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use crate::harness::{Mesh, until};
use cases::Case;
use upstream::Upstream;

/// A proxy's listeners: HTTP/1, HTTP/2, and HTTP/1 with a trusted hop and tight limits.
type Addresses = [SocketAddr; 3];

/// Envoy's additional settings for the third listener.
const GUARDED: &str = r#"
          xff_num_trusted_hops: 1
          common_http_protocol_options: { idle_timeout: 0.6s }
          drain_timeout: 0.1s
          http_filters:
          - name: envoy.filters.http.buffer
            typed_config: { "@type": type.googleapis.com/envoy.extensions.filters.http.buffer.v3.Buffer, max_request_bytes: 8 }"#;

/// An Envoy process configured as an edge proxy.
struct Envoy {
    child: Child,
    addresses: Addresses,
}

impl Envoy {
    fn start(addresses: Addresses, upstream: &Upstream, dir: &Path) -> Self {
        let binary = std::env::var_os("SKEIN_ENVOY");
        let binary =
            binary.expect("SKEIN_ENVOY names Envoy; `tests/system/run beside-envoy` sets it");
        let file = dir.join("envoy.yaml");
        std::fs::write(&file, config(addresses, upstream)).expect("written");
        let log = std::fs::File::create(dir.join("envoy.log")).expect("a log");
        let child = Command::new(binary)
            .arg("--config-path")
            .arg(&file)
            .args([
                "--concurrency",
                "1",
                "--use-dynamic-base-id",
                "--log-level",
                "warn",
            ])
            .stdout(Stdio::null())
            .stderr(log)
            .spawn();
        let envoy = Self {
            child: child.expect("Envoy starts"),
            addresses,
        };
        until("Envoy listens", || {
            let mut all = addresses.iter();
            all.all(|address| TcpStream::connect(address).is_ok())
        });
        envoy
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The HTTP settings from Envoy's guide to edge proxies.
fn config([http1, http2, guarded]: Addresses, upstream: &Upstream) -> String {
    let socket = |address: SocketAddr| {
        let (ip, port) = (address.ip(), address.port());
        format!("socket_address: {{ address: {ip}, port_value: {port} }}")
    };
    let listener = |address: SocketAddr, codec: &str, filters: &str| {
        format!(
            r#"
  - address: {{ {} }}
    filter_chains:
    - filters:
      - name: envoy.filters.network.http_connection_manager
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: edge
          codec_type: {codec}
          use_remote_address: true
          normalize_path: true
          merge_slashes: true
          request_headers_timeout: 0.6s
          stream_idle_timeout: 0.6s
          http2_protocol_options:
            override_stream_error_on_invalid_http_message: true
            max_concurrent_streams: 100
            allow_connect: true
            initial_stream_window_size: 65536
            initial_connection_window_size: 1048576
          route_config:
            virtual_hosts:
            - {{ name: all, domains: ["*"], routes: [
                {{ match: {{ prefix: /stall }}, route: {{ cluster: up, timeout: 0.5s }} }},
                {{ match: {{ prefix: /h2 }}, route: {{ cluster: up2 }} }},
                {{ match: {{ path: /socket }}, route: {{
                    cluster: up, upgrade_configs: [{{ upgrade_type: websocket }}] }} }},
                {{ match: {{ prefix: / }}, route: {{ cluster: up }} }} ] }}{filters}
          - name: envoy.filters.http.router
            typed_config: {{ "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router }}"#,
            socket(address)
        )
    };
    let no_filters = "\n          http_filters:";
    format!(
        r#"
static_resources:
  listeners:{}{}{}
  clusters:
  - name: up
    type: STATIC
    load_assignment:
      cluster_name: up
      endpoints: [{{ lb_endpoints: [{{ endpoint: {{ address: {{ {} }} }} }}] }}]
  - name: up2
    type: STATIC
    typed_extension_protocol_options:
      envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
        "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
        explicit_http_config: {{ http2_protocol_options: {{}} }}
    load_assignment:
      cluster_name: up2
      endpoints: [{{ lb_endpoints: [{{ endpoint: {{ address: {{ {} }} }} }}] }}]
"#,
        listener(http1, "HTTP1", no_filters),
        listener(http2, "HTTP2", no_filters),
        listener(guarded, "HTTP1", GUARDED),
        socket(upstream.address),
        socket(upstream.http2)
    )
}

fn skein_config(upstream: &Upstream) -> String {
    format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n\
         ---\nkind: Defaults\nretry: {{ times: 0 }}\nhead_timeout: 600ms\nstream_idle_timeout: 600ms\n\
         ---\nkind: Listener\nname: guarded\nbind: \":8081\"\nprotocol: http\n\
         trusted_hops: 1\nidle_timeout: 600ms\n\
         ---\nkind: VirtualHost\nname: guarded\nlisteners: [guarded]\ndomains: [\"*\"]\n\
         routes: [{{ to: up, max_request_body: 8B }}]\n\
         ---\nkind: VirtualHost\nname: all\nlisteners: [web]\ndomains: [\"*\"]\nroutes:\n\
         - {{ match: {{ path_prefix: /stall }}, to: up, timeout: 500ms }}\n\
         - {{ match: {{ path: /socket }}, to: up, upgrades: [websocket] }}\n\
         - {{ match: {{ path_prefix: /h2 }}, to: up2 }}\n- {{ to: up, upgrades: [] }}\n\
         ---\nkind: Cluster\nname: up\nendpoints: [\"{}\"]\n\
         ---\nkind: Cluster\nname: up2\nendpoints: [\"{}\"]\nhttp: h2\n",
        upstream.address, upstream.http2
    )
}

/// The result of a case: what the upstream received, then what the client received.
type Transcript = [Vec<String>; 2];

/// Runs all cases through one proxy, HTTP/1 first.
fn play_all(
    [http1, http2, guarded]: Addresses,
    upstream: &Upstream,
    cases: &[Case],
    cases2: &[http2::Case],
) -> Vec<Transcript> {
    // The first case is a plain request, which reveals the client address that the proxy reports.
    upstream.expect(&cases[0].script);
    client::play(http1, &cases[0]);
    let client = upstream::client_of(&upstream.seen()[0]);
    let received = || upstream::transcript(&upstream.seen(), &client);
    let play = |case: &Case| {
        upstream.expect(&case.script);
        let got = client::play(if case.is_guarded { guarded } else { http1 }, case);
        // After a half-close, whether the request reaches the upstream is a race.
        [
            if case.half_closes {
                Vec::new()
            } else {
                received()
            },
            got,
        ]
    };
    let play2 = |case: &http2::Case| {
        upstream.expect(&case.script);
        let got = http2::play(http2, case);
        [
            if case.is_nondeterministic() {
                Vec::new()
            } else {
                received()
            },
            got,
        ]
    };
    let transcripts = cases.iter().map(play);
    transcripts.chain(cases2.iter().map(play2)).collect()
}

/// Returns the cases that `envoy/README.md` lists: the names in backticks in the first column
/// of each table that is headed `| Cases |`.
fn listed() -> BTreeSet<String> {
    let page =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/integration/envoy/README.md");
    let page = std::fs::read_to_string(page).expect("the page exists");
    let blocks = page.split("\n\n");
    let tables = blocks.filter(|block| block.starts_with("| Cases |"));
    let cells = tables
        .flat_map(str::lines)
        .filter_map(|row| row.split('|').nth(1));
    let names = cells.flat_map(|cell| cell.split('`').skip(1).step_by(2));
    names.map(str::to_owned).collect()
}

#[test]
fn every_documented_case_exists() {
    let (cases, cases2) = (cases::all(), http2::all());
    let (all, mut listed) = (names(&cases, &cases2), listed());
    assert!(listed.len() > 20, "found only {} cases", listed.len());
    listed.retain(|name| !all.contains(&name.as_str()));
    assert!(listed.is_empty(), "no such cases: {listed:?}");
}

/// Starts an upstream and configures Skein to proxy to it.
fn upstream_of(mesh: &Mesh) -> Upstream {
    let upstream = Upstream::start(mesh.subnet.ip(9).into());
    mesh.apply(&skein_config(&upstream));
    upstream
}

fn addresses_of(mesh: &Mesh) -> Addresses {
    [8080, 8080, 8081].map(|port| mesh.nodes[0].address(port))
}

/// Runs the cases through Skein and returns the transcripts by name.
fn record(
    mesh: &Mesh,
    upstream: &Upstream,
    cases: &[Case],
    cases2: &[http2::Case],
) -> BTreeMap<String, Transcript> {
    let address = mesh.nodes[0].address(8080);
    let mut transcripts = play_all(addresses_of(mesh), upstream, cases, cases2);
    // Addresses differ between runs.
    for line in transcripts.iter_mut().flatten().flatten() {
        *line = line.replace(&address.to_string(), "SKEIN");
    }
    let names = names(cases, cases2).into_iter().map(str::to_owned);
    names.zip(transcripts).collect()
}

/// Returns the names of all cases in execution order.
fn names<'a>(cases: &'a [Case], cases2: &'a [http2::Case]) -> Vec<&'a str> {
    let all = cases.iter().map(|case| &*case.name);
    let all: Vec<&str> = all.chain(cases2.iter().map(|case| &*case.name)).collect();
    let once: BTreeSet<&str> = all.iter().copied().collect();
    assert_eq!(once.len(), all.len(), "case names are unique");
    all
}

#[test]
fn skein_matches_recorded_behaviour() {
    let (mut cases, mut cases2) = (cases::all(), http2::all());
    let mesh = Mesh::start(1);
    let upstream = upstream_of(&mesh);
    let file =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/integration/envoy/skein.json");
    if std::env::var_os("SKEIN_WRITE_TREATMENT").is_some() {
        let now = record(&mesh, &upstream, &cases, &cases2);
        let text = serde_json::to_string_pretty(&now).expect("JSON");
        std::fs::write(&file, text + "\n").expect("written");
    }
    let recorded = std::fs::read_to_string(&file).expect("the file exists");
    let recorded: BTreeMap<String, Transcript> = serde_json::from_str(&recorded).expect("JSON");
    assert_eq!(
        recorded.len(),
        cases.len() + cases2.len(),
        "one for each case"
    );
    // Timing-dependent cases can differ on a busy machine, so rerun the ones that differ.
    for _ in 0..3 {
        let now = record(&mesh, &upstream, &cases, &cases2);
        let is_other = |name: &str| now.get(name) != recorded.get(name);
        let other: Vec<_> = now.keys().filter(|name| is_other(name)).collect();
        if other.is_empty() {
            return;
        }
        for name in &other {
            eprintln!(
                "## {name}\n  now: {:?}\n  recorded: {:?}",
                now[*name],
                recorded.get(*name)
            );
        }
        // Always keep the first case, which reveals the client address.
        let first = cases[0].name.to_string();
        cases.retain(|case| *case.name == *first || is_other(&case.name));
        cases2.retain(|case| is_other(&case.name));
    }
    panic!(
        "some cases changed; if that is intended, compare with Envoy \
         (tests/system/run beside-envoy), and run this test with SKEIN_WRITE_TREATMENT=1"
    );
}

#[test]
#[ignore = "needs Envoy: tests/system/run beside-envoy runs this"]
fn envoy_and_skein_treat_the_same_bytes_alike() {
    let mesh = Mesh::start(1);
    let ip = mesh.subnet.ip(9);
    let theirs = Upstream::start(ip.into());
    let ports = [8080, 8082, 8081].map(|port| (ip, port).into());
    let envoy = Envoy::start(ports, &theirs, mesh.dir.path());
    let ours = upstream_of(&mesh);
    let (cases, cases2) = (cases::all(), http2::all());
    let all = names(&cases, &cases2);
    let [theirs, ours] = std::thread::scope(|scope| {
        let theirs = scope.spawn(|| play_all(envoy.addresses, &theirs, &cases, &cases2));
        let ours = play_all(addresses_of(&mesh), &ours, &cases, &cases2);
        [theirs.join().expect("it exits"), ours]
    });
    let listed = listed();
    let mut wrong = BTreeMap::new();
    for ((name, envoy), skein) in all.iter().zip(&theirs).zip(&ours) {
        if (envoy == skein) == listed.contains(*name) {
            wrong.insert(name, (envoy, skein));
        }
    }
    for (name, ([to, from], [our_to, our_from])) in &wrong {
        eprintln!("## {name}");
        for (what, envoy, skein) in [("upstream", to, our_to), ("client", from, our_from)] {
            if envoy == skein {
                eprintln!("  both {what}s: {envoy:?}");
            } else {
                eprintln!("  Envoy's {what}: {envoy:?}\n  Skein's {what}: {skein:?}");
            }
        }
    }
    assert!(wrong.is_empty(), "{} cases are not as listed", wrong.len());
    let unknown: Vec<_> = listed
        .iter()
        .filter(|name| !all.contains(&&***name))
        .collect();
    assert!(
        unknown.is_empty(),
        "listed, but there is no such case: {unknown:?}"
    );
}
