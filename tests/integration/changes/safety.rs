//! One node's safety: quarantining a version that makes the node fail, and pinning one.

use serde_json::Value;

use crate::harness::{
    CommandOutput, Mesh, Node, SecureMesh, Upstream, get, real_timeouts, skein, until, until_some,
};

/// Runs `skein config ...` on the node's data directory alone.
fn local(node: &Node, arguments: &[&str]) -> CommandOutput {
    let data_dir = ["--data-dir", node.data.to_str().unwrap(), "-o", "json"];
    skein(&[&["config"], arguments, &data_dir].concat())
}

/// Applies a config that routes to a new upstream, and waits until it is on every node's disk.
fn route_to(mesh: &Mesh, name: &str) -> Upstream {
    let upstream = Upstream::start(name, (mesh.subnet.ip(100), 0));
    mesh.apply(&upstream.config());
    for node in mesh.running() {
        let active = node.metric("skein_config_revision ");
        until("the config is saved", || {
            let history = local(node, &["history", "--local"]);
            history.code == 0 && history.json()["versions"][0]["version"].as_f64() == Some(active)
        });
    }
    upstream
}

fn wait_until_serving(node: &Node, upstream: &Upstream) {
    until(
        &format!("{} serves {}", node.name, upstream.address),
        || {
            let before = upstream.requests();
            get(node.address(8080), "any", "/").is_ok() && upstream.requests() > before
        },
    );
}

/// Waits until the node reports that it refuses the config for this reason, and returns its status.
fn wait_until_refusing(node: &Node, reason: &str) -> Value {
    until_some(&format!("{} reports: {reason}", node.name), || {
        let own = node.status_of(&node.name)?;
        (own["state"] == "REFUSED" && own["refused"].to_string().contains(reason)).then_some(own)
    })
}

#[test]
fn a_node_that_dies_twice_after_a_version_starts_from_the_one_before() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let (old, new) = (route_to(&mesh, "old"), route_to(&mesh, "new"));
    let node = &mut mesh.nodes[0];
    for is_clean in [true, true, false] {
        match is_clean {
            true => assert!(node.stop().success()),
            false => node.kill(),
        }
        node.start();
        wait_until_serving(node, &new);
    }
    node.kill();
    node.start();
    wait_until_serving(node, &old);
    let status = wait_until_refusing(node, "version 2 is quarantined");
    assert_eq!(status["config_revision"], 1);
    assert_eq!(node.metric("skein_config_quarantined "), 1.0);
    mesh.wait_formed();
    let events = mesh.skein(&["events", "--kind", "config"]).ok().stdout;
    assert!(events.contains("n1: quarantined version 2"), "{events}");

    local(&mesh.nodes[0], &["unpin"]).ok();
    wait_until_serving(&mesh.nodes[0], &new);
    mesh.wait_synced();
}

/// Only debug builds can inject these failures.
#[cfg(debug_assertions)]
#[test]
fn a_version_that_breaks_the_workers_is_quarantined_until_the_next() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let upstream = route_to(&mesh, "web");
    for (fault, cause) in [
        ("crash-worker", "a worker panicked"),
        ("panic-task", "a worker panicked"),
        ("hang-worker", "a worker hung"),
    ] {
        let name = format!("skein-test-{fault}");
        let cluster = format!("{{kind: Cluster, name: {name}, endpoints: ['127.0.0.1:1']}}");
        // The node may restart before it responds.
        if fault == "crash-worker" {
            mesh.try_apply(&cluster, &["--wait"]).exits(1);
        } else {
            mesh.try_apply(&cluster, &[]);
        }
        let node = &mut mesh.nodes[0];
        if fault == "hang-worker" {
            // The first failure, which saves waiting for two hangs.
            until("the workers stall", || {
                node.metric("skein_workers_stalled ") > 0.0
            });
            node.kill();
            node.start();
        }
        wait_until_refusing(node, cause);
        wait_until_serving(node, &upstream);
        mesh.wait_formed();
        let events = mesh.skein(&["events", "--search", cause]).ok().stdout;
        assert!(events.contains("n1: quarantined version"), "{events}");
        mesh.skein(&["config", "delete", "Cluster", &name]).ok();
        mesh.wait_synced();
    }
}

#[cfg(debug_assertions)]
#[test]
fn a_first_version_that_every_node_quarantines_leaves_them_ready() {
    let mesh = Mesh::start(1);
    let cluster = "{kind: Cluster, name: skein-test-panic-task, endpoints: ['127.0.0.1:1']}";
    mesh.try_apply(cluster, &[]).ok();
    let status = wait_until_refusing(&mesh.nodes[0], "version 1 is quarantined");
    assert_eq!(status["config_revision"], 0);
    assert_eq!(mesh.nodes[0].admin("/ready").unwrap().status, 200);
}

#[test]
fn a_node_with_only_the_first_key_policy_is_unready_while_others_serve_a_config() {
    let mesh = SecureMesh::start(2);
    let ready = |index: usize| mesh.nodes[index].admin("/ready").unwrap().status;
    for node in &mesh.nodes {
        until("version 1 is pinned", || {
            local(node, &["pin", "1"]).code == 0
        });
        wait_until_refusing(node, "pinned");
    }
    let listener = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
    mesh.try_apply(listener, &[]).ok();
    assert_eq!([0, 1].map(ready), [200, 200]);
    local(&mesh.nodes[0], &["unpin"]).ok();
    until("only n1 is ready", || [0, 1].map(ready) == [200, 503]);
    local(&mesh.nodes[1], &["unpin"]).ok();
    until("n2 is ready", || ready(1) == 200);
}

#[cfg(debug_assertions)]
#[test]
fn a_worker_that_crashes_outside_a_probation_is_restarted_each_time() {
    let mut mesh = Mesh::prepare(1);
    let trigger = mesh.dir.path().join("crash");
    mesh.nodes[0].start_after(&format!(
        "export SKEIN_TEST_CRASH_FILE={}",
        trigger.display()
    ));
    mesh.wait_formed();
    let (upstream, node) = (route_to(&mesh, "web"), &mesh.nodes[0]);
    // This ends the probation without the wait of a minute.
    local(node, &["pin"]).ok();
    wait_until_refusing(node, "pinned");
    for restarts in 1..=2 {
        std::fs::write(&trigger, "").unwrap();
        until("the node restarts", || {
            node.log().matches("restarting the node").count() == restarts
        });
        wait_until_serving(node, &upstream);
    }
    mesh.wait_formed();
    let events = mesh.skein(&["events"]).ok().stdout;
    assert!(
        events.contains("restarts because a worker panicked"),
        "{events}"
    );
    assert!(!events.contains("quarantined"), "{events}");
}

#[test]
fn the_local_administrator_rolls_back_and_pins_without_a_quorum() {
    real_timeouts();
    let mut mesh = Mesh::start(2);
    let (old, new) = (route_to(&mesh, "old"), route_to(&mesh, "new"));
    mesh.nodes[1].kill();
    let node = &mut mesh.nodes[0];
    local(node, &["pin", "7"]).exits(4);
    let pinned = local(node, &["rollback", "--local"]).ok().json();
    assert_eq!(pinned["version"], 1);
    assert_eq!(pinned["node_running"], true);
    assert_eq!(pinned["changes"][0]["resource"], "Cluster/all");
    wait_until_serving(node, &old);
    local(node, &["rollback", "--local"]).exits(4);
    local(node, &["unpin"]).ok();
    wait_until_serving(node, &new);

    node.kill();
    assert_eq!(
        local(node, &["pin", "1"]).ok().json()["node_running"],
        false
    );
    mesh.nodes.iter_mut().for_each(Node::start);
    mesh.wait_formed();
    let newest = Upstream::start("newest", (mesh.subnet.ip(100), 0));
    let error = mesh
        .try_apply(&newest.config(), &["--wait"])
        .exits(1)
        .stderr;
    assert!(error.contains("not every node could apply it"), "{error}");
    assert!(error.contains("pinned to version 1"), "{error}");
    wait_until_serving(&mesh.nodes[1], &newest);
    let node = &mesh.nodes[0];
    until("the pinned node has the change in its store", || {
        node.metric("skein_config_revision_committed ") == 3.0
    });
    wait_until_refusing(node, "pinned to version 1");
    wait_until_serving(node, &old);
    local(node, &["unpin"]).ok();
    wait_until_serving(node, &newest);
    mesh.wait_synced();
}

/// The statuses of a public page, and of two spellings of the page that gets a login.
fn statuses(node: &Node) -> [u16; 3] {
    ["/", "/admin", "/ADMIN"]
        .map(|path| get(node.address(8080), "any", path).map_or(0, |it| it.status))
}

#[test]
fn a_quarantine_closes_what_only_the_quarantined_version_protects() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let _upstream = route_to(&mesh, "web");
    mesh.apply(
        "{kind: VirtualHost, name: all, domains: ['*'], routes: [{match: {path_prefix: /admin}, \
         to: all, filters: [authorize: {allow: []}]}, {to: all}]}",
    );
    let node = &mut mesh.nodes[0];
    until("the protection is saved", || {
        local(node, &["history", "--local"]).json()["versions"][0]["version"] == 2
    });
    // The second start quarantines it, and the third begins with the version before.
    for admin in [403, 503, 503] {
        node.kill();
        node.start();
        let first = until_some("the node serves", || {
            Some(statuses(node)).filter(|it| !it.contains(&0))
        });
        assert_eq!(first, [200, admin, 400]);
    }
    wait_until_refusing(node, "version 2 is quarantined");
    assert_eq!(statuses(node), [200, 503, 400]);

    // A pin restores exactly what ran before.
    local(node, &["pin", "1"]).ok();
    until("the pinned version serves", || statuses(node) == [200; 3]);
    local(node, &["unpin"]).ok();
    until("the quarantine applies", || {
        statuses(node) == [200, 503, 400]
    });
    local(node, &["unpin"]).ok();
    until("the version serves", || statuses(node) == [200, 403, 400]);
}

#[cfg(debug_assertions)]
#[test]
fn a_version_that_never_reached_the_disk_keeps_its_protections_too() {
    real_timeouts();
    let mesh = Mesh::start(1);
    let _upstream = route_to(&mesh, "web");
    mesh.try_apply(
        "[{kind: VirtualHost, name: all, domains: ['*'], routes: [{match: {path_prefix: /admin}, \
         respond: {status: 403}}, {to: all}]}, \
         {kind: Cluster, name: skein-test-crash-worker, endpoints: ['127.0.0.1:1']}]",
        &[],
    );
    wait_until_refusing(&mesh.nodes[0], "version 2 is quarantined");
    until("the route is closed", || {
        statuses(&mesh.nodes[0]) == [200, 503, 400]
    });
}
