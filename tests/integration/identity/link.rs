//! An agent's link: one connection to each server, whatever it carries and however slow they are.

use std::collections::BTreeSet;
use std::fs;
use std::net::Ipv4Addr;

use rustix::process::Signal;

use crate::harness::{Node, SecureMesh, Upstream, real_timeouts, until, until_some};

const SERVERS: usize = 3;
/// One for each part of the test, so that each must obtain a certificate.
const SERVICES: &str = "[{kind: Service, name: blog, keys: true, nodes: all}, \
                        {kind: Service, name: shop, keys: true, nodes: all}]";

/// The inodes of the sockets that `node` has to client ports.
fn connections(node: &Node) -> BTreeSet<String> {
    let files = fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let targets = files.filter_map(|it| fs::read_link(it.ok()?.path()).ok());
    let own = BTreeSet::from_iter(targets.map(|it| it.display().to_string()));
    let table = fs::read_to_string(format!("/proc/{}/net/tcp", node.pid())).unwrap();
    let port = format!(":{:04X}", 2379);
    let rows = table
        .lines()
        .map(|it| Vec::from_iter(it.split_whitespace()));
    rows.filter(|row| row[2].ends_with(&port))
        .map(|row| format!("socket:[{}]", row[9]))
        .filter(|socket| own.contains(socket))
        .collect()
}

fn is_fed(agent: &Node) -> bool {
    agent.metric("skein_agent_connected") == 1.0
}

/// Needs a service certificate and the relay of keys.
fn puts_a_key(agent: &Node, service: &str) -> bool {
    let key = format!("/skein/keys/default/{service}/a");
    let mut put = agent.run(&[service, "--", env!("CARGO_BIN_EXE_skein"), "put", &key, "1"]);
    put.output().unwrap().status.success()
}

/// Waits for `condition`, while `agent` opens no connection besides `known`.
fn until_on(agent: &Node, known: &BTreeSet<String>, what: &str, condition: impl Fn() -> bool) {
    until(what, || {
        let (holds, open) = (condition(), connections(agent));
        assert!(open.is_subset(known), "{what}: {open:?}, {known:?}");
        // A read of the kernel's table can miss a row.
        holds && open == *known
    });
}

fn settled(agent: &Node) -> BTreeSet<String> {
    until_some("the agent has one connection to each server", || {
        is_fed(agent)
            .then(|| connections(agent))
            .filter(|it| it.len() == SERVERS)
    })
}

#[test]
fn an_agent_keeps_one_connection_to_each_server() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(SERVERS);
    mesh.add_agent(&[]);
    mesh.apply(SERVICES);
    a_stopped_server_loses_its_streams_and_a_killed_one_its_connection(&mut mesh);
    mesh.wait_formed();
    calls_and_stalled_servers_cause_no_new_connection(&mesh);
}

fn calls_and_stalled_servers_cause_no_new_connection(mesh: &SecureMesh) {
    let (servers, agent) = (&mesh.nodes[..SERVERS], &mesh.nodes[SERVERS]);
    let known = settled(agent);
    let upstream = Upstream::start("shop", (Ipv4Addr::LOCALHOST, 0));
    let _run = agent.instance("shop", upstream.address.port(), &[]);
    until_on(agent, &known, "a key is written", || {
        puts_a_key(agent, "shop")
    });

    servers.iter().for_each(|it| it.signal(Signal::STOP));
    until_on(agent, &known, "the agent has tried every server", || {
        let page = agent.admin("/ready");
        page.is_some_and(|it| it.body.contains("no config from any server"))
    });
    servers.iter().for_each(|it| it.signal(Signal::CONT));
    until_on(agent, &known, "the streams are back", || {
        is_fed(agent) && puts_a_key(agent, "shop")
    });
}

/// The agent must not have failed over yet, so that its calls prefer the server that feeds it.
fn a_stopped_server_loses_its_streams_and_a_killed_one_its_connection(mesh: &mut SecureMesh) {
    let (servers, agent) = (&mesh.nodes[..SERVERS], &mesh.nodes[SERVERS]);
    let known = settled(agent);
    let feeds = |index: usize| servers[index].metric("skein_feed_streams") == 1.0;
    let source = until_some("a server feeds", || (0..SERVERS).find(|it| feeds(*it)));

    servers[source].signal(Signal::STOP);
    until_on(agent, &known, "calls move", || puts_a_key(agent, "blog"));
    until_on(agent, &known, "the feed moves", || {
        (0..SERVERS).any(|it| it != source && feeds(it))
    });

    mesh.nodes[source].kill();
    mesh.nodes[source].start();
    until("only that connection is replaced", || {
        settled(&mesh.nodes[SERVERS]).difference(&known).count() == 1
    });
}
