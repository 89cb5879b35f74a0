//! Founding a mesh with the built-in CA, and removing its servers and logins.

use node_base::options::NodeOptions;
use node_base::options::addresses::{Addresses, PortAddresses};
use node_trust::identity::founding::{FoundingOptions, found_mesh};
use serde_json::Value;

use crate::harness::{Lines, Node, SecureMesh, https_get, real_timeouts, until};

fn members(node: &Node) -> Vec<Value> {
    let listed = node.skein(&["members", "-o", "json"]);
    match listed.code {
        0 => listed.json()["members"].as_array().unwrap().clone(),
        _ => Vec::new(),
    }
}

fn read(node: &Node, file: &str) -> String {
    std::fs::read_to_string(node.data.join(file)).unwrap()
}

#[test]
fn a_removed_server_is_locked_out_and_its_keys_are_rotated() {
    real_timeouts();
    let mut mesh = SecureMesh::start(3);
    let leader = mesh.leader();
    let (removed, last) = (&mesh.nodes[leader], (leader + 1) % 3);
    let remaining = &mesh.nodes[last];
    let key_files = ["credentials/ca.pem", "credentials/gossip-keys", "data-keys"];
    let stolen = key_files.map(|file| read(removed, file));
    let status_for = |port, path| {
        let response = https_get(remaining.address(port), &removed.credentials(), path);
        response.ok().map(|response| response.status)
    };
    assert_eq!(status_for(2379, "/metrics"), Some(200));

    let login = mesh.login("viewer");

    removed.skein(&["member", "remove", &removed.name]).ok();
    until("its certificate is rejected", || {
        status_for(2379, "/metrics") != Some(200) && status_for(9901, "/status") != Some(200)
    });
    until("it reports its removal", || {
        removed.log().contains("removed from the mesh")
    });
    let gossip_key =
        |keys: &str| serde_json::from_str::<Value>(keys).unwrap()["primary"].to_string();
    until("the keys that it held are replaced", || {
        let [roots, gossip_keys, data_keys] = key_files.map(|file| read(remaining, file));
        !roots.contains(&stolen[0])
            && !gossip_keys.contains(&gossip_key(&stolen[1]))
            && data_keys != stolen[2]
    });
    assert_eq!(read(removed, "data-keys"), stolen[2]);
    assert_eq!(
        gossip_key(&read(removed, key_files[1])),
        gossip_key(&stolen[1])
    );
    assert_eq!(members(remaining).len(), 2);
    // A login that still lists it must not be given a certificate from the retired root.
    let page = https_get(removed.address(2379), &login.credentials(), "/livez");
    assert_eq!(page.unwrap().status, 503);
    login.skein(&["get", "absent"]).exits(4);

    // Of two voters, the one that leaves must still acknowledge its own removal.
    let second = (leader + 2) % 3;
    remaining
        .skein(&["member", "remove", &mesh.nodes[second].name])
        .ok();
    remaining
        .skein(&["member", "remove", &remaining.name])
        .exits(3);
    remaining.skein(&["put", "a", "1"]).ok();

    // A restart does not readmit it, and its name is free for a replacement.
    mesh.nodes[second].kill();
    mesh.nodes[leader].kill();
    let reports = |node: &Node| node.log().matches("removed from the mesh").count();
    let reported = reports(&mesh.nodes[leader]);
    mesh.nodes[leader].start();
    until("it reports its removal again", || {
        reports(&mesh.nodes[leader]) > reported
    });
    mesh.nodes[leader].kill();
    assert_eq!(members(&mesh.nodes[last]).len(), 1);
    let (token, name) = (mesh.token("server", &[]), mesh.nodes[leader].name.clone());
    let mut replacement = mesh.prepare_join(&token).set("--name", &name);
    replacement.name = name;
    mesh.add(replacement);
}

#[test]
fn revoking_a_login_ends_its_streams() {
    let mesh = SecureMesh::start(1);
    let (node, login) = (&mesh.nodes[0], mesh.login("admin"));
    let revision = mesh.skein(&["put", "a", "1", "-o", "json"]).ok().json()["revision"].to_string();
    let mut watch = Lines::spawn(login.command().args(["watch", "a", "--rev", &revision]));
    watch.next();

    let listed = mesh.skein(&["identity", "list", "-o", "json"]).ok().json();
    let mut identities = listed["identities"].as_array().unwrap().iter();
    let id = identities.find(|it| it["role"] == "admin").unwrap()["id"].as_str();
    mesh.skein(&["identity", "revoke", id.unwrap()]).ok();
    assert!(!watch.ended().success());
    let denied = login.skein(&["get", "a"]);
    assert!(
        denied.code != 0 && denied.stderr.contains("revoked"),
        "{}",
        denied.stderr
    );
    let page = https_get(node.address(9901), &login.credentials(), "/status");
    assert_eq!(page.unwrap().status, 403);
}

#[test]
fn a_server_that_the_autopilot_removed_returns_to_a_leader_that_it_does_not_know() {
    real_timeouts();
    let mut mesh = SecureMesh::start_with(3, &[], &["--remove-dead-after", "1s"]);
    mesh.skein(&["put", "a", "1"]).ok();
    let id_of_n3 = |mesh: &SecureMesh| {
        let mut members = members(&mesh.nodes[0]).into_iter();
        let voter = members.find(|it| it["name"] == "n3" && it["role"] != "learner");
        voter.map(|voter| voter["id"].clone())
    };
    let old_id = id_of_n3(&mesh).unwrap();
    mesh.nodes[2].stop();
    mesh.add_server();
    until("the autopilot removes n3", || {
        members(&mesh.nodes[0]).len() == 3 && id_of_n3(&mesh).is_none()
    });
    mesh.skein(&["member", "move-leader", "n4"]).ok();

    mesh.nodes[2].start();
    until("n3 is a voter again", || id_of_n3(&mesh).is_some());
    assert_ne!(id_of_n3(&mesh), Some(old_id));
    until("n3 serves clients", || {
        mesh.nodes[2].skein(&["get", "a"]).code == 0
    });
}

#[test]
fn an_interrupted_init_is_finished_by_the_next_start() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let founder = &mut mesh.nodes[0];
    founder.kill();
    std::fs::remove_dir_all(&founder.data).unwrap();
    // All that `init` does before it runs the node.
    let mut options = NodeOptions::new(founder.name.parse().unwrap());
    options.data_dir = founder.data.clone();
    options.addresses = Addresses {
        client: PortAddresses::at(founder.address(2379)),
        peer: PortAddresses::at(founder.address(2380)),
        gossip: PortAddresses::at(founder.address(7946)),
        admin: PortAddresses::at(founder.address(9901)),
    };
    let settings = FoundingOptions {
        trust_domain: None,
        certificate_ttl: std::time::Duration::from_secs(3600),
    };
    let token = found_mesh(&options, &settings).unwrap();
    assert!(found_mesh(&options, &settings).is_err());

    founder.start();
    until("the CA's key is only in the store", || {
        !founder.data.join("founding").exists()
    });
    let server = mesh.prepare_join(&token.encode());
    mesh.add(server);
}
