//! Startup errors and graceful shutdown.

use std::io::Write;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::os::fd::AsRawFd;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::Path;

use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::process::Signal;

use crate::harness::skein::{command, command_of};
use crate::harness::{
    CommandOutput, Connection, Mesh, Node, Subnet, real_timeouts, skein, until, until_some,
};

/// Configures a standalone node without starting it.
fn lone(name: &str, subnet: &Subnet, last: u8, dir: &Path) -> Node {
    Node::new(name, subnet.ip(last).into(), dir)
}

/// Asserts that the command failed with `code` and one error line that contains all of `parts`.
#[track_caller]
fn assert_one_line_error(result: &CommandOutput, code: i32, parts: &[&str]) {
    let message = &result.stderr;
    assert_eq!(result.code, code, "{message}");
    assert!(message.starts_with("skein: "), "{message}");
    assert_eq!(message.lines().count(), 1, "{message}");
    for part in parts {
        assert!(message.contains(part), "no `{part}` in {message}");
    }
}

#[test]
fn reports_a_data_directory_that_is_a_file() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let file = dir.path().join("file");
    std::fs::write(&file, "not a directory").unwrap();
    for path in [file.clone(), file.join("below")] {
        let path = path.to_str().unwrap();
        let result = lone("n1", &subnet, 1, dir.path())
            .set("--data-dir", path)
            .run_to_exit();
        assert_one_line_error(&result, 1, &[path, "director"]);
    }
    assert_eq!(std::fs::read(&file).unwrap(), b"not a directory");
}

#[test]
fn reports_a_data_directory_that_is_not_writable() {
    const NOBODY: u32 = 65_534;
    let dir = tempfile::tempdir().unwrap();
    let read_only = dir.path().join("data");
    std::fs::create_dir(&read_only).unwrap();
    let only_read = std::fs::Permissions::from_mode(0o555);
    std::fs::set_permissions(&read_only, only_read).unwrap();
    let visible = std::fs::Permissions::from_mode(0o755);
    std::fs::set_permissions(dir.path(), visible).unwrap();

    // By its descriptor, because the other user may be unable to enter the build directory.
    let binary = std::fs::File::open(command().get_program()).unwrap();
    let mut command = command_of(format!("/proc/self/fd/{}", binary.as_raw_fd()).as_ref());
    command.current_dir("/").args(["node", "--name", "n1"]);
    command.arg("--data-dir").arg(&read_only);
    if rustix::process::geteuid().is_root() {
        // Root ignores file modes.
        command.uid(NOBODY).gid(NOBODY);
    }
    let output = command.output().unwrap().into();
    assert_one_line_error(&output, 1, &[read_only.to_str().unwrap(), "ermission"]);
}

#[test]
fn refuses_a_data_directory_that_is_in_use() {
    let mesh = Mesh::start(1);
    let data = mesh.nodes[0].data.to_str().unwrap().to_owned();
    let second = lone("n2", &mesh.subnet, 2, mesh.dir.path()).set("--data-dir", &data);
    assert_one_line_error(&second.run_to_exit(), 1, &[&data, "another"]);
    mesh.skein(&["put", "a", "1"]).ok();
}

#[test]
fn reports_any_port_that_is_in_use() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let address = SocketAddr::from((subnet.ip(9), 4000));
    let _tcp = TcpListener::bind(address).unwrap();
    let _udp = UdpSocket::bind(address).unwrap();
    for (index, flag) in ["client", "peer", "gossip", "admin"].iter().enumerate() {
        let flag = format!("--{flag}-addr");
        let node =
            lone(&format!("n{index}"), &subnet, 1, dir.path()).set(&flag, &address.to_string());
        let result = node.run_to_exit();
        assert_one_line_error(&result, 1, &[&flag, &address.to_string(), "in use"]);
    }
}

#[test]
fn a_second_node_on_the_same_ports_does_not_start() {
    let mesh = Mesh::start(1);
    let data = mesh.dir.path().join("other");
    let second =
        lone("n2", &mesh.subnet, 1, mesh.dir.path()).set("--data-dir", data.to_str().unwrap());
    assert_one_line_error(&second.run_to_exit(), 1, &["--client-addr", "in use"]);
}

#[test]
fn a_first_join_with_the_wrong_key_fails_without_affecting_the_mesh() {
    let mesh = Mesh::start(1);
    let mismatches = || mesh.nodes[0].metric("skein_gossip_dropped_total{reason=\"UnknownKey\"}");
    assert!(mismatches() < 1.0, "no datagram was dropped yet");
    let key = mesh.dir.path().join("wrong.key");
    let key = key.to_str().unwrap();
    skein(&["keygen", "-o", key]).ok();
    let seed = format!("{}:7946", mesh.nodes[0].ip);
    let outsider = lone("n2", &mesh.subnet, 2, mesh.dir.path()).with(&[
        "--gossip-key-file",
        key,
        "--join",
        &seed,
    ]);
    let result = outsider.run_to_exit();
    assert_eq!(result.code, 1, "{}", result.stderr);
    let lines = result
        .stderr
        .lines()
        .filter(|line| line.starts_with("skein: "));
    let lines: Vec<_> = lines.collect();
    assert_eq!(lines.len(), 1, "{}", result.stderr);
    assert!(
        lines[0].contains(&seed) && lines[0].contains("does not know the gossip key"),
        "{}",
        lines[0]
    );

    assert!(mismatches() >= 1.0, "the dropped datagrams are counted");
    let log = mesh.nodes[0].log();
    assert!(
        log.contains(&mesh.subnet.ip(2).to_string()),
        "and logged: {log}"
    );
    mesh.skein(&["put", "a", "1"]).ok();
    let peers = mesh.skein(&["peers", "-o", "json"]).ok().json();
    assert_eq!(peers["peers"].as_array().unwrap().len(), 1, "{peers}");
}

#[test]
fn reports_a_missing_or_invalid_key_file() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let key = dir.path().join("gossip.key");
    let start = || {
        let node = lone("n1", &subnet, 1, dir.path());
        let node = node.with(&["--gossip-key-file", key.to_str().unwrap()]);
        node.run_to_exit()
    };
    assert_one_line_error(&start(), 1, &[key.to_str().unwrap(), "skein keygen"]);
    std::fs::write(&key, "too short\n").unwrap();
    std::fs::set_permissions(&key, std::fs::Permissions::from_mode(0o600)).unwrap();
    assert_one_line_error(&start(), 1, &[key.to_str().unwrap()]);
}

#[test]
fn non_loopback_addresses_require_tls_or_insecure() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    // A documentation address (RFC 5737): a node that passes the check cannot bind it.
    let off = SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 4000)).to_string();
    for flag in [
        "--client-addr",
        "--peer-addr",
        "--gossip-addr",
        "--admin-addr",
    ] {
        let node = |words: &[&str]| {
            let node = lone("n1", &subnet, 1, dir.path()).set(flag, &off);
            node.with(words).run_to_exit()
        };
        // The admin port may be exposed: remote clients get only /ready and /metrics.
        if flag != "--admin-addr" {
            assert_one_line_error(&node(&[]), 2, &[flag, &off, "loopback", "--insecure"]);
        }
        assert_one_line_error(&node(&["--insecure"]), 1, &[flag, &off]);
    }
    let advertise = ["--advertise-peer-addr", "0.0.0.0:2380"];
    let wildcard = lone("n1", &subnet, 1, dir.path()).with(&advertise);
    assert_one_line_error(&wildcard.run_to_exit(), 2, &advertise);
}

#[test]
fn misspelled_settings_are_usage_errors() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let flag = lone("n1", &subnet, 1, dir.path()).with(&["--workres", "2"]);
    let result = flag.run_to_exit().exits(2);
    assert!(result.stderr.contains("--workres"), "{}", result.stderr);
    assert!(result.stderr.contains("'--workers'"), "{}", result.stderr);

    let file = dir.path().join("node.yaml");
    let with_file = || {
        let node = lone("n1", &subnet, 1, dir.path());
        node.with(&["--config", file.to_str().unwrap()])
            .run_to_exit()
    };
    assert_one_line_error(&with_file(), 2, &["--config", file.to_str().unwrap()]);
    std::fs::write(&file, "name: n1\nworkres: 2\n").unwrap();
    let result = with_file().exits(2);
    for part in [
        file.to_str().unwrap(),
        "node.yaml:2:",
        "`workres`",
        "workers",
    ] {
        assert!(
            result.stderr.contains(part),
            "no `{part}` in {}",
            result.stderr
        );
    }
    std::fs::write(&file, "workers: many\n").unwrap();
    let result = with_file().exits(2);
    assert!(result.stderr.contains("node.yaml:1:"), "{}", result.stderr);
    assert!(
        !dir.path().join("n1").exists(),
        "no data directory was created"
    );
}

#[test]
fn flags_override_the_config_file() {
    let (subnet, dir) = (Subnet::claim(), tempfile::tempdir().unwrap());
    let ip = subnet.ip(1);
    let file = dir.path().join("node.yaml");
    let settings =
        format!("name: from-file\nzone: z1\nlabels: {{ tier: edge }}\nclient-addr: {ip}:1\n");
    std::fs::write(&file, settings).unwrap();
    let mut node = lone("n1", &subnet, 1, dir.path()).with(&["--config", file.to_str().unwrap()]);
    node.start();
    until("the node leads", || {
        node.status_of("n1").is_some_and(|own| {
            own["role"] == "leader" && own["zone"] == "z1" && own["labels"]["tier"] == "edge"
        })
    });
}

#[test]
fn a_stopped_node_leaves_gracefully_and_resumes_after_a_restart() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    let leader = mesh.leader();
    mesh.skein(&["put", "a", "1"]).ok();
    // Stop the leader first, as the harder case, and then a follower.
    for index in [leader, (leader + 1) % 3] {
        let name = mesh.nodes[index].name.clone();
        let id = mesh.nodes[index].status_of(&name).unwrap()["id"].clone();
        let status = mesh.nodes[index].stop();
        assert_eq!(status.code(), Some(0), "{}", mesh.nodes[index].log());
        let others: Vec<&Node> = mesh.running().collect();
        for other in &others {
            let peers = || other.skein(&["peers", "-o", "json"]).ok().json();
            until("the others know that it left", || {
                let peers = peers();
                let all = peers["peers"].as_array().unwrap();
                let gone = all.iter().find(|peer| peer["name"] == name.as_str());
                let liveness = &gone.unwrap()["liveness"];
                assert_ne!(liveness, "DOWN", "the node announced that it leaves");
                liveness == "LEFT"
            });
            assert_eq!(other.status_of(&name).unwrap()["state"], "DOWN");
        }
        others[0].skein(&["put", "a", &name]).ok();

        mesh.nodes[index].start();
        mesh.wait_formed();
        until("the node has caught up", || {
            mesh.nodes[index].skein(&["get", "a", "--local"]).stdout == format!("{name}\n")
        });
        assert_eq!(mesh.nodes[index].status_of(&name).unwrap()["id"], id);
    }
    let members = mesh.skein(&["members", "-o", "json"]).ok().json();
    assert_eq!(members["members"].as_array().unwrap().len(), 3);
}

#[test]
fn a_stopping_node_keeps_serving_during_the_drain_delay() {
    real_timeouts();
    const WEB: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
        kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{ respond: { status: 200 } }]\n";
    let mut mesh = Mesh::prepare(1);
    let node = mesh.nodes.remove(0).with(&["--drain-delay", "5s"]);
    mesh.nodes.push(node);
    mesh.nodes[0].start();
    mesh.wait_formed();
    mesh.apply(WEB);
    let node = &mut mesh.nodes[0];
    node.signal(Signal::TERM);
    until("readiness fails", || {
        node.admin("/ready")
            .is_some_and(|ready| ready.status == 503)
    });
    // Config changes are still applied during the delay.
    mesh.apply(&WEB.replace("200", "201"));
    let node = &mut mesh.nodes[0];
    until("the change is applied", || {
        let mut client = Connection::open(node.address(8080)).expect("the node keeps serving");
        client.get("any", "/").expect("a response").status == 201
    });
    assert_eq!(node.wait().code(), Some(0), "the node exits by itself");

    let node = mesh.nodes.remove(0).set("--drain-delay", "1h");
    mesh.nodes.push(node);
    mesh.nodes[0].start();
    mesh.wait_formed();
    let node = &mut mesh.nodes[0];
    node.signal(Signal::TERM);
    until("readiness fails", || {
        node.admin("/ready")
            .is_some_and(|ready| ready.status == 503)
    });
    assert_eq!(
        node.stop().code(),
        Some(1),
        "a second signal stops the node immediately"
    );
}

#[test]
fn a_signal_during_the_start_is_graceful_and_a_second_one_is_not() {
    real_timeouts();
    let mut mesh = Mesh::start(1);
    let node = &mut mesh.nodes[0];
    assert!(node.stop().success());
    // The node reads this file after its proxy has started, so a FIFO holds it at that point.
    let fifo = node.data.join("known-peers");
    mkfifoat(CWD, &fifo, Mode::RWXU).unwrap();
    let start_and_hold = |node: &mut Node| {
        node.start();
        until_some("the node reads the FIFO", || {
            let flags = OFlags::WRONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
            rustix::fs::open(&fifo, flags, Mode::empty()).ok()
        })
    };

    let hold = start_and_hold(node);
    node.signal(Signal::TERM);
    drop(hold);
    assert_eq!(node.wait().code(), Some(0));

    let _hold = start_and_hold(node);
    // Two signals of the same kind could be merged into one.
    node.signal(Signal::INT);
    assert_eq!(node.stop().code(), Some(1));
}

#[test]
fn requests_in_flight_get_the_drain_time_on_shutdown() {
    real_timeouts();
    const CONFIG: &str = "kind: Listener\nname: web\nbind: \":8080\"\nprotocol: http\n---\n\
        kind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes: [{ to: slow }]\n---\n\
        kind: Cluster\nname: slow\nendpoints: [\"UPSTREAM\"]\n";
    let [patient, hasty] = ["1m", "0s"].map(|time| {
        let mut mesh = Mesh::prepare(1);
        let node = mesh.nodes.remove(0).with(&["--drain-time", time]);
        mesh.nodes.push(node);
        mesh.nodes[0].start();
        mesh.wait_formed();
        let slow = TcpListener::bind((mesh.subnet.ip(101), 8000)).unwrap();
        mesh.apply(&CONFIG.replace("UPSTREAM", &slow.local_addr().unwrap().to_string()));
        let mut client = Connection::open(mesh.nodes[0].address(8080)).unwrap();
        client.send(b"GET / HTTP/1.1\r\nhost: any\r\n\r\n").unwrap();
        let (upstream, _) = slow.accept().unwrap();
        (mesh, client, upstream)
    });
    let (mut mesh, mut client, mut upstream) = patient;
    mesh.nodes[0].signal(Signal::TERM);
    // The node without a drain time is stopped later but exits first.
    let (mut other, mut cut, _silent) = hasty;
    assert_eq!(other.nodes[0].stop().code(), Some(0));
    assert_eq!(cut.read_response().unwrap().status, 503);
    upstream
        .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 4\r\n\r\nlate")
        .unwrap();
    assert_eq!(client.read_response().unwrap().body, "late");
    assert_eq!(mesh.nodes[0].wait().code(), Some(0));
}

#[test]
fn root_can_be_given_a_password_after_init() {
    let mesh = crate::harness::SecureMesh::start(1);
    mesh.skein(&["user", "passwd", "root", "--new-password", "secret"])
        .ok();
    let put_with =
        |password| mesh.skein(&["put", "a", "b", "--user", "root", "--password", password]);
    put_with("secret").ok();
    let refused = put_with("wrong").exits(1).stderr;
    assert!(refused.contains("authentication failed"), "{refused}");
}
