//! Automatic HTTPS: `tls: auto` against a mock CA, and `tls: internal`.

mod failures;
mod mock_ca;

use std::io::Read;
use std::net::TcpStream;
use std::time::{Duration, UNIX_EPOCH};

use serde_json::Value;
use tls::{ClientContext, ClientSettings, PemSource, Version};

use crate::harness::{
    Authority, Mesh, Node, SecureMesh, WAIT_TIMEOUT, real_timeouts, until, until_some,
};
use mock_ca::{MockCa, Reply};

const HTTP: u16 = 8080;
const HTTPS: u16 = 8443;

/// A plaintext listener on every node, and one with `tls: auto` that also has `fields`.
fn listeners(ca: &MockCa, fields: &str) -> String {
    format!(
        "kind: Defaults\nacme: {{ directory: '{}' }}\n---\n\
         {{ kind: Listener, name: http, bind: ':{HTTP}', protocol: http }}\n---\n\
         {{ kind: Listener, name: https, bind: ':{HTTPS}', protocol: http, tls: auto, \
         {fields} }}\n",
        ca.directory()
    )
}

fn site(domains: &str) -> String {
    format!(
        "---\nkind: VirtualHost\nname: site\ndomains: [{domains}]\n\
         routes: [{{ redirect: {{ host: elsewhere.test }} }}]\n"
    )
}

/// Whether `node` completes a handshake for `host` with a certificate under `root`.
fn serves(node: &Node, host: &str, root: &str) -> bool {
    let context = ClientContext::load(ClientSettings {
        ca: Some(PemSource::inline("ca", "test", root)),
        names: Vec::new(),
        pinned_sha256: Vec::new(),
        identity: None,
        min_version: Version::default(),
        alpn: Vec::new(),
    });
    let mut session = context.unwrap().session(Some(host), node.ip).unwrap();
    let mut handshake = || {
        let mut stream = TcpStream::connect(node.address(HTTPS)).ok()?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT)).ok()?;
        let mut buffer = [0; 4096];
        while session.is_handshaking() {
            while session.has_records() {
                session.write_records(&mut stream).ok()?;
            }
            let count = stream.read(&mut buffer).ok().filter(|count| *count > 0)?;
            session.open(&buffer[..count], |_| {}).ok()?;
        }
        Some(())
    };
    handshake().is_some()
}

fn wait_served(mesh: &Mesh, host: &str, root: &str) {
    until(&format!("all nodes serve {host}"), || {
        mesh.running().all(|node| serves(node, host, root))
    });
}

/// Waits until `cert list` shows `host` in `state`, and returns its entry.
fn wait_state(mesh: &Mesh, host: &str, state: &str) -> Value {
    until_some(&format!("{host} is {state}"), || {
        let listed = mesh.skein(&["cert", "list", "-o", "json"]);
        let listed = (listed.code == 0).then(|| listed.json())?;
        let mut entries = listed["certificates"].as_array()?.iter();
        entries
            .find(|it| it["host"] == host && it["state"] == state)
            .cloned()
    })
}

#[test]
fn a_new_leader_finishes_the_orders_and_nodes_restart_without_the_store() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let ca = MockCa::start(mesh.addresses(HTTP));
    ca.state().stalls = [("a.test", "pending"), ("b.test", "processing")].into();
    mesh.apply(&(listeners(&ca, "") + &site("a.test, b.test")));
    until("one order is being validated, and one is finalized", || {
        let orders = &ca.state().orders;
        orders.iter().filter(|it| it.validation.is_some()).count() == 2
            && orders.iter().any(|it| it.certificate.is_some())
    });
    let leader = mesh.leader();
    mesh.nodes[leader].kill();
    ca.state().stalls.clear();
    for host in ["a.test", "b.test"] {
        wait_served(&mesh, host, &ca.root());
    }
    assert_eq!(ca.state().accounts.len(), 1);
    assert_eq!(ca.state().orders.len(), 2);

    let [survivor, other] = [1, 2].map(|offset| (leader + offset) % 3);
    let file = mesh.nodes[survivor].data.join("managed-certificates.json");
    let saved = until_some("both certificates are saved", || {
        let saved = std::fs::read_to_string(&file).ok()?;
        (saved.contains("a.test") && saved.contains("b.test")).then_some(saved)
    });
    assert!(!saved.contains("PRIVATE KEY"));
    mesh.nodes[other].kill();
    mesh.nodes[survivor].kill();
    mesh.nodes[survivor].start();
    wait_served(&mesh, "a.test", &ca.root());
}

#[test]
fn errors_are_reported_and_back_off_and_certificates_renew() {
    let mesh = Mesh::start(1);
    let ca = MockCa::start(mesh.addresses(HTTP));
    ca.state().errors = [("new-order", Reply::limit("too many orders"))].into();
    mesh.apply(&(listeners(&ca, "") + &site("a.test")));
    let entry = wait_state(&mesh, "a.test", "failing");
    let error = "rate limited by the CA: too many orders (rateLimited)";
    assert_eq!(entry["last_error"], error);
    let next_attempt = entry["next_attempt_unix_seconds"].as_u64().unwrap();
    assert!(next_attempt > UNIX_EPOCH.elapsed().unwrap().as_secs() + 80_000);
    assert!(mesh.skein(&["cert", "list"]).ok().stdout.contains(error));
    until("the metric has the failure", || {
        mesh.nodes[0].metric("skein_managed_certificate_failures{") == 1.0
    });

    // Another host is not held up, and the first keeps waiting.
    ca.state().errors.clear();
    mesh.apply(&site("a.test, b.test"));
    wait_served(&mesh, "b.test", &ca.root());
    assert_eq!(ca.state().count("new-order a.test"), 1);
    assert_eq!(ca.state().orders.len(), 1);

    let renew = |host| mesh.skein(&["cert", "renew", host]);
    renew("c.test").exits(4);
    ca.state().nodes = mesh.addresses(HTTP + 1);
    let failed = renew("b.test").exits(1).stderr;
    assert!(failed.contains("the http-01 challenge failed"), "{failed}");
    assert!(serves(&mesh.nodes[0], "b.test", &ca.root()));
    ca.state().nodes = mesh.addresses(HTTP);
    wait_state(&mesh, "b.test", "valid");

    ca.state().accounts[0] = None;
    let failed = renew("a.test").exits(1).stderr;
    assert!(failed.contains("the CA has no such account"), "{failed}");
    let config_revision = || {
        mesh.nodes[0].overview().unwrap()["config_revision"]
            .as_u64()
            .unwrap()
    };
    let before = config_revision();
    ca.state().lifetime = Duration::from_secs(8);
    renew("a.test").ok();
    ca.state().lifetime = Duration::from_secs(86_400);
    until("the short-lived certificate is replaced", || {
        let expiry = &wait_state(&mesh, "a.test", "valid")["expires_unix_seconds"];
        expiry.as_u64().unwrap() > UNIX_EPOCH.elapsed().unwrap().as_secs() + 3600
    });
    assert_eq!(ca.state().accounts.len(), 2);
    assert_eq!(config_revision(), before);
}

#[test]
fn orders_name_the_profile_and_follow_renewal_information() {
    let mesh = Mesh::start(1);
    let ca = MockCa::start(mesh.addresses(HTTP));
    ca.state().wants_renewals = true;
    let with_profile = |name: &str| {
        listeners(&ca, "").replace("directory:", &format!("profile: {name}, directory:"))
    };
    mesh.apply(&(with_profile("unknown") + &site("a.test")));
    let error = wait_state(&mesh, "a.test", "failing")["last_error"].to_string();
    assert!(error.contains("[shortlived]"), "{error}");
    assert!(ca.state().orders.is_empty());

    mesh.apply(&with_profile("shortlived"));
    until("the leader asks about the replacement", || {
        let state = ca.state();
        state.count("renewal-info") >= 2 && state.orders.len() >= 2
    });
    wait_served(&mesh, "a.test", &ca.root());
    let state = ca.state();
    assert!(
        state
            .orders
            .iter()
            .all(|it| it.request["profile"] == "shortlived")
    );
    assert!(state.orders[0].request["replaces"].is_null());
    let replaced = state.orders[1].request["replaces"].as_str().unwrap();
    assert!(state.count(&format!("renewal-info {replaced}")) > 0);
}

#[test]
fn a_live_node_without_the_challenge_delays_validation_by_one_attempt() {
    let mesh = Mesh::start(1);
    let ca = MockCa::start(mesh.addresses(HTTP));
    // Its peer TLS keeps this node out of the store, but not out of gossip.
    let (ip, dir) = (mesh.subnet.ip(2).into(), mesh.dir.path());
    let authority = Authority::new(dir, "peer-ca");
    let pair = authority.issue("n2-peer", &[ip]);
    let mut isolated = Node::new("n2", ip, dir)
        .with(&[
            "--gossip-key-file",
            dir.join("gossip.key").to_str().unwrap(),
        ])
        .with(&["--join", &mesh.nodes[0].address(7946).to_string()])
        .with(&["--peer-cert-file", &pair.cert, "--peer-key-file", &pair.key])
        .with(&["--peer-trusted-ca-file", authority.ca()]);
    isolated.start();
    until("n2 is in gossip", || {
        mesh.nodes[0].log().contains("peer is up")
    });

    mesh.try_apply(&(listeners(&ca, "") + &site("a.test")), &[])
        .ok();
    let error = wait_state(&mesh, "a.test", "failing")["last_error"].to_string();
    assert!(
        error.contains("has not reached these live nodes: n2"),
        "{error}"
    );
    assert_eq!(ca.state().orders[0].validation, None);

    wait_served(&mesh, "a.test", &ca.root());
    assert_eq!(ca.state().orders.len(), 1);
}

#[test]
fn internal_certificates_follow_their_root_and_survive_a_new_data_key() {
    let mesh = Mesh::start(1);
    mesh.skein(&["cert", "root"]).exits(4);
    let listener = format!("kind: Listener\nname: https\nbind: ':{HTTPS}'\nprotocol: http\n");
    mesh.apply(&format!(
        "{listener}tls: internal\n{}",
        site("a.test, '*.b.test'")
    ));
    let first = wait_state(&mesh, "a.test", "valid");
    let root = mesh.skein(&["cert", "root"]).ok().stdout;
    wait_served(&mesh, "a.test", &root);
    wait_served(&mesh, "x.b.test", &root);

    mesh.apply(&site("'*.b.test'"));
    wait_state(&mesh, "a.test", "unused");
    mesh.apply(&site("a.test, '*.b.test'"));
    assert_eq!(
        wait_state(&mesh, "a.test", "valid")["serial"],
        first["serial"]
    );

    let rotated = mesh
        .skein(&["secret", "rotate-key", "-o", "json"])
        .ok()
        .json();
    until("the saved keys are resealed", || {
        let saved = std::fs::read_to_string(mesh.nodes[0].data.join("managed-certificates.json"));
        saved
            .unwrap()
            .matches(rotated["key_id"].as_str().unwrap())
            .count()
            == 2
    });
    mesh.skein(&["cert", "renew", "a.test"]).ok();
    assert!(serves(&mesh.nodes[0], "a.test", &root));

    let new_root = mesh.skein(&["cert", "rotate-root"]).ok().stdout;
    wait_served(&mesh, "a.test", &new_root);
    assert!(!serves(&mesh.nodes[0], "a.test", &root));
}

#[test]
fn every_agent_has_the_challenge_and_only_those_that_serve_the_host_get_its_key() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let edge = mesh.add_agent(&["--label", "tier=edge"]);
    let other = mesh.add_agent(&[]);
    let ca = MockCa::start(mesh.addresses(HTTP));
    mesh.apply(&(listeners(&ca, "nodes: { tier: edge }") + &site("a.test")));
    until("the agent serves the certificate", || {
        serves(&mesh.nodes[edge], "a.test", &ca.root())
    });
    assert_eq!(ca.state().orders.len(), 1, "no validation failed");

    let viewer = mesh.login("viewer");
    assert!(
        viewer
            .skein(&["cert", "list"])
            .ok()
            .stdout
            .contains("a.test")
    );
    viewer.skein(&["cert", "renew", "a.test"]).exits(1);
    viewer.skein(&["cert", "rotate-root"]).exits(1);

    let file = |index: usize| mesh.nodes[index].data.join("managed-certificates.json");
    until("the agent has saved it", || file(edge).exists());
    assert!(!file(other).exists());
    mesh.nodes[0].kill();
    mesh.nodes[edge].kill();
    mesh.nodes[edge].start();
    until("the agent serves it without a server", || {
        serves(&mesh.nodes[edge], "a.test", &ca.root())
    });
}
