//! TLS on the client port: which clients are accepted, and the errors that the others get.

use std::io::{Read, Write};
use std::net::{IpAddr, TcpStream};
use std::process::{Command, Stdio};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde_json::Value;

use crate::harness::{
    Authority, CommandOutput, Mesh, Node, Pair, Subnet, Upstream, get, real_timeouts, send_raw,
    skein, until,
};

/// A mesh whose client ports require client certificates, with the CA and one such certificate.
struct TlsMesh {
    mesh: Mesh,
    ca: Authority,
    client: Pair,
    servers: Vec<Pair>,
}

impl TlsMesh {
    fn start(count: usize) -> Self {
        let mut mesh = Mesh::prepare(count);
        let ca = Authority::new(mesh.dir.path(), "ca");
        let client = ca.issue("client", &[]);
        let mut servers = Vec::new();
        for node in std::mem::take(&mut mesh.nodes) {
            let server = ca.issue(&format!("{}-server", node.name), &[node.ip]);
            let mut node = node.with(&client_flags(&server, &ca));
            node.tls = client.arguments(&ca);
            node.start();
            mesh.nodes.push(node);
            servers.push(server);
        }
        mesh.wait_formed();
        Self {
            mesh,
            ca,
            client,
            servers,
        }
    }

    fn node(&self) -> &Node {
        &self.mesh.nodes[0]
    }

    /// Runs `skein get a` with other TLS flags.
    fn get_with(&self, arguments: &[&str]) -> CommandOutput {
        let fixed = ["get", "a", "--timeout", "20s", "--endpoints"];
        skein(&[&fixed[..], &[&*self.node().client()], arguments].concat())
    }
}

fn client_flags<'a>(pair: &'a Pair, ca: &'a Authority) -> [&'a str; 6] {
    [
        "--client-cert-file",
        &pair.cert,
        "--client-key-file",
        &pair.key,
        "--client-trusted-ca-file",
        ca.ca(),
    ]
}

/// Runs etcdctl against all nodes; `None` if it is not installed.
fn etcdctl(mesh: &Mesh, arguments: &[&str], tls: &[String]) -> Option<CommandOutput> {
    let mut command = Command::new("etcdctl");
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("ETCDCTL_")) {
        command.env_remove(name);
    }
    let endpoints: Vec<_> = mesh
        .nodes
        .iter()
        .map(|node| format!("https://{}", node.client()))
        .collect();
    command
        .env("ETCDCTL_API", "3")
        .args(arguments)
        .args(tls)
        .stdin(Stdio::null());
    command.args([
        "--endpoints",
        &endpoints.join(","),
        "--command-timeout",
        "6s",
    ]);
    let result = command.args(["--dial-timeout", "5s"]).output();
    if result.is_err() {
        testkit::skip("etcdctl is not in PATH");
    }
    result.ok().map(CommandOutput::from)
}

#[test]
fn the_client_port_accepts_only_trusted_certificates() {
    let secured = TlsMesh::start(3);
    let mesh = &secured.mesh;
    mesh.skein(&["put", "a", "one"]).ok();
    for node in &mesh.nodes {
        assert_eq!(node.skein(&["get", "a"]).ok().stdout, "one\n");
    }
    let members = mesh.skein(&["members", "-o", "json"]).ok().json();
    let listed: Vec<&Value> = members["members"].as_array().unwrap().iter().collect();
    for member in listed {
        let url = member["client_urls"][0].as_str().unwrap();
        assert!(url.starts_with("https://"), "{members}");
    }
    let explained = mesh.skein(&["explain", "http://x.example/", "--node", "n2"]);
    assert!(
        !explained.stderr.contains("no endpoint"),
        "{}",
        explained.stderr
    );

    // A missing, untrusted or expired certificate each gets its own error, and nothing is written.
    let ca = secured.ca.ca();
    let other = Authority::new(mesh.dir.path(), "other");
    let foreign = other.issue("foreign", &[]);
    let expired = secured.ca.issue_expired("expired", &[]);
    let endpoint = secured.node().client();
    let put = ["put", "a", "two", "--endpoints", &endpoint, "--cacert", ca];
    let with = |pair: &Pair| {
        let certificate = ["--cert", &pair.cert, "--key", &pair.key];
        skein(&[&put[..], &certificate].concat())
    };
    let none = skein(&put);
    for (result, part) in [
        (none, "set --cert and --key"),
        (with(&foreign), "does not trust"),
    ] {
        let message = result.exits(1).stderr;
        assert!(
            message.contains("TLS handshake rejected") && message.contains(part),
            "{message}"
        );
        assert!(!message.contains("outcome is unknown"), "{message}");
    }
    let message = with(&expired).exits(1).stderr;
    assert!(message.contains("expired on 2021-01-01"), "{message}");
    assert_eq!(mesh.skein(&["get", "a"]).ok().stdout, "one\n");

    // The server's certificate is checked, too.
    let message = secured.get_with(&["--cacert", other.ca()]).exits(1).stderr;
    assert!(
        message.contains("a CA that is not trusted") && message.contains("--cacert"),
        "{message}"
    );

    let tls = secured.client.arguments(&secured.ca);
    let Some(got) = etcdctl(mesh, &["get", "a", "--print-value-only"], &tls) else {
        return;
    };
    assert_eq!(got.ok().stdout, "one\n");
    let trusting: Vec<String> = vec!["--cacert".into(), ca.into()];
    let foreign = foreign.arguments(&secured.ca);
    for tls in [trusting, foreign, expired.arguments(&secured.ca)] {
        let refused = etcdctl(mesh, &["get", "a"], &tls).expect("it exists");
        assert_ne!(refused.code, 0, "{tls:?}: {}", refused.stdout);
    }
}

/// TLS on the client and peer ports, combined with authentication.
#[test]
fn tls_with_auth_requires_both_a_certificate_and_a_password() {
    let mut mesh = Mesh::prepare(3);
    let (ca, peer_ca) = (
        Authority::new(mesh.dir.path(), "ca"),
        Authority::new(mesh.dir.path(), "peer-ca"),
    );
    let client = ca.issue("client", &[]);
    for node in std::mem::take(&mut mesh.nodes) {
        let server = ca.issue(&format!("{}-server", node.name), &[node.ip]);
        let peer = peer_ca.issue(&format!("{}-peer", node.name), &[node.ip]);
        let peer_flags = [
            "--peer-cert-file",
            &peer.cert,
            "--peer-key-file",
            &peer.key,
            "--peer-trusted-ca-file",
            peer_ca.ca(),
        ];
        let mut node = node.with(&client_flags(&server, &ca)).with(&peer_flags);
        node.tls = client.arguments(&ca);
        node.start();
        mesh.nodes.push(node);
    }
    mesh.wait_formed();
    mesh.skein(&["user", "add", "root", "--new-password", "r00t"])
        .ok();
    mesh.skein(&["user", "grant-role", "root", "root"]).ok();
    mesh.skein(&["auth", "enable"]).ok();

    let root = ["--user", "root:r00t"];
    // Write through each node, so that two of them forward.
    for node in &mesh.nodes {
        node.skein(&[&["put", &node.name, "one"], &root[..]].concat())
            .ok();
        let got = node.skein(&[&["get", &node.name], &root[..]].concat()).ok();
        assert_eq!(got.stdout, "one\n");
    }
    let anonymous = mesh.skein(&["get", "n1"]).exits(1).stderr;
    // Without a token the caller is the Common Name of its certificate, which is not a user here.
    assert!(anonymous.contains("permission denied"), "{anonymous}");
    let wrong = mesh.skein(&["get", "n1", "--user", "root:wrong"]);
    let wrong = wrong.exits(1).stderr;
    assert!(wrong.contains("authentication failed"), "{wrong}");
    // A password alone is not enough, nor is a certificate for the other port.
    let peer = peer_ca.issue("outsider", &[]);
    let address = mesh.nodes[0].client();
    let fixed = ["get", "n1", "--endpoints", &address, "--cacert", ca.ca()];
    let bare = skein(&[&fixed[..], &root].concat()).exits(1).stderr;
    assert!(bare.contains("TLS handshake rejected"), "{bare}");
    let pair = ["--cert", &peer.cert, "--key", &peer.key];
    let foreign = skein(&[&fixed[..], &root, &pair].concat());
    let foreign = foreign.exits(1).stderr;
    assert!(foreign.contains("does not trust"), "{foreign}");

    let file = mesh.dir.path().join("a.skein");
    let file = file.to_str().expect("UTF-8");
    let save = ["snapshot", "save", file, "-o", "json"];
    let refused = mesh.skein(&save).exits(1).stderr;
    assert!(refused.contains("permission denied"), "{refused}");
    let saved = mesh.skein(&[&save[..], &root].concat()).ok().json();
    assert_eq!(saved["keys"], 3);
    let status = skein(&["snapshot", "status", file, "-o", "json"]);
    assert_eq!(status.ok().json(), saved);
}

#[test]
fn a_protocol_mismatch_gets_an_error_and_does_not_affect_other_clients() {
    let secured = TlsMesh::start(1);
    let node = secured.node();
    let address = node.address(2379);
    let mismatches = || node.metric("skein_port_protocol_mismatches_total{port=\"client\"}");
    assert!(mismatches() < 1.0, "no mismatch yet");

    let plain = send_raw(address, b"POST /v3/kv/range HTTP/1.1\r\nhost: a\r\n\r\n").unwrap();
    let plain = String::from_utf8_lossy(&plain).into_owned();
    assert!(
        plain.starts_with("HTTP/1.1 400 ") && plain.ends_with("use https\n"),
        "{plain}"
    );
    let alert = send_raw(address, b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").unwrap();
    assert_eq!(alert.first(), Some(&0x15), "{alert:?}");
    send_raw(address, b"\x00\xffgarbage").unwrap();
    send_raw(address, &[&[0x16, 3, 1, 0, 9][..], &[0xff; 9]].concat()).unwrap();
    until("all four are counted", || mismatches() > 3.5);
    // A TCP health check that only connects is not counted.
    drop(TcpStream::connect(address).unwrap());

    // Unfinished handshakes do not block other clients.
    let mut slow = Vec::new();
    for _ in 0..50 {
        let mut half = TcpStream::connect(address).unwrap();
        half.write_all(&[0x16, 3, 1, 2, 0, 1]).unwrap();
        slow.push(half);
    }
    node.skein(&["put", "a", "one"]).ok();
    let mut rest = Vec::new();
    slow[0]
        .set_read_timeout(Some(Duration::from_secs(45)))
        .unwrap();
    let ended = slow[0].read_to_end(&mut rest);
    assert!(ended.is_ok() || ended.unwrap_err().kind() == std::io::ErrorKind::ConnectionReset);
    until("the timed-out handshakes are counted", || {
        mismatches() > 53.5
    });

    let message = secured.get_with(&[]).exits(1).stderr;
    assert!(
        message.contains(&format!("use https://{}", node.client())),
        "{message}"
    );

    let plain = Mesh::start(1);
    let address = plain.nodes[0].client();
    let message = skein(&[
        "get",
        "a",
        "--endpoints",
        &address,
        "--cacert",
        secured.ca.ca(),
    ]);
    let message = message.exits(1).stderr;
    assert!(
        message.contains(&format!("use http://{address}")),
        "{message}"
    );
    until("the mismatch is counted", || {
        plain.nodes[0].metric("skein_port_protocol_mismatches_total{port=\"client\"}") > 0.5
    });
    plain.skein(&["put", "a", "1"]).ok();
}

#[test]
fn valid_certificate_files_are_reloaded_and_invalid_ones_ignored() {
    let secured = TlsMesh::start(1);
    let (node, dir) = (secured.node(), secured.mesh.dir.path());
    node.skein(&["put", "a", "one"]).ok();
    let expiry = || node.metric("skein_tls_certificate_expiry_seconds{port=\"client\"}");
    let now = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap()
        .as_secs_f64();
    assert!(expiry() > now, "{}", expiry());

    // An invalid file is reported, and the old certificate stays in use.
    let (cert, kept) = (&secured.servers[0].cert, dir.join("kept"));
    std::fs::copy(cert, &kept).unwrap();
    std::fs::write(cert, "no certificate").unwrap();
    let refused = || node.metric("skein_tls_files_refused{port=\"client\"}") > 0.5;
    until("the bad file shows as a metric", refused);
    assert_eq!(node.skein(&["get", "a"]).ok().stdout, "one\n");
    let output = node.status_of("n1").unwrap()["store_error"].to_string();
    assert!(
        output.contains(cert) && output.contains("keeps using the previous certificates"),
        "{output}"
    );
    node.wait_logged("no PEM certificate");
    std::fs::copy(&kept, cert).unwrap();
    until("the error clears", || !refused());

    // Replace the CA and the certificate in place.
    let new = Authority::new(dir, "new");
    let server = new.issue("new-server", &[node.ip]);
    let client = new.issue("new-client", &[]);
    server.replace(&secured.servers[0]);
    std::fs::copy(&new.pem, &secured.ca.pem).unwrap();
    let arguments = client.arguments(&new);
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    until("the new files are loaded", || {
        secured.get_with(&arguments).code == 0
    });
    // The CA file now holds the new CA: the server is trusted, but the old client is not.
    let old = node.skein(&["get", "a"]).exits(1).stderr;
    assert!(old.contains("TLS handshake rejected"), "{old}");
    assert!(node.metric("skein_tls_reloads{port=\"client\"}") > 0.5);
}

/// The members have `https://` addresses, and `recover` has no certificate for them.
#[test]
fn recover_detects_live_members_that_require_tls() {
    real_timeouts();
    let mut secured = TlsMesh::start(3);
    secured.mesh.skein(&["put", "a", "one"]).ok();
    secured.mesh.nodes[0].stop();
    let dir = secured.mesh.nodes[0].data.display().to_string();
    let refused = skein(&["recover", "--data-dir", &dir, "--yes"]).exits(3);
    assert!(
        refused.stderr.contains("quorum is not lost"),
        "{}",
        refused.stderr
    );
}

#[test]
fn a_node_that_starts_with_an_expired_certificate_still_proxies() {
    real_timeouts();
    let mut secured = TlsMesh::start(1);
    let upstream = Upstream::start("up", (secured.mesh.subnet.ip(100), 8000));
    secured.mesh.apply(&upstream.config());
    let ip = secured.mesh.nodes[0].ip;
    let serves = || get((ip, 8080).into(), "any", "/").is_ok_and(|response| response.status == 200);
    until("the node serves traffic", serves);
    secured.mesh.nodes[0].stop();
    let renewed = secured.ca.issue("renewed", &[ip]);
    let expired = secured.ca.issue_expired("expired", &[ip]);
    expired.replace(&secured.servers[0]);
    secured.mesh.nodes[0].start();
    until("it serves its last-known-good config", serves);
    until("the error is logged", || {
        secured.node().log().contains("expired on 2021-01-01")
    });
    renewed.replace(&secured.servers[0]);
    until("the store starts with the renewed certificate", || {
        secured.node().skein(&["put", "a", "one"]).code == 0
    });
}

#[test]
fn unusable_tls_files_fail_at_startup() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let ip = IpAddr::from(subnet.ip(1));
    let ca = Authority::new(dir.path(), "ca");
    let good = ca.issue("good", &[ip]);
    let other = ca.issue("other", &[ip]);
    let expired = ca.issue_expired("expired", &[ip]);
    let garbage = dir.path().join("garbage");
    std::fs::write(&garbage, "garbage").unwrap();
    let garbage = garbage.to_str().unwrap();
    let refused = |code: i32, arguments: &[&str], parts: &[&str]| {
        let result = Node::new("n1", ip, dir.path())
            .with(arguments)
            .run_to_exit()
            .exits(code);
        assert_eq!(result.stderr.lines().count(), 1, "{}", result.stderr);
        for part in parts {
            assert!(
                result.stderr.contains(part),
                "no `{part}` in {}",
                result.stderr
            );
        }
    };
    let (cert, key) = ("--client-cert-file", "--client-key-file");
    refused(2, &[cert, &good.cert], &[cert, key, "set both"]);
    refused(
        1,
        &[cert, &good.cert, key, &other.key],
        &[&other.key, &good.cert, "does not match"],
    );
    refused(
        1,
        &[cert, garbage, key, &good.key],
        &[cert, garbage, "PEM certificate"],
    );
    refused(
        1,
        &[cert, &good.cert, key, garbage],
        &[key, garbage, "PEM private key"],
    );
    refused(
        1,
        &[cert, "/does/not/exist", key, &good.key],
        &["/does/not/exist", "No such file"],
    );
    refused(
        1,
        &[cert, &expired.cert, key, &expired.key],
        &["expired on 2021-01-01", "renew"],
    );
    let with_ca = [
        cert,
        &good.cert,
        key,
        &good.key,
        "--client-trusted-ca-file",
        garbage,
    ];
    refused(1, &with_ca, &["--client-trusted-ca-file", garbage]);
    // etcd's flag names work too.
    refused(
        1,
        &["--cert-file", &good.cert, "--key-file", &other.key],
        &["does not match"],
    );
}
