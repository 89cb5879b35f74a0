//! The xDS port of real nodes: who gets which config, what operators see, and roll-outs.
//! `tests/system/run xds-clients` runs the real Envoy and gRPC against it.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use mesh_identity::CredentialsDir;
use serde_json::Value;
use tls::{Dialer, PemSource, TlsFiles};
use tonic::Code;
use xds_resources::ResourceType::{Listener, Route, Secret};

use super::xds_client::{POISON, XdsClient};
use crate::harness::{
    Authority, DnsServer, Mesh, Node, SecureMesh, Upstream, get, https_get, real_timeouts, skein,
    until, until_some,
};

const PORT: u16 = 18000;
const ENVOY: &[(&str, &str)] = &[("proxy", "envoy")];
const LISTENER: &str =
    "{kind: Listener, name: web, bind: ':8080', protocol: http, nodes: {proxy: envoy}}";

/// Gives each node an xDS port at its next start.
fn enable_xds(mesh: &mut Mesh, flags: &[&str]) {
    let enable = |node: Node| {
        let address = node.address(PORT).to_string();
        node.with(&["--xds-addr", &address]).with(flags)
    };
    mesh.nodes = mesh.nodes.drain(..).map(enable).collect();
}

fn start(count: usize, flags: &[&str]) -> Mesh {
    let mut mesh = Mesh::prepare(count);
    enable_xds(&mut mesh, flags);
    mesh.nodes.iter_mut().for_each(Node::start);
    mesh.wait_formed();
    mesh
}

fn connect(node: &Node, id: &str, labels: &[(&str, &str)]) -> XdsClient {
    XdsClient::connect(node.address(PORT), Dialer::plain(), id, labels)
}

fn dialer(certificate: Option<(&Path, &Path)>, ca: &Path) -> Dialer {
    let file = |path: &Path| PemSource::new("a file of the test", path);
    let files = TlsFiles {
        identity: certificate.map(|(cert, key)| (file(cert), file(key))),
        trusted_ca: Some(file(ca)),
    };
    Dialer::tls(files).unwrap()
}

fn dialer_in(dir: &Path) -> Dialer {
    let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    dialer(Some((&cert, &key)), &dir.join("ca.pem"))
}

fn responding(body: &str) -> String {
    format!(
        "{{kind: VirtualHost, name: shop, domains: [shop.test], \
         routes: [{{respond: {{status: 200, body: {body}}}}}]}}"
    )
}

/// A TLS listener for the clients that `nodes` selects, with a Secret. Returns a line of its key.
fn apply_tls_listener(mesh: &Mesh, name: &str, port: u16, nodes: &str) -> String {
    let pair = Authority::new(mesh.dir.path(), &format!("{name}-ca")).issue(name, &[]);
    let listener = format!(
        "{{kind: Listener, name: {name}, bind: ':{port}', protocol: http, nodes: {nodes}, \
         tls: {{certificates: [{name}]}}}}"
    );
    mesh.apply(&[pair.secret(name), listener, responding("secure")].join("\n---\n"));
    let key = std::fs::read_to_string(&pair.key).unwrap();
    key.lines().nth(2).unwrap().to_owned()
}

/// Waits until the xDS part of the status meets `condition`, and returns it.
fn xds_status(mesh: &Mesh, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    until_some(what, || {
        let status = mesh.skein(&["status", "-o", "json"]);
        let xds = (status.code == 0).then(|| status.json()["xds"].take());
        xds.filter(&condition)
    })
}

#[test]
fn clients_follow_selectors_discovery_and_health_also_without_a_quorum() {
    real_timeouts();
    let dns = DnsServer::start(1);
    let mut mesh = start(2, &["--dns-servers", &dns.address.to_string()]);
    let [blue, green] = [101, 102].map(|last| Upstream::start("web", (mesh.subnet.ip(last), 8000)));
    let (ip, registered) = (blue.address.ip(), SocketAddr::new(blue.address.ip(), 9000));
    dns.host("db.test", &[&ip.to_string()]);
    // It waits for the first config.
    let edge = connect(&mesh.nodes[0], "edge", ENVOY);
    mesh.apply(&format!(
        "{LISTENER}\n---\n{}\n---\n\
         {{kind: Cluster, name: web, endpoints: ['{}', '{}'], \
          probe: {{http: /healthz, every: 100ms}}}}\n---\n\
         {{kind: VirtualHost, name: all, domains: [all.test], nodes: {{proxy: envoy}}, \
          routes: [{{to: {{web: 1, pool: 1, only-pool: 1, only-db: 1}}}}]}}\n---\n\
         {{kind: Cluster, name: pool, service: pool}}\n---\n\
         {{kind: Cluster, name: only-pool, service: pool, nodes: {{proxy: envoy}}}}\n---\n\
         {{kind: Cluster, name: only-db, endpoints: ['db.test:5432'], nodes: {{proxy: envoy}}}}",
        responding("first"),
        blue.address,
        green.address,
    ));
    edge.wait_for(Route, "first");
    edge.wait_for_endpoints("default/web", &[blue.address, green.address]);
    edge.wait_for_endpoints("default/only-db", &[SocketAddr::new(ip, 5432)]);
    green.fail_health_checks();
    edge.wait_for_endpoints("default/web", &[blue.address]);
    let key = "/skein/endpoints/default/pool/a";
    mesh.skein(&["put", key, &registered.to_string()]).ok();
    edge.wait_for_endpoints("default/pool", &[registered]);
    edge.wait_for_endpoints("default/only-pool", &[registered]);

    // A client without the label has no listener, until one selects it by name.
    let other = connect(&mesh.nodes[1], "other", &[]);
    let is_synced = |it: &Value| it["clients"][1]["state"] == "synced";
    let xds = xds_status(&mesh, "both clients are synced", is_synced);
    assert_eq!(xds["clients"][1]["node"], "n2");
    assert!(!other.has(Listener, "default/web"));
    let key = apply_tls_listener(&mesh, "private", 8443, "[other]");
    let xds = xds_status(&mesh, "the missing key is reported", |it| {
        it["unsupported"][0]["refuses"] == true
    });
    let resource = xds["unsupported"][0]["resource"].as_str().unwrap();
    assert!(resource.contains("private"), "{xds}");
    assert!(!other.has(Secret, &key) && !other.has(Listener, &key));
    edge.wait_for(Route, "secure");
    assert!(!edge.has(Listener, "private"));

    let bootstrap = mesh.skein(&["xds", "bootstrap"]).ok().stdout;
    let is_listed = |node: &Node| bootstrap.contains(&node.ip.to_string());
    assert!(mesh.nodes.iter().all(is_listed), "{bootstrap}");

    mesh.nodes[1].kill();
    mesh.nodes[0].stop();
    assert_eq!(edge.end().code(), Code::Unavailable);
    mesh.nodes[0].start();
    until("the node is ready", || mesh.nodes[0].status().is_some());
    connect(&mesh.nodes[0], "edge", ENVOY).wait_for(Route, "secure");
}

#[test]
fn a_restarted_server_repeats_a_removed_cluster_that_a_client_still_routes_to() {
    real_timeouts();
    let mut mesh = start(1, &[]);
    let route_to = |mesh: &Mesh, name: &str| {
        let config = format!(
            "{LISTENER}\n---\n{{kind: Cluster, name: {name}, endpoints: ['127.0.0.1:1']}}\n---\n\
             {{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{{to: {name}}}]}}"
        );
        mesh.try_apply(&config, &["--owner", "test", "--prune"])
            .ok();
    };
    let restart = |mesh: &mut Mesh| {
        mesh.nodes[0].stop();
        mesh.nodes[0].start();
        mesh.wait_formed();
    };
    route_to(&mesh, "blue");
    let edge = connect(&mesh.nodes[0], "edge", ENVOY);
    edge.wait_for(Route, "default/blue");
    restart(&mut mesh);
    route_to(&mesh, "green");
    connect(&mesh.nodes[0], "other", ENVOY).wait_for(Route, "default/green");
    restart(&mut mesh);

    let edge = edge.resume(mesh.nodes[0].address(PORT), "edge", ENVOY);
    edge.wait_for(Route, "default/green");
    assert!(edge.first_clusters_had("default/blue") && edge.first_clusters_had("default/green"));
}

#[test]
fn a_client_without_a_listener_or_on_a_port_of_skein_gets_a_warning() {
    let mesh = start(1, &[]);
    let _edge = connect(&mesh.nodes[0], "edge", &[]);
    let shared = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
    for (listener, warning) in [
        (LISTENER, "edge has no listener"),
        (shared, "edge and Skein both open listener web (port 8080)"),
    ] {
        mesh.apply(&[listener, &responding("ok")].join("\n---\n"));
        for command in [&["xds", "clients"][..], &["doctor"]] {
            until(warning, || mesh.skein(command).stdout.contains(warning));
        }
    }
}

#[test]
fn a_nack_reverts_its_rollout_and_an_old_one_blocks_no_other() {
    let mesh = start(1, &[]);
    let policy = "{kind: RolloutPolicy, bake: 2s, min_requests: 0}";
    mesh.apply(&[LISTENER, policy, &responding("good")].join("\n---\n"));
    let edge = connect(&mesh.nodes[0], "edge", ENVOY);
    edge.wait_for(Route, "good");

    let failed = mesh.try_apply(&responding(POISON), &["--rollout"]).exits(1);
    assert!(
        failed.stderr.contains("NACK from edge"),
        "{}",
        failed.stderr
    );
    xds_status(&mesh, "the revert is acknowledged", |it| {
        it["clients"][0]["state"] == "synced"
    });

    mesh.apply(&responding(POISON));
    let xds = xds_status(&mesh, "the NACK shows", |it| {
        it["clients"][0]["state"] == "nack"
    });
    let client = &xds["clients"][0];
    let (nack, served) = (&client["nacks"][0], &xds["servers"][0]["config_revision"]);
    assert_eq!(nack["resource_type"], "route");
    assert_eq!(nack["config_revision"], *served);
    assert!(client["config_revision"].as_u64() < served.as_u64());
    let node = &mesh.nodes[0];
    let overview = || {
        get(node.address(9901), "localhost", "/ui/api/overview")
            .unwrap()
            .body
    };
    let rejected = format!("the route update of config revision {served}");
    until("a survey has seen it", || overview().contains(&rejected));
    for text in [
        mesh.skein(&["status"]).ok().stdout,
        mesh.skein(&["xds", "clients"]).ok().stdout,
        mesh.skein(&["doctor"]).exits(1).stdout,
        overview(),
    ] {
        assert!(text.contains("edge rejected the route update"), "{text}");
        assert!(!text.contains('\x1b'));
    }
    assert!(node.metric("skein_xds_clients_rejecting") > 0.0);

    let unrelated = "{kind: Cluster, name: spare, service: spare}";
    mesh.try_apply(unrelated, &["--rollout"]).ok();
    mesh.try_apply(&responding("fixed"), &["--rollout"]).ok();
    edge.wait_for(Route, "fixed");

    let limit = "filters: [{rate_limit: {requests: 5, per: 1m, scope: mesh}}], routes";
    let unsupported = responding("limited").replace("routes", limit);
    let stderr = mesh.try_apply(&unsupported, &["--rollout"]).exits(1).stderr;
    assert!(stderr.contains("for envoy clients"), "{stderr}");
}

#[test]
fn for_grpc_only_the_dialed_hosts_count_in_rollouts_and_doctor() {
    let mesh = start(1, &[]);
    let host = |name: &str, filters: &str| {
        format!(
            "{{kind: VirtualHost, name: {name}, domains: [{name}.test], filters: [{filters}], \
             routes: [{{to: pool}}]}}"
        )
    };
    let dial = |name: &str| {
        let address = mesh.nodes[0].address(PORT);
        let client = XdsClient::connect_grpc(address, &format!("{name}.test"), ENVOY);
        client.wait_for(Route, name);
        client
    };
    let policy = "{kind: RolloutPolicy, bake: 2s, min_requests: 0}";
    let pool = "{kind: Cluster, name: pool, service: pool}";
    mesh.apply(&[LISTENER, policy, pool, &host("rpc", ""), &host("blog", "")].join("\n---\n"));
    let _rpc = dial("rpc");

    let limit = "{rate_limit: {requests: 5, per: 1m}}";
    let unused = "{kind: Cluster, name: pay, service: pay, tls: {sni: pay.test}}";
    let unrelated = [&host("blog", limit), unused].join("\n---\n");
    mesh.try_apply(&unrelated, &["--rollout"]).ok();
    let doctor = mesh.skein(&["doctor"]).stdout;
    assert!(
        doctor.contains("no NACKs; connected clients: 1"),
        "{doctor}"
    );

    // This client has the same profile as the first.
    let blog = dial("blog");
    let xds = xds_status(&mesh, "the filter is reported", |it| {
        it["unsupported"][0]["refuses"] == true
    });
    assert_eq!(xds["unsupported"].as_array().unwrap().len(), 1, "{xds}");
    let doctor = mesh.skein(&["doctor"]).exits(1).stdout;
    assert!(doctor.contains("VirtualHost/blog"), "{doctor}");
    drop(blog);
    xds_status(&mesh, "the report ends with its client", |it| {
        it["unsupported"][0].is_null()
    });

    let failed = mesh.try_apply(&host("rpc", limit), &["--rollout"]).exits(1);
    assert!(
        failed.stderr.contains("for grpc clients"),
        "{}",
        failed.stderr
    );
}

#[test]
fn an_identity_gets_only_its_own_secrets_and_nothing_but_xds_until_it_is_revoked() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    mesh.skein(&["xds", "bootstrap"]).exits(4);
    mesh.nodes[0].stop();
    enable_xds(&mut mesh, &[]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let own_key = apply_tls_listener(&mesh, "own", 8443, "{proxy: envoy}");
    let other_key = apply_tls_listener(&mesh, "other", 9443, "{tier: vault}");
    let (node, dir) = (&mesh.nodes[0], mesh.dir.path().join("edge"));
    let arguments = [
        "xds",
        "bootstrap",
        "--grpc",
        "--name=edge",
        "--label=proxy=envoy",
    ];
    let arguments = [
        &arguments[..],
        &["--credentials-dir", dir.to_str().unwrap()],
    ]
    .concat();
    let bootstrap = mesh.skein(&arguments).ok().json();
    let address = bootstrap["xds_servers"][0]["server_uri"].as_str().unwrap();
    let address: SocketAddr = address.parse().unwrap();
    let key_file = std::fs::metadata(dir.join("key.pem")).unwrap();
    assert_eq!(key_file.permissions().mode() & 0o077, 0);
    mesh.skein(&arguments).exits(2);
    let inline = mesh.skein(&["xds", "bootstrap"]).ok();
    assert!(inline.stdout.contains("PRIVATE KEY") && !inline.stderr.contains("PRIVATE KEY"));

    let connect = |dialer| XdsClient::connect(address, dialer, "edge-1", &[("tier", "vault")]);
    let node_identity = connect(dialer_in(&node.credentials())).end();
    assert_eq!(node_identity.code(), Code::PermissionDenied);
    let anonymous = connect(dialer(None, &dir.join("ca.pem")));
    assert_ne!(anonymous.end().code(), Code::Ok);
    assert!(!anonymous.has(Listener, "default/"));
    let file = |name: &str| dir.join(name).display().to_string();
    let (ca, cert, key) = (file("ca.pem"), file("cert.pem"), file("key.pem"));
    let flags = ["--cacert", &ca, "--cert", &cert, "--key", &key];
    let status = skein(&[&["status", "--endpoints", &node.client()], &flags[..]].concat());
    assert!(status.stderr.contains("the role xds"), "{}", status.stderr);
    let page = https_get(node.address(9901), &dir, "/metrics").unwrap();
    assert!(matches!(page.status, 401 | 403), "{}", page.status);

    let brief_dir = mesh.dir.path().join("brief");
    let flag = format!("--credentials-dir={}", brief_dir.display());
    mesh.skein(&["xds", "bootstrap", "--grpc", "--ttl=10s", &flag])
        .ok();
    let expiring = connect(dialer_in(&brief_dir));

    // The client has only the first root, and a certificate from it.
    mesh.skein(&["ca", "rotate", "--now"]).ok();
    until("the node has dropped the first root", || {
        let saved = CredentialsDir::new(node.credentials()).load();
        let trust = saved.unwrap().unwrap().trust;
        trust.history.len() == 2 && trust.roots().count() == 1
    });
    let edge = connect(dialer_in(&dir));
    edge.wait_for(Secret, &own_key);
    assert!(!edge.has(Secret, &other_key) && !edge.has(Listener, "default/other"));
    let renewed_key = apply_tls_listener(&mesh, "own", 8443, "{proxy: envoy}");
    edge.wait_for(Secret, &renewed_key);

    mesh.skein(&["identity", "revoke", "edge"]).ok();
    assert_ne!(edge.end().code(), Code::Ok);
    let revoked = connect(dialer_in(&dir)).end();
    assert_eq!(revoked.code(), Code::PermissionDenied);
    assert_ne!(expiring.end().code(), Code::Ok);
    assert!(!node.log().contains(&own_key));
}

#[test]
fn with_certificate_files_the_common_name_alone_selects_a_client() {
    let mut mesh = Mesh::prepare(1);
    let ca = Authority::new(mesh.dir.path(), "xds-ca");
    let server = ca.issue("server", &[mesh.nodes[0].ip]);
    let files = [
        "--xds-cert-file",
        &server.cert,
        "--xds-key-file",
        &server.key,
    ];
    enable_xds(&mut mesh, &files);
    let refused = mesh.nodes[0].run_to_exit().exits(2);
    assert!(refused.stderr.contains("--xds-trusted-ca-file"));
    let mut mesh = mesh.with(&["--xds-trusted-ca-file", ca.ca()]);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let own_key = apply_tls_listener(&mesh, "own", 8443, "[edge]");
    apply_tls_listener(&mesh, "other", 9443, "{proxy: envoy}");

    let (address, pair) = (mesh.nodes[0].address(PORT), ca.issue("edge", &[]));
    let certificate = (Path::new(&pair.cert), Path::new(&pair.key));
    let edge = XdsClient::connect(address, dialer(Some(certificate), &ca.pem), "any", ENVOY);
    edge.wait_for(Secret, &own_key);
    assert!(!edge.has(Listener, "default/other"));
    let anonymous = XdsClient::connect(address, dialer(None, &ca.pem), "edge", &[]);
    assert_ne!(anonymous.end().code(), Code::Ok);
    assert!(!anonymous.has(Listener, "default/"));
}
