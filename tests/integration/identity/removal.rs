//! The readiness of a node that is removed while it runs.

use std::net::Ipv4Addr;
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use crate::harness::{Login, Node, SecureMesh, Upstream, real_timeouts, until, until_some};

fn readiness(node: &Node) -> u16 {
    until_some("the admin port responds", || node.admin("/ready")).status
}

/// Removes the node `index` while it calls a Service on the first one, and then restarts it alone.
fn remove_and_restart(mesh: &mut SecureMesh, index: usize) {
    mesh.apply("[{kind: Service, name: api}, {kind: Service, name: web, nodes: all}]");
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let (first, removed) = (&mesh.nodes[0], &mesh.nodes[index]);
    let instance = first.instance("api", upstream.address.port(), &[]);
    let caller = removed.connect_as("web", removed.service_proxy());
    let call = || caller.request("GET", "http://api.skein/", &[]).status;
    until("it reaches the Service", || call() == 200);
    std::thread::scope(|scope| {
        scope.spawn(|| first.skein(&["member", "remove", &removed.name]).ok());
        until("it is locked out", || call() != 200);
        assert_eq!(readiness(removed), 503);
    });
    assert!(removed.has_logged(&["is being removed"]));
    assert_eq!(readiness(first), 200);
    drop((instance, caller));

    // No server can remind it.
    let others = || (mesh.nodes.iter()).filter(|it| it.name != mesh.nodes[index].name);
    others().for_each(|it| it.signal(Signal::STOP));
    mesh.nodes[index].kill();
    mesh.nodes[index].start();
    let page = until_some("it has started", || mesh.nodes[index].admin("/ready"));
    assert!(
        page.status == 503 && page.body.contains("removed"),
        "{}",
        page.body
    );
    mesh.nodes.iter().for_each(|it| it.signal(Signal::CONT));
}

#[test]
fn a_removed_agent_is_unready_before_it_is_locked_out_and_until_it_rejoins() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    let agent = mesh.add_agent(&[]);
    remove_and_restart(&mut mesh, agent);
    let token = mesh.token("agent", &[]);
    let agent = &mut mesh.nodes[agent];
    agent.kill();
    agent.set_subcommand(&["join", "--rejoin", &token]);
    agent.start();
    until("it is ready again", || readiness(agent) == 200);
}

#[test]
fn a_removed_server_is_unready_before_it_is_locked_out() {
    real_timeouts();
    remove_and_restart(&mut SecureMesh::for_services(3), 2);
}

#[test]
fn a_frozen_node_does_not_prevent_its_removal_and_a_refused_removal_changes_nothing() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let (server, agent) = (&mesh.nodes[0], &mesh.nodes[agent]);
    agent.signal(Signal::STOP);
    server.skein(&["member", "remove", &agent.name]).ok();
    agent.signal(Signal::CONT);
    until("it has learned of its removal", || readiness(agent) == 503);

    server.skein(&["member", "remove", &server.name]).exits(3);
    assert_eq!(readiness(server), 200);
    assert!(!server.has_logged(&["is being removed"]));
}

/// Starts to remove `agent`, and returns the command once the agent has become unready.
fn begin_removal(admin: &Login, agent: &Node) -> Child {
    let mut command = admin.command();
    command.args(["member", "remove", &agent.name]);
    let command = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn();
    let command = command.expect("skein runs");
    agent.wait_logged("is being removed");
    command
}

fn kill(mut command: Child) {
    command.kill().expect("killed");
    command.wait().expect("a status");
}

#[test]
fn a_removal_finishes_although_its_command_is_killed() {
    let mut mesh = SecureMesh::start(1);
    let (admin, agent) = (mesh.login("admin"), mesh.add_agent(&[]));
    let agent = &mesh.nodes[agent];
    kill(begin_removal(&admin, agent));
    until("it is removed", || mesh.identity_of(&agent.name).is_none());
    assert_eq!(readiness(agent), 503);
}

#[test]
fn an_agent_is_ready_again_if_its_removal_ends_with_the_server() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let admin = mesh.login("admin");
    // On a busy machine, the server may finish a removal before it is killed.
    let survivor = (0..5).find_map(|_| {
        let agent = mesh.add_agent(&[]);
        until("it is ready", || readiness(&mesh.nodes[agent]) == 200);
        let command = begin_removal(&admin, &mesh.nodes[agent]);
        mesh.nodes[0].kill();
        kill(command);
        assert_eq!(readiness(&mesh.nodes[agent]), 503);
        mesh.nodes[0].start();
        until("the server takes writes", || {
            mesh.nodes[0].skein(&["put", "key", "value"]).code == 0
        });
        mesh.identity_of(&mesh.nodes[agent].name).map(|_| agent)
    });
    let agent = &mesh.nodes[survivor.expect("a removal was interrupted")];
    until("it is ready again", || readiness(agent) == 200);
    assert!(mesh.identity_of(&agent.name).is_some());
}

#[test]
fn a_removed_node_keeps_its_access_for_its_drain_delay() {
    // Longer than a command's timeout, and than a node waits for a lock-out without a delay.
    const DELAY: Duration = Duration::from_secs(13);
    real_timeouts();
    let mut mesh = SecureMesh::for_services(2);
    let joining = ["agent", "server"].map(|role| {
        let token = mesh.token(role, &[]);
        let node = mesh.prepare_join(&token);
        mesh.add(node.with(&["--drain-delay", "13s"]))
    });
    mesh.apply("[{kind: Service, name: api}, {kind: Service, name: web, nodes: all}]");
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let first = &mesh.nodes[0];
    let _instance = first.instance("api", upstream.address.port(), &[]);
    for removed in joining.map(|index| &mesh.nodes[index]) {
        let caller = removed.connect_as("web", removed.service_proxy());
        let call = || caller.request("GET", "http://api.skein/", &[]).status;
        until("it reaches the Service", || call() == 200);
        let started = Instant::now();
        std::thread::scope(|scope| {
            scope.spawn(|| first.skein(&["member", "remove", &removed.name]).ok());
            until("it is unready", || readiness(removed) == 503);
            until("it is locked out", || {
                assert_eq!(readiness(removed), 503);
                call() != 200
            });
            // A slow machine can only lengthen this.
            assert!(started.elapsed() >= DELAY);
        });
    }
}
