//! Staged roll-outs: bad changes that stop at one node, and what survives restarts and elections.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Mesh, Node, SecureMesh, Upstream, get, real_timeouts, until, until_some};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':8080', protocol: http}";
const HOST_KEY: &str = "/skein/config/default/VirtualHost/shop";
/// The pause between two rounds of requests, one to each node.
const REQUEST_INTERVAL: Duration = Duration::from_millis(40);

/// Light, steady traffic to every node.
struct Requests {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<BTreeSet<String>>,
}

impl Requests {
    fn start(mesh: &Mesh) -> Self {
        let target = |node: &Node| (node.name.clone(), node.address(8080));
        let targets: Vec<(String, SocketAddr)> = mesh.nodes.iter().map(target).collect();
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut harmed = BTreeSet::new();
            while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for (name, address) in &targets {
                    if !get(*address, "shop.test", "/").is_ok_and(|it| it.status == 200) {
                        harmed.insert(name.clone());
                    }
                }
            }
            harmed
        });
        Self { stop, thread }
    }

    /// The nodes on which a request failed.
    fn stop(self) -> BTreeSet<String> {
        drop(self.stop);
        self.thread.join().unwrap()
    }
}

fn host(fields: &str) -> String {
    format!("{{kind: VirtualHost, name: shop, {fields}}}")
}

fn responding(body: &str) -> String {
    host(&format!(
        "domains: [shop.test], routes: [{{respond: {{status: 200, body: {body}}}}}]"
    ))
}

fn documents(all: &[&str]) -> String {
    all.join("\n---\n")
}

fn serves(node: &Node, body: &str) -> bool {
    get(node.address(8080), "shop.test", "/")
        .is_ok_and(|it| it.status == 200 && it.body.starts_with(body))
}

fn wait_all_serve(mesh: &Mesh, body: &str) {
    until(&format!("all nodes serve {body}"), || {
        mesh.running().all(|it| serves(it, body))
    });
}

/// Whether the node has ever applied `version`, in any of its processes.
fn has_run(node: &Node, version: &Value) -> bool {
    let field = format!("revision={version}");
    let log = node.log();
    let mut applied = log.lines().filter(|line| line.contains("config applied"));
    applied.any(|line| line.split(' ').any(|word| word == field))
}

/// Waits until the newest roll-out meets `condition`, and returns it.
fn rollout(mesh: &Mesh, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    until_some(what, || {
        let status = mesh.skein(&["rollout", "status", "-o", "json"]);
        let rollout = (status.code == 0).then(|| status.json()["rollout"].take());
        rollout.filter(&condition)
    })
}

fn in_state(mesh: &Mesh, state: &str) -> Value {
    rollout(mesh, &format!("the roll-out is {state}"), |it| {
        it["state"] == state
    })
}

/// Changes the virtual host with etcd's `Put`, and waits until the first stage runs.
fn put_staged(mesh: &Mesh, body: &str) -> Value {
    let route = json!({"respond": {"status": 200, "body": body}});
    let host =
        json!({"kind": "VirtualHost", "name": "shop", "domains": ["shop.test"], "routes": [route]});
    mesh.skein(&["put", HOST_KEY, &host.to_string()]).ok();
    rollout(mesh, "the first stage runs", |it| {
        it["stages"][0]["state"] == "running"
    })
}

/// Rolls out `change`, which must fail its first stage for a reason that contains one of the
/// alternatives in `reasons`.
fn replay(mesh: &Mesh, change: &str, reasons: &str) {
    let requests = Requests::start(mesh);
    let applied = mesh.try_apply(change, &["--rollout"]).exits(1);
    let reverted = in_state(mesh, "reverted");
    let why = reverted["reason"].as_str().unwrap();
    assert!(reasons.split('|').any(|it| why.contains(it)), "{reverted}");
    assert!(applied.stderr.contains(why), "{}", applied.stderr);
    assert_eq!(reverted["stages"][0]["state"], "failed", "{reverted}");
    let [canary] = &reverted["stages"][0]["nodes"].as_array().unwrap()[..] else {
        panic!("the first stage is not one node: {reverted}");
    };
    mesh.wait_synced();
    wait_all_serve(mesh, "blue");
    let harmed = requests.stop();
    assert!(harmed.iter().all(|name| canary == name), "{harmed:?}");
    for node in mesh.nodes.iter().filter(|node| *canary != node.name) {
        assert!(!has_run(node, &reverted["version"]), "{}", node.name);
        assert!(has_run(node, &reverted["undone_by"]), "{}", node.name);
    }
}

#[test]
fn bad_changes_stop_at_one_node_and_revert_themselves() {
    let mesh = Mesh::start(3);
    let blue = Upstream::start("blue", (mesh.subnet.ip(101), 8000));
    let cluster = |name: &str, port: u16| {
        format!(
            "{{kind: Cluster, name: {name}, endpoints: ['{}:{port}']}}",
            blue.address.ip()
        )
    };
    let good = "domains: [shop.test], routes: [{to: blue}]";
    // With a sample, most of these changes would be refused before their first stage.
    let defaults = "{kind: Defaults, traffic_sample: false}";
    mesh.apply(&documents(&[
        defaults,
        LISTENER,
        &host(good),
        &cluster("blue", 8000),
    ]));
    replay(
        &mesh,
        &LISTENER.replace("8080", "8008"),
        "listener `web` lost its traffic",
    );

    let to_dead = host("domains: [shop.test], routes: [{to: dead}]");
    replay(
        &mesh,
        &documents(&[&to_dead, &cluster("dead", 8001)]),
        "failed on",
    );
    replay(
        &mesh,
        &host("domains: [shpo.test], routes: [{to: blue}]"),
        "4xx",
    );
    let filter = "filters: [{authorize: {allow: []}}]";
    replay(&mesh, &host(&format!("{good}, {filter}")), "4xx");
    // Only a debug build can be made to crash.
    #[cfg(debug_assertions)]
    replay(
        &mesh,
        &cluster("skein-test-crash-worker", 8000),
        "crashed|failed under the change",
    );

    mesh.skein(&["get", "/skein/config/default/Cluster/dead"])
        .exits(4);
    let metric = "skein_rollout_reverted_unix_seconds";
    // The node that crashed may still be restarting, and then has no store metrics.
    until("the metric reports the revert", || {
        mesh.nodes[0].metric(metric) > 0.0
    });
}

#[test]
fn a_rollout_by_policy_survives_restarts_and_the_loss_of_its_leader() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let policy = "{kind: RolloutPolicy, stage_by_default: true, bake: 2s, min_requests: 5, \
                  stages: [{count: 1, bake: 1h}]}";
    mesh.apply(&documents(&[LISTENER, &responding("blue"), policy]));
    let requests = Requests::start(&mesh);
    let started = put_staged(&mesh, "green");
    let (version, leader) = (&started["version"], mesh.leader());
    let is_staged = |node: &Node| started["stages"][0]["nodes"][0] == node.name;
    let staged = mesh.nodes.iter().position(is_staged).unwrap();
    let waiting = (0..3).find(|it| ![staged, leader].contains(it)).unwrap();
    until("the first node has the change", || {
        serves(&mesh.nodes[staged], "green")
    });

    // Reads see the change. Registrations flow, and other changes do not.
    assert!(mesh.skein(&["get", HOST_KEY]).ok().stdout.contains("green"));
    mesh.skein(&["put", "/skein/endpoints/default/web/1", "127.0.0.1:80"])
        .ok();
    let refused = mesh.try_apply(&responding("red"), &[]);
    assert_ne!(refused.code, 0);
    assert!(
        refused.stderr.contains("skein rollout abort"),
        "{}",
        refused.stderr
    );

    mesh.nodes[waiting].kill();
    mesh.nodes[waiting].start();
    mesh.wait_formed();
    assert!(mesh.nodes[staged].stop().success());
    mesh.nodes[staged].start();
    mesh.wait_formed();
    assert!(serves(&mesh.nodes[staged], "green") && serves(&mesh.nodes[waiting], "blue"));
    rollout(
        &mesh,
        "the stage has outlasted the grace for stale nodes",
        |it| {
            let detail = it["stages"][0]["detail"].as_str().unwrap();
            let baked = detail
                .strip_prefix("baked ")
                .and_then(|it| it.split('s').next()?.parse().ok());
            baked > Some(3_u64)
        },
    );
    let status = mesh.nodes[leader].overview().unwrap();
    for node in status["nodes"].as_array().unwrap() {
        assert_eq!(node["state"], "SYNCED", "{status}");
    }
    for (index, node) in mesh.nodes.iter().enumerate() {
        assert_eq!(has_run(node, version), index == staged, "{}", node.name);
        assert_eq!(node.metric("skein_rollout_waiting") > 0.0, index != staged);
    }

    mesh.skein(&["rollout", "promote"]).ok();
    rollout(&mesh, "the last stage runs", |it| {
        it["stages"][1]["state"] != "pending"
    });
    let leader = mesh.leader();
    mesh.nodes[leader].kill();
    let completed = in_state(&mesh, "completed");
    assert_eq!(completed["stages"][0]["state"], "promoted");
    assert_eq!(completed["stages"][1]["state"], "passed");
    mesh.nodes[leader].start();
    wait_all_serve(&mesh, "green");
    requests.stop();
}

#[test]
fn an_idle_change_completes_and_says_how_it_was_judged() {
    let mesh = Mesh::start(1);
    mesh.apply("{kind: RolloutPolicy, bake: 500ms}");
    let change = documents(&[LISTENER, &responding("blue")]);
    let applied = mesh.try_apply(&change, &["--rollout"]).ok();
    let evidence = "judged by checks alone, because what changed is idle: 1 listener is open";
    assert!(applied.stderr.contains(evidence), "{}", applied.stderr);
    let completed = in_state(&mesh, "completed");
    assert!(
        completed["stages"][0]["detail"]
            .as_str()
            .unwrap()
            .contains(evidence),
        "{completed}"
    );
}

#[test]
fn an_unconfirmed_change_is_reverted_by_the_next_leader() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.apply(&documents(&[LISTENER, &responding("blue")]));
    mesh.try_apply(&responding("green"), &["--confirm-within", "1h"])
        .ok();
    wait_all_serve(&mesh, "green");
    let refused = mesh.try_apply(&responding("red"), &[]);
    assert!(
        refused.stderr.contains("skein config confirm"),
        "{}",
        refused.stderr
    );
    let repeated = mesh.try_apply(&responding("green"), &[]).ok().stderr;
    assert!(repeated.contains("skein config confirm"), "{repeated}");
    let follower = &mesh.nodes[(mesh.leader() + 1) % 3];
    follower.skein(&["config", "confirm"]).ok();

    let leader = mesh.leader();
    mesh.try_apply(&responding("red"), &["--confirm-within", "3s"])
        .ok();
    mesh.nodes[leader].kill();
    let reverted = in_state(&mesh, "reverted");
    assert_eq!(reverted["reason"], "not confirmed within 3s");
    wait_all_serve(&mesh, "green");
    let late = mesh.skein(&["config", "confirm"]).exits(4);
    assert!(
        late.stderr.contains("not confirmed within 3s"),
        "{}",
        late.stderr
    );
}

#[test]
fn agents_wait_for_their_stage_and_an_idle_stage_waits_for_an_operator() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let [staged, waiting] = [(); 2].map(|()| mesh.add_agent(&[]));
    let policy = "{kind: RolloutPolicy, bake: 500ms, min_requests: 20, traffic_timeout: 1s, \
                  stages: [{nodes: [n2]}]}";
    let private = |node: &str| {
        format!("{{kind: Cluster, name: private, nodes: [{node}], endpoints: ['127.0.0.1:1']}}")
    };
    let blue = responding("blue");
    mesh.apply(&documents(&[LISTENER, &blue, &private("n4"), policy]));
    let pause_at = |mesh: &Mesh, body: &str| {
        let change = documents(&[&responding(body), &private("n2")]);
        let applied = mesh.try_apply(&change, &["--rollout"]);
        assert_ne!(applied.code, 0);
        assert!(
            applied.stderr.contains("skein rollout promote"),
            "{}",
            applied.stderr
        );
        until("the first agent has the change", || {
            serves(&mesh.nodes[staged], body)
        });
        in_state(mesh, "paused")
    };

    let paused = pause_at(&mesh, "green");
    assert_eq!(paused["waiting_nodes"], json!(["n1", "n3"]));
    mesh.nodes[waiting].kill();
    mesh.nodes[waiting].start();
    // A new node gets the previous version, so a name that only that selects is still reserved.
    let token = mesh.token("agent", &[]);
    let refused = mesh.prepare_join(&token).run_to_exit().stderr;
    assert!(refused.contains("selects a node named `n4`"), "{refused}");
    let joined = mesh.add_agent(&[]);
    for node in [0, waiting, joined].map(|index| &mesh.nodes[index]) {
        until("the node knows that it waits", || {
            node.metric("skein_rollout_waiting") > 0.0
        });
        assert!(serves(node, "blue"), "{}", node.name);
    }
    let viewer = mesh.login("viewer");
    viewer.skein(&["rollout", "status"]).ok();
    assert_ne!(viewer.skein(&["rollout", "promote"]).code, 0);
    mesh.skein(&["rollout", "abort"]).ok();
    wait_all_serve(&mesh, "blue");

    // An urgent change takes nothing along that was not judged.
    let replaced = pause_at(&mesh, "red");
    let cluster = "{kind: Cluster, name: urgent, endpoints: ['127.0.0.1:1']}";
    mesh.try_apply(cluster, &["--all-now", "--wait"]).ok();
    assert!(mesh.running().all(|node| serves(node, "blue")));
    in_state(&mesh, "aborted");
    for node in [0, waiting, joined].map(|index| &mesh.nodes[index]) {
        assert!(!has_run(node, &paused["version"]) && !has_run(node, &replaced["version"]));
    }

    pause_at(&mesh, "white");
    mesh.skein(&["rollout", "promote", "--all-now"]).ok();
    wait_all_serve(&mesh, "white");
    mesh.nodes[0].wait_logged("promote_all");
    until("no agent waits", || {
        mesh.nodes[waiting].metric("skein_rollout_waiting") == 0.0
    });
}

#[test]
fn the_next_leader_reverts_a_move_to_an_upstream_that_fails_late() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let blue = Upstream::start("blue", (mesh.subnet.ip(101), 8000));
    let green = Upstream::start("green", (mesh.subnet.ip(102), 8000));
    let cluster = |it: &Upstream| {
        format!(
            "{{kind: Cluster, name: app, endpoints: ['{}']}}",
            it.address
        )
    };
    let shop = host("domains: [shop.test], routes: [{to: app}]");
    let policy = "{kind: RolloutPolicy, bake: 1s}";
    mesh.apply(&documents(&[policy, LISTENER, &shop, &cluster(&blue)]));
    wait_all_serve(&mesh, "blue");
    let requests = Requests::start(&mesh);
    let applied = mesh.try_apply(&cluster(&green), &["--rollout"]).ok();
    assert!(
        applied.stderr.contains("watched for late harm"),
        "{}",
        applied.stderr
    );

    let leader = mesh.leader();
    mesh.nodes[leader].kill();
    drop(green);
    let reverted = in_state(&mesh, "reverted");
    let reason = reverted["reason"].as_str().unwrap();
    assert!(reason.starts_with("after the last stage"), "{reverted}");
    wait_all_serve(&mesh, "blue");
    requests.stop();
}

#[test]
fn a_policy_holds_a_field_that_is_not_judged_until_it_is_confirmed() {
    let mesh = Mesh::start(1);
    let policy = "{kind: RolloutPolicy, bake: 1s, confirm_not_judged: true}";
    mesh.apply(&documents(&[policy, LISTENER, &responding("blue")]));
    let held = mesh
        .try_apply(&responding("green"), &["--rollout"])
        .exits(1);
    let field = "VirtualHost/shop routes[0].respond";
    assert!(
        held.stderr.contains(&format!("not judged: {field}")),
        "{}",
        held.stderr
    );
    mesh.skein(&["config", "confirm"]).ok();
    let completed = in_state(&mesh, "completed");
    assert_eq!(completed["stages"][0]["state"], "passed");
    assert!(
        completed["not_judged"][0]
            .as_str()
            .unwrap()
            .starts_with(field)
    );
}
