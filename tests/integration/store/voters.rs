//! Every report agrees on which voters work, and tells a server that is down from one that is cut off.

use std::fs;

use serde_json::Value;

use super::full_disk::cannot_mount;
use crate::harness::{Lines, Mesh, Node, command, get, real_timeouts, until};

const MIB: usize = 1 << 20;

fn wait_for_tolerance(mesh: &Mesh, expected: u64) {
    until("every server reports the failure tolerance", || {
        let mut statuses = mesh.nodes.iter().map(Node::status);
        statuses.all(|it| it.is_some_and(|it| it["failure_tolerance"] == expected))
    });
}

fn can_stop(asked: &Node, name: &str) -> bool {
    asked.skein(&["doctor", "--can-stop", name]).code == 0
}

fn problems(asked: &Node) -> Vec<String> {
    let doctor = asked.skein(&["doctor", "-o", "json"]).json();
    let text = |value: &Value| value.as_str().unwrap().to_owned();
    let problems = doctor["problems"].as_array().unwrap().iter();
    (problems.map(|it| format!("{} {}", text(&it["code"]), text(&it["subject"])))).collect()
}

fn has_problem(asked: &Node, problem: &str) -> bool {
    problems(asked).iter().any(|it| it == problem)
}

/// A view of the `skein ui` at `url`.
fn view(url: &str, name: &str) -> Value {
    let parts: Vec<_> = url.split('/').collect();
    let path = format!("/{}/ui/api/{name}", parts[3]);
    let page = get(parts[2].parse().unwrap(), parts[2], &path).unwrap();
    serde_json::from_str(&page.body).unwrap()
}

fn open_dashboard(node: &Node) -> Lines {
    Lines::spawn(command().args(["ui", "--no-open", "--endpoints", &node.client()]))
}

#[test]
fn a_voter_with_a_full_data_directory_counts_nowhere() {
    if cannot_mount() {
        return;
    }
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.nodes[1].stop();
    mesh.nodes[1].start_on_small_disk("true");
    let [n1, n2, _] = &mesh.nodes[..] else {
        unreachable!("there are three nodes");
    };
    wait_for_tolerance(&mesh, 1);
    until("n3 can stop", || can_stop(n1, "n3"));

    // The next log segment, of 4 MiB, no longer fits. Raft notices nothing until it needs one.
    let disk = rustix::fs::statvfs(n2.small_disk()).unwrap();
    let free = usize::try_from(disk.f_bavail * disk.f_frsize).unwrap();
    let ballast = n2.small_disk().join("ballast");
    fs::write(&ballast, vec![1; free - 3 * MIB]).unwrap();
    assert!(!can_stop(n1, "n3"));
    let cause = "its data directory is full or cannot be written";
    until("the refusal names the cause", || {
        let refusal = n1.skein(&["doctor", "--can-stop", "n3"]).exits(1).stdout;
        refusal.contains(&format!("n2: {cause}"))
    });
    until("n2 itself can stop", || can_stop(n1, "n2"));
    until("the cause has one code", || {
        let found = problems(n1);
        let has = |problem: &str| found.iter().any(|it| it == problem);
        has("disk-full n2") && has("quorum-at-risk store") && !has("voter-unhealthy n2")
    });
    wait_for_tolerance(&mesh, 0);
    until("the status names the cause", || {
        (mesh.nodes[2].status_of("n2")).is_some_and(|it| it["voter_error"] == cause)
    });
    let refusal = n1.skein(&["member", "remove", "n3"]).exits(3).stderr;
    assert!(refusal.contains(&format!("n2, but {cause}")), "{refusal}");
    let dashboard = open_dashboard(n1);
    let overview = view(&dashboard.next(), "overview");
    assert_eq!(overview["failure_tolerance"], 0);
    assert_eq!(overview["nodes"][1]["state"], "unhealthy");

    fs::remove_file(ballast).unwrap();
    wait_for_tolerance(&mesh, 1);
    until("n3 can stop again", || can_stop(n1, "n3"));
}

/// Restarts the servers on peer and gossip ports other than those that they advertise.
fn cut_off_from_each_other(mesh: &mut Mesh) {
    for node in &mut mesh.nodes {
        node.stop();
    }
    for node in std::mem::take(&mut mesh.nodes) {
        let ip = node.ip;
        let mut node = node
            .set("--peer-addr", &format!("{ip}:2381"))
            .set("--gossip-addr", &format!("{ip}:7947"))
            .with(&["--advertise-peer-addr", &format!("{ip}:2380")])
            .with(&["--advertise-gossip-addr", &format!("{ip}:7946")]);
        node.start();
        mesh.nodes.push(node);
    }
}

#[track_caller]
fn assert_blames_only_the_network(output: &str, cause: &str) {
    assert!(output.contains(cause), "{output}");
    for wrong in [
        "is down", "are down", "DOWN", "\"down\"", "start it", "recover",
    ] {
        assert!(!output.contains(wrong), "`{wrong}` in: {output}");
    }
    assert!(output.contains("repair the network"), "{output}");
}

#[test]
fn servers_that_run_but_cannot_reach_each_other_are_cut_off() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    cut_off_from_each_other(&mut mesh);
    let (n1, cause) = (
        &mesh.nodes[0],
        "n1 is cut off from n2 and n3, which are running",
    );
    until("all three run", || {
        n1.skein(&["status"]).stdout.contains(cause)
    });
    for line in [
        "status",
        "doctor",
        "doctor --can-stop n2",
        "endpoints",
        "peers",
        "get k",
    ] {
        let output = n1.skein(&Vec::from_iter(line.split(' ')));
        assert_blames_only_the_network(&(output.stdout + &output.stderr), cause);
    }
    assert_eq!(n1.status_of("n2").unwrap()["state"], "CUT OFF");
    let dashboard = open_dashboard(n1);
    let url = dashboard.next();
    until("the survey has found the problem", || {
        view(&url, "overview")["problems"][0]["code"] == "no-quorum"
    });
    for name in ["overview", "doctor"] {
        assert_blames_only_the_network(&view(&url, name).to_string(), cause);
    }

    mesh.nodes[2].kill();
    let n1 = &mesh.nodes[0];
    let status = n1.skein(&["status"]).stdout;
    let cause = "n3 is down, and n1 is cut off from n2, which is running";
    assert!(
        status.contains(cause) && !status.contains("recover"),
        "{status}"
    );
    assert!(has_problem(n1, "node-unseen n2") && has_problem(n1, "node-down n3"));
}

#[test]
fn a_lost_quorum_has_no_leader_and_its_failed_calls_do_not_outlast_it() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let leader = mesh.leader();
    mesh.nodes.swap(0, leader);
    let [survivor, others @ ..] = &mut mesh.nodes[..] else {
        unreachable!("there are three nodes");
    };
    let dashboard = open_dashboard(survivor);
    let url = dashboard.next();
    others.iter_mut().for_each(Node::kill);
    until("the dashboard shows no quorum", || {
        let overview = view(&url, "overview");
        let mut roles = overview["nodes"].as_array().unwrap().iter();
        let has_leader = roles.any(|it| it["role"] == "leader") || !overview["leader"].is_null();
        assert!(overview["has_quorum"] == true || !has_leader, "{overview}");
        overview["origin"]["quorum_loss"].is_string()
    });
    std::thread::scope(|scope| {
        for _ in 0..10 {
            scope.spawn(|| survivor.skein(&["put", "k", "v"]).exits(1));
        }
    });

    others.iter_mut().for_each(Node::start);
    wait_for_tolerance(&mesh, 1);
    for asked in &mesh.nodes {
        assert!(!has_problem(asked, "store-calls-failing store"));
    }
}
