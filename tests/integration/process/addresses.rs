//! Listen and advertised addresses: wildcards, lists and host names, with and without TLS.

use std::net::{SocketAddr, TcpListener};

use rcgen::SanType;

use crate::harness::{Authority, Mesh, Node, get, real_timeouts, skein, until};

fn free_port() -> u16 {
    let free = TcpListener::bind("0.0.0.0:0").unwrap();
    free.local_addr().unwrap().port()
}

fn start(node: Node, mesh: &mut Mesh) {
    mesh.nodes.push(node);
    mesh.nodes.last_mut().unwrap().start();
}

#[test]
fn a_port_listens_on_several_addresses_and_advertises_another() {
    real_timeouts();
    let mut mesh = Mesh::prepare(1);
    let node = mesh.nodes.remove(0);
    let second = format!("{}:2379", mesh.subnet.ip(2));
    let both = format!("{},{second}", node.client());
    let advertise = ["--advertise-client-addr", "store.test:2379"];
    start(node.set("--client-addr", &both).with(&advertise), &mut mesh);
    mesh.wait_formed();
    skein(&["put", "a", "1", "--endpoints", &second]).ok();
    let members = mesh.skein(&["members"]).ok().stdout;
    assert!(members.contains("store.test:2379"), "{members}");
}

#[test]
fn nodes_on_wildcards_form_a_mesh_by_name_with_certificates_that_have_no_ip() {
    let mut mesh = Mesh::prepare(2);
    let authority = Authority::new(mesh.dir.path(), "ca");
    let pair = authority.issue_with("nodes", &[], |parameters| {
        parameters.subject_alt_names = vec![SanType::DnsName("localhost".try_into().unwrap())];
    });
    let ports = [(); 2].map(|()| [free_port(), free_port(), free_port()]);
    let seeds = format!("localhost:{},localhost:{}", ports[0][2], ports[1][2]);
    for (node, [client, peer, gossip]) in std::mem::take(&mut mesh.nodes).into_iter().zip(ports) {
        let mut node = node
            .set("--client-addr", &format!("localhost:{client}"))
            .set("--peer-addr", &format!("0.0.0.0:{peer}"))
            .set("--gossip-addr", &format!(":{gossip}"))
            .set("--join", &seeds)
            .with(&["--advertise", "localhost"])
            .with(&["--peer-trusted-ca-file", authority.ca()]);
        for port in ["client", "peer"] {
            node = node
                .with(&[&format!("--{port}-cert-file"), &pair.cert])
                .with(&[&format!("--{port}-key-file"), &pair.key]);
        }
        start(node, &mut mesh);
    }
    for [client, ..] in ports {
        let endpoint = format!("https://localhost:{client}");
        let tls = ["--endpoints", &endpoint, "--cacert", authority.ca()];
        let run = |arguments: &[&str]| skein(&[arguments, &tls].concat());
        until("a write succeeds", || run(&["put", "a", "1"]).code == 0);
        let members = run(&["members"]).ok().stdout;
        for [client, peer, _] in ports {
            for port in [client, peer] {
                assert!(members.contains(&format!("localhost:{port}")), "{members}");
            }
        }
    }
}

#[test]
fn a_node_that_joins_only_itself_bootstraps_a_mesh() {
    let mut mesh = Mesh::prepare(1);
    let own = format!("{}:7946", mesh.nodes[0].ip);
    mesh = mesh.with(&["--bootstrap-expect", "1", "--join", &own]);
    mesh.nodes[0].start();
    mesh.wait_formed();
}

#[test]
fn a_seed_node_with_an_empty_disk_waits_for_its_mesh() {
    let mut mesh = Mesh::prepare(1);
    let own = format!("{}:7946", mesh.nodes[0].ip);
    mesh = mesh.with(&["--join", &own]);
    mesh.nodes[0].start();
    until("the node waits for its mesh", || {
        mesh.nodes[0].log().contains("no mesh responds")
    });
}

#[test]
fn the_admin_port_speaks_tls_and_checks_client_certificates() {
    let mut mesh = Mesh::prepare(1);
    let authority = Authority::new(mesh.dir.path(), "ca");
    let pair = authority.issue("admin", &[mesh.nodes[0].ip]);
    mesh = mesh
        .with(&[
            "--admin-cert-file",
            &pair.cert,
            "--admin-key-file",
            &pair.key,
        ])
        .with(&["--admin-trusted-ca-file", authority.ca()]);
    mesh.nodes[0].start();
    let admin: SocketAddr = mesh.nodes[0].address(9901);
    // A second node's proxy is the TLS client.
    let client = Mesh::start(1);
    let (ca, cert, key) = (authority.ca(), &pair.cert, &pair.key);
    client.apply(&format!(
        "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: known, domains: [known], routes: [{{to: known}}]}}\n---\n\
         {{kind: VirtualHost, name: unknown, domains: [unknown], routes: [{{to: unknown}}]}}\n---\n\
         {{kind: Cluster, name: unknown, endpoints: ['{admin}'], tls: {{trusted_ca: {ca}}}}}\n---\n\
         {{kind: Cluster, name: known, endpoints: ['{admin}'], http: h2, tls: {{trusted_ca: {ca}, \
           certificate: {{certificate_chain: {cert}, private_key: {key}}}}}}}"
    ));
    let status = |host| {
        get(client.nodes[0].address(8080), host, "/status")
            .unwrap()
            .status
    };
    until("a known client is served", || status("known") == 200);
    assert!(status("unknown") >= 500);
    assert_eq!(get(admin, "admin", "/ready").unwrap().status, 400);
}
