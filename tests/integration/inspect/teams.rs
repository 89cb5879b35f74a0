//! What the commands that find faults show a team: its own namespace, and nothing of another.

use std::net::TcpListener;

use crate::harness::{Authority, CommandOutput, Mesh, Node, SecureMesh, get, request, until};

/// The name of the other namespace, which every text in it contains too.
const MARKER: &str = "zzmarker";
/// The last byte of the address of its endpoints.
const MARKER_ADDRESS: u8 = 200;
/// The team's own route has this text.
const SHARED_CLUSTER: &str = "zzmarker/shared";

/// The other namespace, whose Listeners also serve the team.
const OTHER: &str = "
- {kind: Listener, name: ZZ-plain, bind: ':8080', protocol: http,
   headers: {request: {set: {x-ZZ: ZZ}}, response: {set: {x-ZZ: ZZ}}},
   error_pages: [{statuses: [5xx], html: ZZ}]}
- {kind: Listener, name: ZZ-guarded, bind: ':8081', protocol: http,
   filters: [{name: ZZ-filter, fault: {abort: {status: 502, percent: 100}, for: 1h}}]}
- {kind: Listener, name: ZZ-auto, bind: ':8443', protocol: http, tls: auto}
- {kind: Listener, name: ZZ-secret, bind: ':8444', protocol: http, tls: {certificates: [ZZ-tls]}}
- {kind: Listener, name: ZZ-tcp, bind: ':8090', protocol: tcp, to: ZZ-down}
- {kind: Cluster, name: ZZ-down, endpoints: [{address: 'ADDRESS:81', labels: {ZZ: ZZ}}],
   probe: {http: /ZZ, every: 100ms}}
- {kind: Cluster, name: shared, endpoints: ['ADDRESS:82'], edge_namespaces: [shop],
   headers: {request: {set: {x-ZZ: ZZ}}}}
- {kind: VirtualHost, name: ZZ-site, domains: [ZZ.test, taken.shop.test], routes: [
   {name: ZZ-borrow, match: {path: /ZZ-borrow}, to: shop/web},
   {name: ZZ-route, match: {path_prefix: /}, headers: {request: {set: {x-ZZ: ZZ}}}, to: ZZ-down}]}
- {kind: Service, name: ZZ-api, ports: [8000], instances: [{address: 'ADDRESS:83'}],
   probe: {http: /ZZ, every: 100ms}}
- {kind: Settings, name: ZZ-api, env: {ZZ: ZZ}}
";

const OWN: &str = "
- {kind: Cluster, name: web, endpoints: ['ADDRESS:84'], probe: {http: /, every: 100ms},
   edge_namespaces: [ZZ]}
- {kind: VirtualHost, name: site, domains: [shop.test, '*.shop.test'],
   listeners: [ZZ/ZZ-plain, ZZ/ZZ-guarded, ZZ/ZZ-auto, ZZ/ZZ-secret], routes: [
   {match: {path: /shared}, to: ZZ/shared},
   {match: {path: /closed}, to: web,
    filters: [{name: own-filter, fault: {abort: {status: 500, percent: 100}, for: 1h}}]},
   {to: web}]}
- {kind: Service, name: api, ports: [8000]}
- {kind: Service, name: client}
";

const COMMANDS: [&str; 26] = [
    "status",
    "errors --limit 1000",
    "errors --status 5xx --virtual-host shop/site",
    "errors own-id",
    "endpoints",
    "events",
    "top --by node",
    "top --by listener",
    "top --by host",
    "top --by route",
    "top --by cluster",
    "top --by endpoint --node n1",
    "cert list",
    "cert list --services",
    "doctor",
    "explain http://shop.test:8080/ --client-ip 10.0.0.1 -H x-a:b",
    "explain http://shop.test:8080/shared",
    "explain http://shop.test:8081/closed",
    "explain https://shop.test:8444/",
    "explain http://shop.test:8444/",
    "explain http://taken.shop.test:8080/",
    "explain http://unknown.test:8080/",
    "explain http://shop.test:9/",
    "explain tcp://shop.test:8090",
    "explain http://api.shop.skein/",
    "explain http://absent.skein/",
];

fn words(line: &str) -> Vec<&str> {
    line.split_whitespace().collect()
}

fn as_team(mesh: &Mesh, line: &str) -> CommandOutput {
    mesh.skein(&words(&format!("{line} --user shop:pw")))
}

/// Applies both namespaces in one version, and rolls out and aborts a change of the other.
fn plant(mesh: &Mesh) {
    let resources = |yaml: &str, namespace: &str, address| {
        (yaml.replace("- {kind", &format!("---\n{{namespace: {namespace}, kind")))
            .replace("ZZ", MARKER)
            .replace("ADDRESS", &mesh.subnet.ip(address).to_string())
    };
    let expired = Authority::new(mesh.dir.path(), MARKER).issue_expired("zzmarker-leaf", &[]);
    let secret = expired.secret("zzmarker-tls");
    let secret = secret.replacen('{', r#"{"namespace": "zzmarker", "#, 1);
    let config = format!(
        "{{kind: Defaults, acme: {{directory: 'http://{}:85/'}}}}\n---\n\
         {{kind: RolloutPolicy, bake: 1h}}\n---\n{secret}{}{}",
        mesh.subnet.ip(202),
        resources(OTHER, MARKER, MARKER_ADDRESS),
        resources(OWN, "shop", 201),
    );
    mesh.try_apply(&config, &["--wait", "-m", MARKER]).ok();
    let staged = resources("- {kind: Service, name: ZZ-staged}", MARKER, MARKER_ADDRESS);
    mesh.try_apply(&staged, &["--confirm-within=1h", "-m", MARKER])
        .ok();
    mesh.skein(&["rollout", "abort"]).ok();
}

fn send_failing_requests(node: &Node) {
    for (port, host, path, id) in [
        (8080, "shop.test", "/", "own-id"),
        (8080, "shop.test", "/shared", "own-id"),
        (8080, "shop.test", "/closed", "own-id"),
        (8081, "shop.test", "/", "own-id"),
        (8080, "zzmarker.test", "/zzmarker", MARKER),
        (8080, "zzmarker.test", "/zzmarker-borrow", MARKER),
        (8080, "zzmarker.unknown", "/zzmarker", MARKER),
    ] {
        let head = format!(
            "GET {path} HTTP/1.1\r\nhost: {host}\r\nx-request-id: {id}\r\nconnection: close\r\n\r\n"
        );
        assert!(request(node.address(port), &head).unwrap().status >= 400);
    }
    get(node.address(8090), MARKER, "/").unwrap_err();
}

fn the_team_finds_its_faults(mesh: &Mesh) {
    for (line, expected) in [
        ("errors own-id", "the upstream cannot be reached"),
        ("errors --search closed", "own-filter"),
        ("errors --status 502", "a filter of another namespace"),
        ("errors --search client", "/own-call"),
        ("endpoints", "UNHEALTHY"),
        ("events", "fails its health checks"),
        ("events --kind config", "created Cluster/shop/web"),
        (
            "events --kind certificate",
            "to obtain a certificate failed",
        ),
        ("top --by host", "shop/site"),
        ("status", "an error in another namespace"),
        ("cert list", "failing"),
        ("doctor", "Cluster/shop/web: its only endpoint is down"),
        ("doctor", "managed shop.test is failing"),
        ("doctor", "a Listener has no certificate for this domain"),
        ("doctor", "only your namespaces (shop) were checked"),
        ("explain http://shop.test:8080/", ": unhealthy"),
        ("explain http://shop.test:8081/", "may reject the request"),
        ("explain http://a.shop.test:8080/", "virtual host shop/site"),
        (
            "explain http://taken.shop.test:8080/",
            "another namespace serves",
        ),
    ] {
        until(&format!("`{line}` shows `{expected}`"), || {
            send_failing_requests(&mesh.nodes[0]);
            as_team(mesh, line).stdout.contains(expected)
        });
    }
}

/// Without this, the search for the marker would prove nothing.
fn an_administrator_sees_the_marker(mesh: &Mesh) {
    for line in [
        "errors --search zzmarker-call",
        "endpoints",
        "events --kind endpoint",
        "events --kind certificate",
        "events --kind config --search failed",
        "top",
        "status",
        "cert list",
        "cert list --services",
        "doctor",
        "explain http://shop.test:8080/",
    ] {
        until(&format!("`{line}` shows the marker"), || {
            send_failing_requests(&mesh.nodes[0]);
            mesh.skein(&words(line)).stdout.contains(MARKER)
        });
    }
}

fn selecting_reveals_nothing(mesh: &Mesh) {
    let json = |line: &str| as_team(mesh, &format!("{line} -o json")).ok().json();
    let address = mesh.subnet.ip(MARKER_ADDRESS);
    for search in ["zzmarker-filter", "zzmarker-plain", &address.to_string()] {
        assert!(json(&format!("errors --search {search}"))["requests"][0].is_null());
    }
    as_team(mesh, "errors zzmarker").exits(4);
    assert!(json("events --kind rollout")["events"][0].is_null());
    // One version created both, and the team's message names neither.
    let finds =
        |name: &str| !json(&format!("events --kind config --search {name}"))["events"][0].is_null();
    assert!(finds("VirtualHost/shop/site"));
    assert!(!finds("VirtualHost/zzmarker/zzmarker-site"));
    let top = json("top --by host");
    assert_eq!(top["total"], top["rows"][0]["traffic"]);
    let outcome = |host: &str| json(&format!("explain http://{host}.skein/"))["outcome"].take();
    assert_eq!(outcome("zzmarker-api.zzmarker"), outcome("absent.zzmarker"));
    for line in [
        "endpoints zzmarker/zzmarker-down",
        "endpoints zzmarker/absent",
        "doctor --can-stop n1",
        "graph",
        "xds clients",
    ] {
        assert_denied(mesh, line);
    }
}

#[track_caller]
fn assert_denied(mesh: &Mesh, line: &str) {
    let stderr = as_team(mesh, line).exits(1).stderr;
    assert!(stderr.contains("permission denied"), "{line}: {stderr}");
}

#[test]
fn a_team_finds_its_own_faults_and_sees_nothing_of_another_namespace() {
    let mesh = SecureMesh::for_services(1);
    let node = &mesh.nodes[0];
    for line in [
        "user add shop --new-password pw",
        "role add shop",
        "role grant-permission shop readwrite /skein/config/shop/ --prefix",
        "user grant-role shop shop",
    ] {
        mesh.skein(&words(line)).ok();
    }
    plant(&mesh);
    node.call("shop/client", "GET", "http://api.shop.skein/own-call");
    let caller = "zzmarker/zzmarker-api";
    node.call(caller, "GET", "http://api.shop.skein/zzmarker-call");
    let _taken = TcpListener::bind(node.address(8091)).unwrap();
    let blocked = "{kind: Listener, name: zzmarker-blocked, bind: ':8091', protocol: http}";
    mesh.try_apply(blocked, &["--namespace", MARKER]).ok();

    the_team_finds_its_faults(&mesh);
    an_administrator_sees_the_marker(&mesh);
    let address = format!("{}:", mesh.subnet.ip(MARKER_ADDRESS));
    for line in COMMANDS {
        for format in ["text", "json"] {
            send_failing_requests(node);
            let output = as_team(&mesh, &format!("{line} -o {format}"));
            let text = (output.stdout + &output.stderr).replace(SHARED_CLUSTER, "");
            assert_eq!(output.code, i32::from(line == "doctor"), "{line}: {text}");
            let leaks = text.contains(MARKER) || text.contains(&address);
            assert!(!leaks, "{line}: {text}");
        }
    }
    selecting_reveals_nothing(&mesh);

    mesh.skein(&words("user revoke-role shop shop")).ok();
    for line in [
        "errors",
        "endpoints",
        "events",
        "top",
        "cert list",
        "doctor",
        "explain /",
    ] {
        assert_denied(&mesh, line);
    }
}
