//! Endpoint selection and failover of the commands, against real nodes.

use std::net::TcpListener;

use crate::harness::{Authority, Mesh, real_timeouts, skein, until};

#[test]
fn commands_prefer_a_node_with_quorum_and_name_it() {
    real_timeouts();
    // To a client, the remaining node looks like the minority side of a partition.
    let mut minority = Mesh::start(3);
    for node in &mut minority.nodes[1..] {
        node.kill();
    }
    let isolated = &minority.nodes[0];
    until("the node reports the loss of quorum", || {
        isolated
            .status()
            .is_some_and(|it| it["has_quorum"] == false)
    });
    let majority = Mesh::start(1);
    let healthy = majority.nodes[0].client();
    let both = format!("{},{healthy}", isolated.client());
    let run = |arguments: &[&str]| skein(&[arguments, &["--endpoints", &both]].concat()).ok();

    assert_eq!(run(&["status", "-o", "json"]).json()["has_quorum"], true);
    let note = run(&["put", "a", "1"]).stderr;
    let expected = format!("served by {healthy}; skipped {}: ", isolated.client());
    assert!(note.starts_with(&expected), "{note}");
    let file = majority.dir.path().join("api.yaml");
    std::fs::write(&file, "kind: Cluster\nname: api\nservice: api\n").unwrap();
    let applied = run(&[
        "apply",
        "-f",
        file.to_str().unwrap(),
        "--wait",
        "-o",
        "json",
    ]);
    assert_eq!(applied.json()["endpoint"], healthy);

    let without_quorum = minority.skein(&["status"]).ok().stdout;
    assert!(without_quorum.contains("NO QUORUM"), "{without_quorum}");
}

#[test]
fn skips_an_endpoint_that_stalls_in_the_tls_handshake() {
    let mesh = Mesh::start(1);
    let ca = Authority::new(mesh.dir.path(), "ca");
    let stalled = TcpListener::bind("127.0.0.1:0").unwrap();
    let stalled_url = format!("https://{}", stalled.local_addr().unwrap());
    let run = |arguments: &[&str], endpoints: &str| {
        skein(&[arguments, &["--cacert", ca.ca(), "--endpoints", endpoints]].concat())
    };
    let both = format!("{stalled_url},http://{}", mesh.nodes[0].client());
    run(&["put", "a", "1"], &both).ok();
    run(&["watch", "a", "--rev", "1", "--limit", "1"], &both).ok();
    let file = mesh.dir.path().join("a.skein");
    run(&["snapshot", "save", file.to_str().unwrap()], &both).ok();

    let alone = run(
        &["put", "a", "2", "--timeout", "500ms", "-o", "json"],
        &stalled_url,
    );
    let error = alone.exits(1).stderr;
    assert!(error.contains(r#""kind":"unreachable""#), "{error}");
}

#[test]
fn member_add_and_update_take_host_names() {
    let mesh = Mesh::start(1);
    let own = mesh.nodes[0].address(2380).to_string();
    mesh.skein(&["member", "add", &own]).exits(3);
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let named = format!("localhost:{}", silent.local_addr().unwrap().port());
    let refused = mesh.skein(&["member", "add", &named]).exits(3).stderr;
    assert!(
        refused.contains(&format!("responds at {named}")),
        "{refused}"
    );
    let updated = mesh.skein(&["member", "update", "n1", &named, "-o", "json"]);
    assert_eq!(updated.ok().json()["change"], "updated");
    mesh.skein(&["member", "add", "n2"]).exits(2);
}
