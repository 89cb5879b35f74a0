//! Registered endpoints: every node uses them while their lease is alive, and across a restart.

use crate::harness::skein::command;
use crate::harness::{Lines, Mesh, SecureMesh, Upstream, get, real_timeouts, until};

const CONFIG: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
     kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{ to: shop, retry: { times: 0 } }]\n---\n\
     kind: Cluster\nname: shop\nservice: shop\n";

fn wait_all_respond(mesh: &Mesh, expected: &str) {
    until(&format!("every node responds with {expected}"), || {
        let responses = mesh
            .running()
            .map(|node| get(node.address(8080), "any", "/"));
        responses.into_iter().all(|response| {
            response.is_ok_and(|response| match expected {
                "503" => response.status == 503,
                name => response.body.starts_with(name),
            })
        })
    });
}

#[test]
fn a_registered_endpoint_serves_on_every_node_until_it_deregisters() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let [blue, green] = [("blue", 101), ("green", 102)]
        .map(|(name, last)| Upstream::start(name, (mesh.subnet.ip(last), 8000)));
    mesh.apply(CONFIG);
    wait_all_respond(&mesh, "503");
    let revision = mesh.nodes[0].status().unwrap()["config_revision"].clone();

    let mut register = command();
    let address = blue.address.to_string();
    register.args(["register", "shop", &address, "--id", "one", "--ttl", "60s"]);
    register.args(["--endpoints", &mesh.endpoints()]);
    let mut registering = Lines::spawn(&mut register);
    assert_eq!(
        registering.next(),
        "registered as /skein/endpoints/default/shop/one"
    );
    wait_all_respond(&mesh, "blue ");
    let explained = mesh.nodes[1]
        .skein(&["explain", "http://any:8080/"])
        .ok()
        .stdout;
    let line = format!("{address} weight 1, registered as one: unknown");
    assert!(explained.contains(&line), "{explained}");

    // An invalid registration is refused and changes nothing.
    let key = "/skein/endpoints/default/shop/two";
    let refused = mesh.skein(&["put", key, "nowhere"]).exits(3);
    assert!(
        refused
            .stderr
            .contains("endpoint shop/two: \"nowhere\" is not an address"),
        "{}",
        refused.stderr
    );
    mesh.skein(&[
        "put",
        key,
        &format!(r#"{{"address": "{}", "draining": true}}"#, green.address),
    ])
    .ok();
    wait_all_respond(&mesh, "blue ");

    // A restarted node knows the endpoints before its store is available.
    until("the endpoints are on the disk", || {
        let kept = mesh.nodes[0].data.join("last-known-endpoints.json");
        std::fs::read_to_string(kept).is_ok_and(|kept| kept.contains("shop/one"))
    });
    for node in &mut mesh.nodes {
        node.kill();
    }
    mesh.nodes[0].start();
    until("it serves, alone and without a quorum", || {
        get(mesh.nodes[0].address(8080), "any", "/")
            .is_ok_and(|response| response.body.starts_with("blue "))
    });
    for node in &mut mesh.nodes[1..] {
        node.start();
    }
    mesh.wait_synced();
    wait_all_respond(&mesh, "blue ");

    // On SIGTERM the command deregisters. The second endpoint stops draining.
    mesh.skein(&["put", key, &green.address.to_string()]).ok();
    registering.terminate();
    assert!(registering.ended().success());
    wait_all_respond(&mesh, "green ");
    mesh.skein(&["del", key]).ok();
    wait_all_respond(&mesh, "503");
    assert_eq!(
        mesh.nodes[0].status().unwrap()["config_revision"],
        revision,
        "no config changed"
    );
}

#[test]
fn the_command_waits_for_its_node_but_not_for_a_permission() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let [admin, viewer] = ["admin", "viewer"].map(|role| mesh.login(role));
    let line = ["register", "shop", "127.0.0.1:8000", "--id", "one"];
    let plaintext = format!("--endpoints=http://{}", mesh.nodes[0].address(2379));
    for (mut command, flag, cause) in [
        (viewer.command(), "--ttl=10s", "permission denied"),
        (command(), &plaintext, "speaks TLS"),
    ] {
        command.args(line).arg(flag);
        let mut refused = Lines::spawn_with_errors(command);
        let output = refused.rest().concat();
        assert!(output.contains(cause), "{output}");
        assert_eq!(refused.ended().code(), Some(1), "{output}");
    }

    mesh.nodes[0].stop();
    let [patient, mut stopped] = [(); 2].map(|()| {
        let mut command = admin.command();
        command.args(line);
        Lines::spawn_with_errors(command)
    });
    for lines in [&patient, &stopped] {
        let report = lines.next();
        assert!(report.ends_with("; retrying"), "{report}");
    }
    stopped.terminate();
    assert!(stopped.ended().success());
    mesh.nodes[0].start();
    while patient.next() != "registered as /skein/endpoints/default/shop/one" {}
}
