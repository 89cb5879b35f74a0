//! Distributed health checks: each node checks its share, gossip spreads the results, and routing
//! follows.

use std::net::{SocketAddr, TcpListener};

use crate::harness::{Mesh, Upstream, get, real_timeouts, until, until_some};

/// Routes everything to these endpoints, with frequent health checks. Retries are off, so responses
/// show which endpoints are in rotation.
fn config(endpoints: &[SocketAddr]) -> String {
    let endpoints: Vec<_> = endpoints
        .iter()
        .map(|endpoint| format!("\"{endpoint}\""))
        .collect();
    format!(
        "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{{ to: all, retry: {{ times: 0 }} }}]\n---\n\
         kind: Cluster\nname: all\nendpoints: [{}]\n\
         probe: {{ http: /healthz, every: 300ms, timeout: 300ms, unhealthy_after: 2, healthy_after: 2 }}\n",
        endpoints.join(", ")
    )
}

fn wait_verdict(mesh: &Mesh, endpoint: SocketAddr, verdict: &str) {
    until(&format!("{endpoint} is {verdict} on every node"), || {
        mesh.running()
            .all(|node| node.verdict("/", endpoint).as_deref() == Some(verdict))
    });
}

/// Kills an endpoint and restarts it, checking that all nodes stop and resume using it.
fn dies_and_returns(count: usize) {
    let mesh = Mesh::start(count);
    let stays = Upstream::start("stays", (mesh.subnet.ip(101), 8000));
    let mut dies = Upstream::start("dies", (mesh.subnet.ip(102), 8000));
    mesh.apply(&config(&[stays.address, dies.address]));
    wait_verdict(&mesh, dies.address, "healthy");
    wait_verdict(&mesh, stays.address, "healthy");
    dies.die();
    wait_verdict(&mesh, dies.address, "unhealthy");
    // Workers see a health change shortly after `explain` does.
    for node in &mesh.nodes {
        until("only the healthy endpoint is used", || {
            (0..20).all(|_| {
                let response = get(node.address(8080), "any", "/").unwrap();
                response.body.starts_with("stays ")
            })
        });
    }
    dies.revive();
    wait_verdict(&mesh, dies.address, "healthy");
    for node in &mesh.nodes {
        until("the endpoint that returned is used", || {
            get(node.address(8080), "any", "/")
                .is_ok_and(|response| response.body.starts_with("dies "))
        });
    }
}

#[test]
fn an_endpoint_that_dies_leaves_rotation_on_three_nodes_and_returns() {
    dies_and_returns(3);
}

#[test]
fn an_endpoint_that_dies_leaves_rotation_on_two_nodes_and_returns() {
    dies_and_returns(2);
}

#[test]
fn an_endpoint_that_dies_leaves_rotation_on_one_node_and_returns() {
    dies_and_returns(1);
}

/// The endpoint accepts connections but never responds.
#[test]
fn an_endpoint_that_hangs_leaves_rotation_too() {
    let mesh = Mesh::start(1);
    let stays = Upstream::start("stays", (mesh.subnet.ip(101), 8000));
    let hangs = TcpListener::bind((mesh.subnet.ip(102), 8000)).unwrap();
    let hanging = hangs.local_addr().unwrap();
    mesh.apply(&config(&[stays.address, hanging]));
    wait_verdict(&mesh, hanging, "unhealthy");
    for _ in 0..20 {
        let response = get(mesh.nodes[0].address(8080), "any", "/").unwrap();
        assert!(response.body.starts_with("stays "), "{response:?}");
    }
}

fn probes(mesh: &Mesh, index: usize) -> f64 {
    mesh.nodes[index].metric("skein_probe_probes_total")
}

/// Three of four nodes check an endpoint. The fourth learns the result, and takes over when one of
/// them dies.
#[test]
fn a_node_takes_over_health_checks_when_a_checker_dies() {
    real_timeouts();
    let mut mesh = Mesh::start(4);
    // With only one endpoint, one node has nothing to check.
    let mut dies = Upstream::start("dies", (mesh.subnet.ip(102), 8000));
    mesh.apply(&config(&[dies.address]));
    wait_verdict(&mesh, dies.address, "healthy");
    let idle = until_some("three of four nodes probe", || {
        let probing = |index: &usize| probes(&mesh, *index) > 0.0;
        let idle: Vec<usize> = (0..4).filter(|index| !probing(index)).collect();
        (idle.len() == 1).then(|| idle[0])
    });
    let before: Vec<f64> = (0..4).map(|index| probes(&mesh, index)).collect();
    until("the health checks continue", || {
        (0..4).all(|index| index == idle || probes(&mesh, index) > before[index] + 2.0)
    });
    assert!(
        probes(&mesh, idle) < 1.0,
        "a node without a share probes nothing"
    );
    let dead = (idle + 1) % 4;
    mesh.nodes[dead].kill();
    until("the fourth node takes over the health checks", || {
        probes(&mesh, idle) > 2.0
    });
    dies.die();
    wait_verdict(&mesh, dies.address, "unhealthy");
}

/// The probers may be the ones that are cut off.
#[test]
fn a_node_that_is_left_without_an_endpoint_probes_it_and_gossips_nothing() {
    let mesh = Mesh::start(4);
    let mut dies = Upstream::start("dies", (mesh.subnet.ip(102), 8000));
    mesh.apply(&config(&[dies.address]));
    wait_verdict(&mesh, dies.address, "healthy");
    let idle = until_some("three of four nodes probe", || {
        let idle = Vec::from_iter((0..4).filter(|index| probes(&mesh, *index) < 1.0));
        (idle.len() == 1).then(|| idle[0])
    });
    dies.die();
    until("the fourth node has a verdict of its own", || {
        mesh.nodes[idle].metric("skein_probe_transitions_total") > 0.0
    });
    dies.revive();
    wait_verdict(&mesh, dies.address, "healthy");
    assert!(mesh.nodes[idle].metric("skein_gossip_reports_written_total") < 1.0);
}

#[test]
fn a_failing_endpoint_gets_no_request_after_a_restart_until_one_check_passes() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let stays = Upstream::start("stays", (mesh.subnet.ip(101), 8000));
    let mut fails = Upstream::start("fails", (mesh.subnet.ip(102), 8000));
    fails.fail_health_checks();
    let config = config(&[stays.address, fails.address]);
    mesh.apply(&config);
    let file = mesh.nodes[0].data.join("last-known-failures.json");
    until("the failure is saved", || {
        let saved = std::fs::read_to_string(&file).unwrap_or_default();
        saved.contains(&fails.address.to_string())
    });
    // From here on, no series of checks is long enough to change a verdict.
    mesh.apply(&config.replace("_after: 2", "_after: 100000"));
    let serves = |mesh: &Mesh, name: &str| {
        let response = get(mesh.nodes[0].address(8080), "any", "/");
        response.is_ok_and(|response| response.body.starts_with(name))
    };
    assert!(mesh.nodes[0].stop().success());
    mesh.nodes[0].start();
    until("the node serves", || serves(&mesh, "stays"));
    until("the checks run", || {
        assert!(serves(&mesh, "stays"));
        mesh.nodes[0].admin("/ready").is_some() && probes(&mesh, 0) > 6.0
    });
    assert_eq!(fails.requests(), 0);
    fails.die();
    fails.revive();
    until("the endpoint is used again", || serves(&mesh, "fails"));

    mesh.nodes[0].kill();
    std::fs::write(&file, "damaged").unwrap();
    mesh.nodes[0].start();
    until("a damaged file is ignored", || serves(&mesh, "fails"));
}

/// A node that lacks a cluster cannot check it, so no endpoints may be assigned to such nodes.
#[test]
fn a_cluster_on_one_node_has_all_its_endpoints_checked() {
    let mesh = Mesh::start(4);
    let node = &mesh.nodes[0];
    // If the endpoints were shared among all nodes, one in four would go unchecked.
    let dead = (101..141).map(|last| (mesh.subnet.ip(last), 8000).into());
    let dead: Vec<SocketAddr> = dead.collect();
    let own = format!("nodes: [{}]\n", node.name);
    let config = config(&dead).replace("---\n", &format!("{own}---\n"));
    mesh.apply(&format!("{config}{own}"));
    until("all are found unhealthy", || {
        let explained = node.skein(&["explain", "/", "-o", "json"]).ok().json();
        let endpoints = explained["chosen"]["targets"][0]["endpoints"]
            .as_array()
            .unwrap();
        let found = endpoints
            .iter()
            .filter(|endpoint| endpoint["health"]["verdict"] == "unhealthy");
        found.count() == dead.len()
    });
}

#[test]
fn panic_mode_uses_all_endpoints_when_all_are_unhealthy() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let start = |name: &str, last: u8| Upstream::start(name, (mesh.subnet.ip(last), 8000));
    let both = [start("one", 101), start("two", 102)];
    let config = config(&[both[0].address, both[1].address]);
    mesh.apply(&config);
    for upstream in &both {
        upstream.fail_health_checks();
        wait_verdict(&mesh, upstream.address, "unhealthy");
    }
    let response = |index| {
        let response = get(node.address(8080), "any", &format!("/{index}")).unwrap();
        (response.status, response.body)
    };
    for index in 0..20 {
        assert_eq!(response(index).0, 200, "panic mode still routes requests");
    }
    assert!(
        both.iter().all(|upstream| upstream.requests() > 0),
        "both are used"
    );
    // A panic threshold of 0 disables this.
    let cluster = config.split("---\n").nth(2).unwrap();
    mesh.apply(&format!("{cluster}panic_threshold: 0\n"));
    assert_eq!(response(99).0, 503);
}

#[test]
fn a_killed_node_is_down_and_a_stopped_node_has_left() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.nodes[2].kill();
    let down = |mesh: &Mesh, on: usize, name: &str| {
        let node = mesh.nodes[on].status_of(name);
        node.is_some_and(|node| node["state"] == "DOWN")
    };
    until("the killed node is DOWN on both others", || {
        down(&mesh, 0, "n3") && down(&mesh, 1, "n3")
    });
    mesh.nodes[2].start();
    mesh.wait_formed();
    // A node announces that it leaves, so the others need not wait two to three seconds for the
    // failure detector.
    assert!(mesh.nodes[2].stop().success());
    let left = |mesh: &Mesh, on: usize| {
        let peers = mesh.nodes[on].skein(&["peers", "-o", "json"]).ok().json();
        let peers = peers["peers"].as_array().unwrap().iter();
        let mut peers = peers.filter(|peer| peer["name"] == "n3");
        peers.next().unwrap()["liveness"] == "LEFT"
    };
    until("the node is reported as LEFT", || {
        left(&mesh, 0) && left(&mesh, 1) && down(&mesh, 0, "n3") && down(&mesh, 1, "n3")
    });
    // The failure detector never marked it DOWN: a node that has left stays LEFT.
    mesh.nodes[2].start();
    mesh.wait_formed();
}

#[test]
fn explain_shows_an_ejected_endpoint_and_the_reason() {
    assert_explain_marks_dead_endpoint("outlier: {}", "ejected for consecutive_5xx (");
}

#[test]
fn explain_shows_an_endpoint_in_connect_backoff() {
    assert_explain_marks_dead_endpoint("", "in backoff after a failed connect (");
}

/// Asserts that, in a cluster with `field`, `explain` marks a dead endpoint with `marker` once
/// there is traffic.
fn assert_explain_marks_dead_endpoint(field: &str, marker: &str) {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let healthy = Upstream::start("well", (mesh.subnet.ip(101), 8000));
    let dead: SocketAddr = (mesh.subnet.ip(102), 8000).into();
    let endpoints = format!("\"{}\", \"{dead}\"", healthy.address);
    let config = healthy.config();
    let config = config.replace(&format!("\"{}\"", healthy.address), &endpoints);
    mesh.apply(&format!("{config}{field}\n"));
    let is_marked = |endpoint: SocketAddr| {
        let explained = node.skein(&["explain", "/"]).ok().stdout;
        let mut lines = explained.lines();
        let line = lines.find(|line| line.contains(&endpoint.to_string()));
        line.expect(&explained).contains(marker)
    };
    assert!(!is_marked(dead));
    until("the dead endpoint is marked", || {
        (0..10).for_each(|_| drop(get(node.address(8080), "any", "/")));
        is_marked(dead)
    });
    assert!(!is_marked(healthy.address));
}

#[test]
fn a_new_endpoint_gets_no_traffic_until_a_probe_passes() {
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let old = Upstream::start("old", (mesh.subnet.ip(101), 8000));
    let new = Upstream::start("new", (mesh.subnet.ip(102), 8000));
    new.fail_health_checks();
    // The new endpoint fails its probes, but never often enough to become unhealthy.
    let apply = |endpoints: &[SocketAddr], statuses: &str| {
        let probe = format!(
            "unhealthy_after: 100000, hold_new_endpoints: true, healthy_statuses: {statuses}"
        );
        mesh.apply(&config(endpoints).replace("unhealthy_after: 2", &probe));
    };
    let explained = || node.skein(&["explain", "/"]).ok().stdout;
    apply(&[old.address], "[200]");
    wait_verdict(&mesh, old.address, "healthy");
    apply(&[old.address, new.address], "[200]");
    let held = format!(
        "{} weight 1: unknown, held back until a health check passes",
        new.address
    );
    assert!(explained().contains(&held), "{}", explained());
    for _ in 0..20 {
        assert_eq!(get(node.address(8080), "any", "/").unwrap().status, 200);
    }
    assert_eq!(new.requests(), 0);
    apply(&[old.address, new.address], "[2xx, 503]");
    until("the new endpoint is used", || {
        get(node.address(8080), "any", "/").is_ok_and(|response| response.body.starts_with("new "))
    });
    assert!(
        explained().contains("expecting 200-299 or 503"),
        "{}",
        explained()
    );
    assert!(
        !explained().contains("held back until a health check"),
        "{}",
        explained()
    );
}
