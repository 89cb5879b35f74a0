//! Request pacing: what a worker handles first after a stall.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use rustix::process::Signal;

use crate::harness::{Connection, Mesh, Node, real_timeouts, until};

/// More requests than a worker starts between two polls of its sockets.
const BURST: usize = 40;

/// Whether all of the node's threads have stopped; SIGSTOP is asynchronous.
fn is_frozen(node: &Node) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).unwrap();
    threads
        .filter_map(|thread| std::fs::read_to_string(thread.ok()?.path().join("stat")).ok())
        .all(|stat| stat.contains(") T "))
}

#[test]
fn after_a_stall_a_response_does_not_queue_behind_all_new_requests() {
    real_timeouts();
    let mesh = Mesh::start(1);
    let node = &mesh.nodes[0];
    let upstream = TcpListener::bind((mesh.subnet.ip(101), 8000)).unwrap();
    mesh.apply(&format!(
        "kind: Defaults\naccess_log: json\n---\n\
         kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
         kind: VirtualHost\nname: all\ndomains: [\"*\"]\n\
         routes: [{{ match: {{ path: /old }}, to: all }}, {{ respond: {{ status: 200 }} }}]\n---\n\
         kind: Cluster\nname: all\nendpoints: [\"{}\"]\n",
        upstream.local_addr().unwrap()
    ));
    let connect = || Connection::open(node.address(8080)).unwrap();
    let mut old = connect();
    old.send(b"GET /old HTTP/1.1\r\nhost: any\r\n\r\n").unwrap();
    let (mut accepted, _) = upstream.accept().unwrap();
    let mut head = BufReader::new(&accepted).lines().map(Result::unwrap);
    head.find(String::is_empty).expect("a complete request");
    let mut burst: Vec<Connection> = (0..BURST).map(|_| connect()).collect();
    until("all are accepted", || {
        node.metric("http_downstream_cx_active") > BURST as f64
    });

    node.signal(Signal::STOP);
    until("the node is frozen", || is_frozen(node));
    for client in &mut burst {
        client
            .send(b"GET /new HTTP/1.1\r\nhost: any\r\n\r\n")
            .unwrap();
    }
    accepted
        .write_all(b"HTTP/1.1 204 No Content\r\n\r\n")
        .unwrap();
    node.signal(Signal::CONT);

    until("all requests are served", || {
        node.access_log().lines().count() > BURST
    });
    let log = node.access_log();
    let before = log.lines().position(|line| line.contains("/old")).unwrap();
    assert!(before < BURST / 2, "{before} new requests went first");
}
