//! `skein events` and `skein doctor`, through the failures that they should reveal.

use serde_json::Value;

use crate::harness::{Mesh, Node, Upstream, get, real_timeouts, until, until_some};

/// The events whose subject and message contain these texts.
fn events(mesh: &Mesh, subject: &str, message: &str) -> Vec<Value> {
    let result = mesh.skein(&["events", "-o", "json"]);
    let view = (result.code == 0).then(|| result.json());
    let rows = view.and_then(|view| view["events"].as_array().cloned());
    let has = |row: &Value, field: &str, text| row[field].as_str().unwrap().contains(text);
    let rows = rows.into_iter().flatten();
    rows.filter(|row| has(row, "subject", subject) && has(row, "message", message))
        .collect()
}

fn wait_for_event(mesh: &Mesh, subject: &str, message: &str, observers: usize) -> Value {
    until_some(&format!("{observers} nodes report: {message}"), || {
        let mut rows = events(mesh, subject, message).into_iter();
        rows.find(|row| row["nodes"].as_array().unwrap().len() == observers)
    })
}

fn finding<'a>(doctor: &'a Value, check: &str) -> &'a Value {
    let mut findings = doctor["findings"].as_array().unwrap().iter();
    findings.find(|it| it["check"] == check).unwrap()
}

/// Each node's own address stands for its machine.
fn doctor_follows_the_endpoints_of_a_cluster(mesh: &Mesh) {
    let node = &mesh.nodes[1];
    let mut first = Upstream::start("first", node.address(0));
    let mut second = Upstream::start("second", (mesh.subnet.ip(102), 0));
    let apply = |endpoints: String| {
        mesh.apply(&format!(
            "{{kind: Cluster, name: last, endpoints: [{endpoints}], \
              probe: {{http: /healthz, every: 300ms, timeout: 5s}}}}"
        ));
    };
    let can_stop = || mesh.skein(&["doctor", "--can-stop", &node.name]);
    apply(format!("'{}'", first.address));
    until("no route needs the machine", || can_stop().code == 0);
    mesh.apply("{kind: VirtualHost, name: last, domains: [last.test], routes: [{to: last}]}");
    until("the machine has the last endpoint", || {
        let refusal = can_stop();
        refusal.code == 1 && refusal.stdout.contains("Cluster/last has its last healthy")
    });
    apply(format!("'{}', '{}'", first.address, second.address));
    until("another machine has one", || can_stop().code == 0);

    first.die();
    second.die();
    until("only the dead Cluster with a route is a failure", || {
        let output = mesh.skein(&["doctor", "-o", "json"]);
        let doctor = output.json();
        let has = |subject: &str, outcome: &str| {
            let mut findings = doctor["findings"].as_array().unwrap().iter();
            findings.any(|it| it["subject"] == subject && it["outcome"] == outcome)
        };
        output.code == 1 && has("Cluster/last", "failure") && has("Cluster/checked", "warning")
    });
}

#[test]
fn events_and_doctor_follow_a_change_a_dead_endpoint_and_a_dead_leader() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let mut checked = Upstream::start("checked", (mesh.subnet.ip(100), 0));
    let (alive, dead) = (checked.address, format!("{}:1", mesh.subnet.ip(101)));
    let config = format!(
        "{{kind: Listener, name: web, bind: ':8080', protocol: http}}\n---\n\
         {{kind: VirtualHost, name: all, domains: ['*'], routes: [{{to: mixed}}]}}\n---\n\
         {{kind: Cluster, name: mixed, endpoints: ['{alive}', '{dead}'], \
          outlier: {{consecutive_5xx: 1, max_ejection_percent: 50}}}}\n---\n\
         {{kind: Cluster, name: checked, endpoints: ['{alive}'], \
          probe: {{http: /healthz, every: 300ms, timeout: 5s, unhealthy_after: 2}}}}"
    );
    mesh.try_apply(&config, &["--wait", "-m", "first"]).ok();
    assert_eq!(wait_for_event(&mesh, "version 1", "first", 0)["version"], 1);

    until("the new leader has confirmed every voter's health", || {
        let mut statuses = mesh.nodes.iter().map(Node::status);
        statuses.all(|it| it.is_some_and(|it| it["failure_tolerance"] == 1))
    });
    let doctor = mesh.skein(&["doctor", "-o", "json"]).json();
    for check in [
        "quorum", "nodes", "config", "versions", "clocks", "logs", "backups",
    ] {
        assert_eq!(finding(&doctor, check)["outcome"], "ok", "{doctor}");
    }
    for check in ["fsync", "links"] {
        let message = finding(&doctor, check)["message"].as_str().unwrap();
        assert!(message.contains(" ms"), "{message}");
    }

    until("n1 ejects the dead endpoint", || {
        get(mesh.nodes[0].address(8080), "any", "/").unwrap();
        !events(&mesh, &dead, "ejected").is_empty()
    });
    checked.die();
    wait_for_event(&mesh, "checked", "fails its health checks", 3);
    doctor_follows_the_endpoints_of_a_cluster(&mesh);

    let (leader, elections) = (mesh.leader(), events(&mesh, "", "elected").len());
    let name = mesh.nodes[leader].name.clone();
    let other = mesh.nodes[(leader + 1) % 3].name.clone();
    let can_stop = ["doctor", "--can-stop", &other];
    until("a follower can stop", || mesh.skein(&can_stop).code == 0);
    mesh.skein(&["doctor", "--can-stop", "n9"]).exits(4);
    mesh.nodes[leader].kill();
    // No failure detector has noticed yet.
    mesh.skein(&can_stop).exits(1);
    wait_for_event(&mesh, &name, "is down", 2);
    until("the election is on the timeline", || {
        events(&mesh, "", "elected").len() > elections
    });
    let doctor = mesh.skein(&["doctor", "-o", "json"]).exits(1).json();
    assert_eq!(finding(&doctor, "quorum")["outcome"], "failure");
    assert_eq!(finding(&doctor, "nodes")["node"], *name);

    mesh.nodes[leader].start();
    mesh.wait_formed();
    wait_for_event(&mesh, &name, "started", 3);
    let mut elected = events(&mesh, "", "elected");
    let count = elected.len();
    elected.sort_by_key(|row| row["message"].to_string());
    elected.dedup_by_key(|row| row["message"].clone());
    assert_eq!(elected.len(), count, "each term appears once");
}

#[test]
fn a_search_finds_a_version_by_a_resource_that_its_message_omits() {
    let mesh = Mesh::start(1);
    // A message names three resources, and the stored note of a version ten.
    for (namespace, count) in [("few", 4), ("many", 12)] {
        let service =
            |n: u32| format!("---\n{{kind: Service, namespace: {namespace}, name: s{n:02}}}\n");
        let services: Vec<String> = (1..=count).map(service).collect();
        mesh.apply(&services.concat());
    }
    for (search, count) in [("few/s04", 1), ("many/s12", 1), ("many/s13", 0)] {
        let line = ["events", "--kind=config", "--search", search, "-ojson"];
        let view = mesh.skein(&line).ok().json();
        assert_eq!(view["events"].as_array().unwrap().len(), count, "{view}");
    }
}
