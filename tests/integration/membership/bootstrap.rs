//! A mesh bootstraps exactly once, whichever nodes restart or lose their data.

use crate::harness::{Mesh, Node, real_timeouts, until, until_some};

fn mesh_ids(mesh: &Mesh) -> Vec<String> {
    let id = |node: &Node| node.status().expect("a status")["mesh_id"].to_string();
    let mut ids: Vec<String> = mesh.nodes.iter().map(id).collect();
    ids.dedup();
    ids
}

#[test]
fn three_nodes_form_one_mesh_that_survives_restarts_and_moves() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let ids = mesh_ids(&mesh);
    assert_eq!(ids.len(), 1, "{ids:?}");
    mesh.skein(&["put", "kept", "yes"]).ok();
    the_mesh_survives_a_full_restart(&mut mesh);
    members_that_all_moved_at_once_find_each_other_by_gossip(&mut mesh);
    a_member_that_moved_is_updated_and_still_votes(&mut mesh);
}

fn the_mesh_survives_a_full_restart(mesh: &mut Mesh) {
    let before = mesh_ids(mesh);
    for node in &mut mesh.nodes {
        node.kill();
    }
    for node in &mut mesh.nodes {
        node.start();
    }
    mesh.wait_formed();
    assert_eq!(mesh_ids(mesh), before);
    assert_eq!(mesh.skein(&["get", "kept"]).ok().stdout.trim(), "yes");
}

#[test]
fn a_node_with_an_empty_disk_rejoins_and_replaces_its_old_member() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let before = mesh_ids(&mesh);
    mesh.skein(&["put", "kept", "yes"]).ok();
    mesh.nodes[0].kill();
    std::fs::remove_dir_all(&mesh.nodes[0].data).expect("emptied");
    mesh.nodes[0].start();
    until(
        "the emptied node is a voter under a new id, in place of the old one",
        || {
            let members = mesh.nodes[1].skein(&["members", "-o", "json"]);
            if members.code != 0 {
                return false;
            }
            let members = members.json();
            let members = members["members"].as_array().expect("members").clone();
            members.len() == 3
                && members.iter().all(|member| member["role"] != "learner")
                && mesh.nodes[0]
                    .status()
                    .is_some_and(|status| status["has_quorum"] == true)
                && members
                    .iter()
                    .filter(|member| member["name"] == "n1")
                    .count()
                    == 1
        },
    );
    assert_eq!(mesh_ids(&mesh), before);
    let read = mesh.nodes[0].skein(&["get", "kept"]).ok();
    assert_eq!(read.stdout.trim(), "yes");
}

#[test]
fn a_node_joins_with_only_a_seed() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let seed = format!("{}:7946", mesh.nodes[0].ip);
    let ip = mesh.subnet.ip(2).into();
    let key = mesh.dir.path().join("gossip.key");
    let node = Node::new("n2", ip, mesh.dir.path());
    let key = key.to_str().expect("UTF-8");
    mesh.nodes
        .push(node.with(&["--join", &seed, "--gossip-key-file", key]));
    mesh.nodes[1].start();
    mesh.wait_formed();
    assert_eq!(mesh_ids(&mesh).len(), 1);
}

#[test]
fn a_node_without_seeds_reconnects_to_known_peers() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let key = mesh.dir.path().join("gossip.key");
    let arguments = ["--gossip-key-file", key.to_str().expect("UTF-8")];
    let seed = format!("{}:7946", mesh.nodes[0].ip);
    let node = Node::new("n2", mesh.subnet.ip(2).into(), mesh.dir.path());
    let joining = node.with(&arguments).with(&["--join", &seed]);
    mesh.nodes.push(joining);
    mesh.nodes[1].start();
    mesh.wait_formed();
    until("the first node remembers the second", || {
        std::fs::read_to_string(mesh.nodes[0].data.join("known-peers"))
            .is_ok_and(|text| text.contains(&format!("{}:7946", mesh.nodes[1].ip)))
    });
    for node in &mut mesh.nodes {
        node.kill();
    }
    // Restart the second node with an unreachable seed, so that only the known peers connect them.
    let node = Node::new("n2", mesh.subnet.ip(2).into(), mesh.dir.path());
    let nowhere = format!("{}:7946", mesh.subnet.ip(200));
    mesh.nodes[1] = node.with(&arguments).with(&["--join", &nowhere]);
    for node in &mut mesh.nodes {
        node.start();
    }
    mesh.wait_formed();
}

#[test]
fn a_wiped_first_node_without_seeds_never_bootstraps_a_second_mesh() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let key = mesh.dir.path().join("gossip.key");
    let key = key.to_str().expect("UTF-8").to_owned();
    let seed = format!("{}:7946", mesh.nodes[0].ip);
    for (name, last) in [("n2", 2), ("n3", 3)] {
        let node = Node::new(name, mesh.subnet.ip(last).into(), mesh.dir.path());
        mesh.nodes
            .push(node.with(&["--join", &seed, "--gossip-key-file", &key]));
        mesh.nodes.last_mut().expect("pushed").start();
    }
    mesh.wait_formed();
    let before = mesh_ids(&mesh);
    // The member list shows a voter as soon as its promotion starts. Killing the leader before that
    // commits would lose the quorum, so wait for the log instead.
    until("both others were promoted", || {
        mesh.nodes[0]
            .log()
            .matches("changed the membership")
            .count()
            == 2
    });
    mesh.nodes[0].kill();
    // The survivors know of the first node's address only as a seed now.
    for node in &mut mesh.nodes[1..] {
        node.kill();
        node.start();
    }
    mesh.wait_formed();
    std::fs::remove_dir_all(&mesh.nodes[0].data).expect("emptied");
    mesh.nodes[0].start();
    mesh.wait_formed();
    assert_eq!(mesh_ids(&mesh), before);
}

#[test]
fn a_node_that_only_joins_does_not_delay_the_bootstrap() {
    real_timeouts();
    let mut mesh = Mesh::prepare(3);
    let key = mesh.dir.path().join("gossip.key");
    let key = key.to_str().expect("UTF-8").to_owned();
    let seed = format!("{}:7946", mesh.nodes[0].ip);
    let node = Node::new("n4", mesh.subnet.ip(4).into(), mesh.dir.path());
    mesh.nodes
        .push(node.with(&["--join", &seed, "--gossip-key-file", &key]));
    for node in mesh.nodes.iter_mut().rev() {
        node.start();
    }
    mesh.wait_formed();
    assert_eq!(mesh_ids(&mesh).len(), 1);
}

/// Returns the peer and client URLs of member `name`, according to the node at index `via`.
fn recorded(mesh: &Mesh, via: usize, name: &str) -> Option<(String, String)> {
    let members = mesh.nodes[via].skein(&["members", "-o", "json", "--timeout", "2s"]);
    if members.code != 0 {
        return None;
    }
    let members = members.json();
    let member = members["members"]
        .as_array()?
        .iter()
        .find(|member| member["name"] == name)?
        .clone();
    let url = |field: &str| Some(member[field][0].as_str()?.to_owned());
    Some((url("peer_urls")?, url("client_urls")?))
}

/// Restarts the node on another peer port.
fn move_to(mesh: &mut Mesh, index: usize, port: u16) {
    assert!(mesh.nodes[index].stop().success());
    start_moved(mesh, index, port);
}

/// Starts the node with its existing data on another peer port.
fn start_moved(mesh: &mut Mesh, index: usize, port: u16) {
    let address = format!("{}:{port}", mesh.nodes[index].ip);
    let node = Node::new(
        &mesh.nodes[index].name,
        mesh.nodes[index].ip,
        mesh.dir.path(),
    );
    let key = mesh.dir.path().join("gossip.key");
    let key = key.to_str().expect("UTF-8").to_owned();
    mesh.nodes[index] = node
        .with(&["--gossip-key-file", &key])
        .set("--peer-addr", &address);
    mesh.nodes[index].start();
}

fn a_member_that_moved_is_updated_and_still_votes(mesh: &mut Mesh) {
    let moved = (mesh.leader() + 1) % 3;
    move_to(mesh, moved, 2391);
    let name = mesh.nodes[moved].name.clone();
    let url = format!("http://{}:2391", mesh.nodes[moved].ip);
    until("all record the new address", || {
        (0..3).all(|index| recorded(mesh, index, &name).is_some_and(|(peer, _)| peer == url))
    });
    // The two remaining members form a quorum only through the new address.
    let lost = (moved + 1) % 3;
    mesh.nodes[lost].kill();
    mesh.wait_formed();
    mesh.skein(&["put", "more", "yes", "--timeout", "20s"]).ok();
    let read = mesh.nodes[moved].skein(&["get", "kept", "--timeout", "20s"]);
    assert_eq!(read.ok().stdout, "yes\n");
}

#[test]
fn a_mesh_of_one_records_its_own_move() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    mesh.skein(&["put", "kept", "yes"]).ok();
    move_to(&mut mesh, 0, 2390);
    let url = format!("http://{}:2390", mesh.nodes[0].ip);
    until("it records its address", || {
        recorded(&mesh, 0, "n1").is_some_and(|(peer, _)| peer == url)
    });
    assert_eq!(mesh.skein(&["get", "kept"]).ok().stdout, "yes\n");
}

fn members_that_all_moved_at_once_find_each_other_by_gossip(mesh: &mut Mesh) {
    let before = mesh_ids(mesh);
    for node in &mut mesh.nodes {
        node.kill();
    }
    for index in 0..3 {
        start_moved(mesh, index, 2390);
    }
    mesh.wait_formed();
    for index in 0..3 {
        let url = format!("http://{}:2390", mesh.nodes[index].ip);
        let name = mesh.nodes[index].name.clone();
        until("every node records every address", || {
            (0..3).all(|via| recorded(mesh, via, &name).is_some_and(|(peer, _)| peer == url))
        });
    }
    assert_eq!(mesh_ids(mesh), before);
    assert_eq!(mesh.skein(&["get", "kept"]).ok().stdout, "yes\n");
}

#[test]
fn a_replaced_member_that_returns_reports_it_and_stays_out() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    // The commit index is persisted with the next write.
    for key in ["kept", "next"] {
        mesh.skein(&["put", key, "yes"]).ok();
        until("the write is everywhere", || {
            let local = |node: &Node| node.skein(&["get", key, "--local"]).code == 0;
            mesh.nodes.iter().all(local)
        });
    }
    let settled = |mesh: &Mesh| {
        let members = mesh.nodes[1].skein(&["members", "-o", "json"]).json();
        let members = members["members"].as_array().expect("members").clone();
        let ids: Vec<_> = members
            .iter()
            .map(|member| member["id"].to_string())
            .collect();
        (ids.len() == 3 && members.iter().all(|member| member["role"] != "learner")).then_some(ids)
    };
    let founders = settled(&mesh);
    mesh.nodes[0].kill();
    let attic = mesh.dir.path().join("attic");
    std::fs::create_dir(&attic).expect("a directory");
    std::fs::rename(&mesh.nodes[0].data, attic.join("n1")).expect("moved");
    mesh.nodes[0].start();
    let before = until_some("the replacement is a voter", || {
        settled(&mesh).filter(|ids| Some(ids) != founders.as_ref())
    });

    // The machine that was presumed lost returns with its old disk.
    let key = mesh.dir.path().join("gossip.key");
    let seed = format!("{}:7946", mesh.nodes[1].ip);
    let mut returned = Node::new("n1", mesh.subnet.ip(9).into(), &attic).with(&[
        "--gossip-key-file",
        key.to_str().expect("UTF-8"),
        "--join",
        &seed,
    ]);
    returned.start();
    let error = until_some("the status reports the removal", || {
        let status = returned.status()?;
        let nodes = status["nodes"].as_array()?.clone();
        let address = format!("{}:2380", returned.ip);
        let own = nodes
            .iter()
            .find(|node| node["addresses"]["peer"] == address)?;
        Some(own["store_error"].as_str()?.to_owned())
    });
    assert!(error.contains("no longer a member"), "{error}");
    let successor = format!("{}:2380", mesh.nodes[0].ip);
    assert!(error.contains(&successor), "{error}");
    assert!(error.contains("move its data directory aside"), "{error}");
    assert_eq!(returned.log().matches("no longer a member").count(), 1);
    until("it no longer lists itself", || {
        let members = returned.skein(&["member", "list"]).ok().stdout;
        !members.contains(&format!("{}:2380", returned.ip))
    });
    // It still serves local reads, the mesh accepts writes, and the membership is unchanged.
    let read = returned.skein(&["get", "kept", "--local"]).ok();
    assert_eq!(read.stdout, "yes\n");
    mesh.skein(&["put", "more", "yes"]).ok();
    assert_eq!(settled(&mesh), Some(before));
    // After a restart it is rejected again, and does not rejoin automatically.
    returned.kill();
    returned.start();
    until("the removal is logged again", || {
        returned.log().matches("no longer a member").count() == 2
    });
}
