//! More clients than a node can take: some are told so at once, and nobody else notices.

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

/// User and system time of a node so far, as the kernel counts it.
fn cpu_time(node: &Node) -> Duration {
    let stat = std::fs::read_to_string(format!("/proc/{}/stat", node.pid())).unwrap();
    let (_, fields) = stat.rsplit_once(") ").unwrap();
    let ticks = fields.split(' ').skip(11).take(2);
    let ticks: u64 = ticks.map(|ticks| ticks.parse::<u64>().unwrap()).sum();
    Duration::from_millis(1000 * ticks / rustix::param::clock_ticks_per_second())
}

#[test]
fn too_many_clients_get_a_quick_503_and_the_rest_of_the_node_its_descriptors() {
    let mut mesh = Mesh::prepare(1);
    mesh.nodes[0].start_after("ulimit -n 1024");
    mesh.wait_formed();
    let upstream = Upstream::start("up", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    let node = &mesh.nodes[0];
    until("it serves", || status(node) == Some(200));
    // More than the process may have files. Who has a place says nothing and keeps it.
    let mut clients: Vec<TcpStream> = Vec::new();
    for _ in 0..1500 {
        clients.push(TcpStream::connect(node.address(8080)).unwrap());
    }
    until("silent ones are sent away", || status(node) == Some(503));
    // Nobody makes room meanwhile: who was left to wait for it would get no answer at all.
    for _ in 0..20 {
        assert_eq!(status(node), Some(503));
    }
    assert_eq!(node.admin("/ready").unwrap().status, 200);
    mesh.skein(&["put", "a", "b"]).ok();
    assert!(!node.log().contains("cannot accept"), "files were left");
    // One that has a place is served.
    let first = &mut clients[0];
    first
        .write_all(b"GET / HTTP/1.1\r\nhost: any\r\n\r\n")
        .unwrap();
    let mut begin = [0; 12];
    first.read_exact(&mut begin).unwrap();
    assert_eq!(&begin, b"HTTP/1.1 200");
    drop(clients);
    until("there is room again", || status(node) == Some(200));
}

#[test]
fn descriptors_that_run_out_cost_no_core() {
    let mesh = Mesh::start(1);
    let upstream = Upstream::start("up", (mesh.subnet.ip(100), 8000));
    mesh.apply(&upstream.config());
    let node = &mesh.nodes[0];
    until("it serves", || status(node) == Some(200));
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
    until("it can accept no more", || {
        node.log().contains("cannot accept")
    });
    let (spent, started) = (cpu_time(node), Instant::now());
    std::thread::sleep(Duration::from_secs(2));
    let share = (cpu_time(node) - spent).as_secs_f64() / started.elapsed().as_secs_f64();
    assert!(share < 0.5, "{share} of a core");
    prlimit(pid, Resource::Nofile, before).unwrap();
    until("it accepts again", || status(node) == Some(200));
    drop(clients);
}
