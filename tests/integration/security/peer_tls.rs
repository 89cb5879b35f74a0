//! Mutual TLS between nodes.

use std::net::IpAddr;

use rcgen::ExtendedKeyUsagePurpose;

use crate::harness::{Authority, Mesh, Node, Pair, Subnet, real_timeouts, send_raw, skein, until};

fn peer_flags<'a>(pair: &'a Pair, ca: &'a Authority) -> [&'a str; 6] {
    [
        "--peer-cert-file",
        &pair.cert,
        "--peer-key-file",
        &pair.key,
        "--peer-trusted-ca-file",
        ca.ca(),
    ]
}

/// Starts three nodes with peer TLS. Also returns their CA and certificates.
fn start() -> (Mesh, Authority, Vec<Pair>) {
    let mut mesh = Mesh::prepare(3);
    let ca = Authority::new(mesh.dir.path(), "peer-ca");
    let mut pairs = Vec::new();
    for node in std::mem::take(&mut mesh.nodes) {
        let pair = ca.issue(&format!("{}-peer", node.name), &[node.ip]);
        let mut node = node.with(&peer_flags(&pair, &ca));
        node.start();
        mesh.nodes.push(node);
        pairs.push(pair);
    }
    mesh.wait_formed();
    (mesh, ca, pairs)
}

/// Calls the peer port of `node` with these arguments, and returns the error.
fn call(node: &Node, arguments: &[&str]) -> String {
    let address = format!("https://{}:2380", node.ip);
    let fixed = ["get", "a", "--timeout", "10s", "--endpoints", &address];
    skein(&[&fixed[..], arguments].concat()).exits(1).stderr
}

#[test]
fn nodes_replicate_and_forward_over_tls_and_reject_untrusted_peers() {
    let (mesh, ca, pairs) = start();
    // Write through each node, so that two of them forward.
    for node in &mesh.nodes {
        node.skein(&["put", &node.name, "one"]).ok();
    }
    let members = mesh.skein(&["members", "-o", "json"]).ok().json();
    for member in members["members"].as_array().unwrap() {
        let url = member["peer_urls"][0].as_str().unwrap();
        assert!(url.starts_with("https://"), "{members}");
    }

    let other = Authority::new(mesh.dir.path(), "other");
    let foreign = other.issue("foreign", &[]);
    let node = &mesh.nodes[0];
    let message = call(node, &["--cacert", ca.ca()]);
    assert!(
        message.contains("requires a client certificate"),
        "{message}"
    );
    let with = |pair: &Pair| {
        call(
            node,
            &[
                "--cacert",
                ca.ca(),
                "--cert",
                &pair.cert,
                "--key",
                &pair.key,
            ],
        )
    };
    let message = with(&foreign);
    assert!(
        message.contains("TLS handshake rejected") && message.contains("does not trust"),
        "{message}"
    );
    let message = with(&pairs[1]);
    assert!(
        !message.contains("TLS handshake rejected"),
        "a certificate of the CA passes the handshake: {message}"
    );
    let mismatches = || node.metric("skein_port_protocol_mismatches_total{port=\"peer\"}");
    until("the failed handshakes are counted", || mismatches() > 1.5);
    let before = mismatches();
    send_raw(node.address(2380), b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").unwrap();
    until("plaintext is counted too", || mismatches() > before + 0.5);

    // Nodes with a certificate from another CA, or without one, cannot join and log the reason.
    let seed = format!("{}:7946", node.ip);
    let key = mesh.dir.path().join("gossip.key");
    let join = ["--gossip-key-file", key.to_str().unwrap(), "--join", &seed];
    let ip = |last| IpAddr::from(mesh.subnet.ip(last));
    let own = other.issue("n4-peer", &[ip(4)]);
    let mut wrong = Node::new("n4", ip(4), mesh.dir.path())
        .with(&join)
        .with(&peer_flags(&own, &other));
    let mut plain = Node::new("n5", ip(5), mesh.dir.path()).with(&join);
    wrong.start();
    plain.start();
    until("the reason is logged", || {
        wrong.log().contains("--peer-trusted-ca-file")
    });
    until("the plaintext node fails to join", || {
        plain.log().contains("not a member of a mesh yet")
    });
    let members = mesh.skein(&["members", "-o", "json"]).ok().json();
    assert_eq!(members["members"].as_array().unwrap().len(), 3, "{members}");
}

#[test]
fn peer_tls_survives_an_election_and_a_change_of_the_ca() {
    real_timeouts();
    let (mut mesh, ca, pairs) = start();
    a_new_leader_is_elected_over_tls(&mut mesh);
    mesh.wait_formed();
    nodes_migrate_to_a_new_ca_without_a_restart(&mut mesh, &ca, &pairs);
}

fn a_new_leader_is_elected_over_tls(mesh: &mut Mesh) {
    let leader = mesh.leader();
    mesh.nodes[leader].kill();
    let survivor = (leader + 1) % 3;
    until("another node leads", || {
        mesh.nodes[survivor].skein(&["put", "b", "two"]).code == 0
    });
    mesh.nodes[leader].start();
    until("the restarted node has the write", || {
        mesh.nodes[leader].skein(&["get", "b", "--local"]).stdout == "two\n"
    });
}

fn nodes_migrate_to_a_new_ca_without_a_restart(mesh: &mut Mesh, ca: &Authority, pairs: &[Pair]) {
    mesh.skein(&["put", "a", "one"]).ok();
    let new = Authority::new(mesh.dir.path(), "new-ca");
    std::fs::copy(&new.pem, &ca.pem).unwrap();
    for (node, pair) in mesh.nodes.iter().zip(pairs) {
        new.issue(&format!("{}-new", node.name), &[node.ip])
            .replace(pair);
    }
    for node in &mesh.nodes {
        until("the new certificates are loaded", || {
            node.metric("skein_tls_reloads{port=\"peer\"}") > 0.5
                && node.metric("skein_tls_files_refused{port=\"peer\"}") < 0.5
        });
    }
    // After a restart the node has only the new files, so all its connections use them.
    let follower = (mesh.leader() + 1) % 3;
    mesh.nodes[follower].kill();
    mesh.skein(&["put", "a", "two"]).ok();
    mesh.nodes[follower].start();
    until("the restarted node has the write", || {
        mesh.nodes[follower].skein(&["get", "a", "--local"]).stdout == "two\n"
    });
    until("it forwards", || {
        mesh.nodes[follower].skein(&["put", "b", "x"]).code == 0
    });
}

#[test]
fn a_peer_certificate_that_others_would_reject_fails_at_startup() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let ip = IpAddr::from(subnet.ip(1));
    let ca = Authority::new(dir.path(), "ca");
    let other = Authority::new(dir.path(), "other");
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
    let good = ca.issue("good", &[ip]);
    refused(2, &peer_flags(&good, &ca)[..4], &["--peer-trusted-ca-file"]);
    let elsewhere = ca.issue("elsewhere", &[subnet.ip(2).into()]);
    refused(
        1,
        &peer_flags(&elsewhere, &ca),
        &["not valid for", &ip.to_string()],
    );
    refused(
        1,
        &peer_flags(&good, &other),
        &["not signed by a CA in", other.ca()],
    );
    let expired = ca.issue_expired("expired", &[ip]);
    refused(1, &peer_flags(&expired, &ca), &["expired on 2021-01-01"]);
    let serves = ca.issue_with("serves", &[ip], |parameters| {
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    });
    refused(1, &peer_flags(&serves, &ca), &["clientAuth"]);
}
