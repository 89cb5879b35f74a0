//! Overload: excess clients are rejected immediately, and the others are unaffected.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::harness::{Mesh, Node, Upstream, get, until};

fn status(node: &Node) -> Option<u16> {
    get(node.address(8080), "any", "/")
        .ok()
        .map(|response| response.status)
}

/// The node's user and system CPU time so far.
fn cpu_time(node: &Node) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    let ticks = fields.split(' ').skip(11).take(2);
    let ticks: u64 = ticks.map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    Duration::from_millis(1000 * ticks / rustix::param::clock_ticks_per_second())
}

#[test]
fn excess_clients_get_a_quick_503_and_leave_descriptors_for_the_node() {
    let mut mesh = Mesh::prepare(1);
    mesh.nodes[0].start_after("ulimit -n 1024");
    mesh.wait_formed();
    let upstream = Upstream::start("up", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    let node = &mesh.nodes[0];
    until("the node serves traffic", || status(node) == Some(200));
    // Open more connections than the descriptor limit. Admitted ones stay idle and keep their
    // slots.
    let mut clients: Vec<TcpStream> = Vec::new();
    for _ in 0..1500 {
        clients.push(TcpStream::connect(node.address(8080)).unwrap());
    }
    until("new clients are rejected", || status(node) == Some(503));
    // No slot is freed, so a client that was queued instead of rejected would hang.
    for _ in 0..20 {
        assert_eq!(status(node), Some(503));
    }
    assert_eq!(node.admin("/ready").unwrap().status, 200);
    mesh.skein(&["put", "a", "b"]).ok();
    assert!(!node.log().contains("cannot accept"), "descriptors remain");
    // An admitted connection is still served.
    let first = &mut clients[0];
    first
        .write_all(b"GET / HTTP/1.1\r\nhost: any\r\n\r\n")
        .unwrap();
    let mut begin = [0; 12];
    first.read_exact(&mut begin).unwrap();
    assert_eq!(&begin, b"HTTP/1.1 200");
    drop(clients);
    until("there is capacity again", || status(node) == Some(200));
}

#[test]
fn descriptor_exhaustion_does_not_spin_the_cpu() {
    let mesh = Mesh::start(1);
    let upstream = Upstream::start("up", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    let node = &mesh.nodes[0];
    until("the node serves traffic", || status(node) == Some(200));
    let open = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    let few = Rlimit {
        current: Some(open.count() as u64 + 5),
        ..getrlimit(Resource::Nofile)
    };
    let pid = Pid::from_raw(i32::try_from(node.pid()).unwrap());
    let before = prlimit(pid, Resource::Nofile, few).unwrap();
    let clients: Vec<_> = (0..50)
        .map(|_| TcpStream::connect(node.address(8080)))
        .collect();
    until("accept fails", || node.log().contains("cannot accept"));
    let (spent, started) = (cpu_time(node), Instant::now());
    std::thread::sleep(Duration::from_secs(2));
    let share = (cpu_time(node) - spent).as_secs_f64() / started.elapsed().as_secs_f64();
    assert!(share < 0.5, "{share} of a core");
    prlimit(pid, Resource::Nofile, before).unwrap();
    until("it accepts again", || status(node) == Some(200));
    drop(clients);
}

#[test]
fn a_lack_of_descriptors_does_not_count_against_the_endpoint() {
    let mesh = Mesh::start(1);
    let upstream = Upstream::start("up", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    let node = &mesh.nodes[0];
    let open = std::fs::read_dir(format!("/proc/{}/fd", node.pid())).unwrap();
    // Enough to accept a client, but less than upstream connections must leave.
    let few = Rlimit {
        current: Some(open.count() as u64 + 5),
        ..getrlimit(Resource::Nofile)
    };
    let pid = Pid::from_raw(i32::try_from(node.pid()).unwrap());
    let before = prlimit(pid, Resource::Nofile, few).unwrap();
    until("a request is rejected", || status(node) == Some(503));
    prlimit(pid, Resource::Nofile, before).unwrap();
    let metrics = node.admin("/metrics").unwrap().body;
    let is_zero = |name: &str| {
        let mut series = metrics.lines().filter(|line| line.starts_with(name));
        series.all(|line| line.ends_with(" 0"))
    };
    assert!(is_zero("cluster_upstream_cx_connect_fail_total"));
    assert!(!is_zero("cluster_upstream_cx_overflow_total"));
}
