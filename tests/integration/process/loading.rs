//! What the service manager and the gates of a rolling restart see while a server starts.

use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::Command;
use std::sync::mpsc;

use crate::harness::{Mesh, Node, SecureMesh, WAIT_TIMEOUT, real_timeouts, skein, until};

/// A pipe in the place of a file that only the opening store reads.
struct HeldLoad {
    path: PathBuf,
    content: Vec<u8>,
}

impl HeldLoad {
    fn new(node: &Node) -> Self {
        let path = node.data.join("sightings");
        let content = std::fs::read(&path).unwrap();
        std::fs::remove_file(&path).unwrap();
        let created = Command::new("mkfifo").arg(&path).status();
        assert!(created.unwrap().success());
        Self { path, content }
    }

    fn release(self) {
        std::fs::write(self.path, self.content).unwrap();
    }
}

/// The messages that a node sends to its service manager.
struct Manager(mpsc::Receiver<Vec<u8>>);

impl Manager {
    fn start(node: &mut Node) -> Self {
        let path = node.data.with_extension("notify");
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let path = path.display();
        node.start_after(&format!(
            "export NOTIFY_SOCKET={path} WATCHDOG_USEC=2000000"
        ));
        let (sender, messages) = mpsc::channel();
        // A full socket would block the node.
        std::thread::spawn(move || {
            let mut message = [0; 512];
            while let Ok(length) = socket.recv(&mut message) {
                let _ = sender.send(message[..length].to_vec());
            }
        });
        Self(messages)
    }

    /// Waits for a message, which must precede the readiness signal unless it is that.
    fn expect(&self, wanted: &str) {
        until(wanted, || {
            self.0.try_iter().any(|message| {
                let is_wanted = message.starts_with(wanted.as_bytes());
                assert!(is_wanted || !message.starts_with(b"READY=1"), "too early");
                is_wanted
            })
        });
    }
}

#[test]
fn a_provisioned_server_extends_the_start_timeout_while_it_waits_for_another() {
    real_timeouts();
    let mut mesh = SecureMesh::unfounded(Mesh::empty(), &[]);
    let out = mesh.dir.path().join("secrets").display().to_string();
    let servers = format!("{},{}", mesh.subnet.ip(1), mesh.subnet.ip(2));
    skein(&["provision", "--server", &servers, "--out", &out]).ok();
    let token = format!("{out}/server.token");

    let mut early = mesh.prepare(&["join", "--token-file", &token]);
    let manager = Manager::start(&mut early);
    mesh.nodes.push(early);
    for _ in 0..2 {
        manager.expect("STATUS=waiting for the mesh: a new mesh needs");
        manager.expect("EXTEND_TIMEOUT_USEC=");
    }

    let mut late = mesh.prepare(&["join", "--token-file", &token]);
    late.start();
    mesh.nodes.push(late);
    manager.expect("STATUS=starting");
    manager.expect("READY=1");
}

fn can_stop(asked: &Node, name: &str) -> bool {
    asked.skein(&["doctor", "--can-stop", name]).code == 0
}

#[test]
fn a_restarted_server_passes_no_gate_until_its_store_is_open() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.apply("{kind: Listener, name: web, bind: ':8080', protocol: http}");
    let leader = mesh.leader();
    mesh.nodes.swap(0, leader);
    let [leader, restarted, next] = &mut mesh.nodes[..] else {
        unreachable!("there are three nodes");
    };
    until("a follower can stop", || can_stop(leader, &next.name));

    assert!(restarted.stop().success());
    let load = HeldLoad::new(restarted);
    let manager = Manager::start(restarted);
    until("the proxy is ready", || {
        restarted.admin("/ready").is_some_and(|it| it.status == 200)
    });
    assert!(!can_stop(leader, &next.name));
    for asked in [&*leader, &*next, &*restarted] {
        until("the new process is seen", || {
            let Some(status) = asked.status() else {
                return false;
            };
            let mut nodes = status["nodes"].as_array().unwrap().iter();
            let row = nodes.find(|it| it["name"] == *restarted.name).unwrap();
            assert_ne!(row["state"], "SYNCED");
            assert_ne!(status["failure_tolerance"], 1);
            row["state"] == "STALE" && row["voter_error"] == "its store is still opening"
        });
    }
    assert!(manager.0.try_iter().all(|it| !it.starts_with(b"READY=1")));
    for _ in 0..2 {
        manager.expect("EXTEND_TIMEOUT_USEC=");
        manager.expect("WATCHDOG=1");
    }

    load.release();
    manager.expect("READY=1");
    until("the next server can stop", || can_stop(leader, &next.name));
    mesh.wait_synced();
}

#[test]
fn no_other_voter_can_stop_while_one_keeps_crashing() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let [asked, crashing, next] = &mut mesh.nodes[..] else {
        unreachable!("there are three nodes");
    };
    for _ in 0..5 {
        crashing.kill();
        crashing.start();
        until("the start is recorded", || crashing.status().is_some());
    }
    until("only the crashes prevent the stop", || {
        let doctor = asked.skein(&["doctor", "--can-stop", &next.name]);
        doctor.code == 1 && doctor.stdout.contains("it keeps crashing")
    });
    until("it can stop itself", || can_stop(asked, &crashing.name));
}

#[test]
fn an_open_store_is_ready_and_synced_without_a_quorum() {
    real_timeouts();
    let mut mesh = Mesh::start(2);
    mesh.wait_synced();
    mesh.nodes.iter_mut().for_each(Node::kill);
    let node = &mut mesh.nodes[0];
    Manager::start(node).expect("READY=1");
    until("the node is SYNCED", || {
        let row = node.status_of(&node.name);
        row.is_some_and(|it| it["state"] == "SYNCED")
    });
}

#[test]
fn a_store_that_fails_to_open_does_not_keep_the_service_manager_waiting() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    mesh.apply("{kind: Listener, name: web, bind: ':8080', protocol: http}");
    let node = &mut mesh.nodes[0];
    assert!(node.stop().success());
    std::fs::remove_dir_all(node.data.join("wal")).unwrap();
    Manager::start(node).expect("READY=1");
    until("the failure is logged", || {
        node.has_logged(&["failed to open the store"])
    });
    assert_eq!(node.admin("/ready").unwrap().status, 200);
}
