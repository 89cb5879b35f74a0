//! What an operator sees when nodes come and go: readiness, the log, and `skein status`.

use std::io::Write as _;
use std::net::{TcpListener, TcpStream};

use crate::harness::{Authority, Mesh, Node, Writers, real_timeouts, until};

fn ready(node: &Node) -> Option<u16> {
    node.admin("/ready").map(|response| response.status)
}

#[test]
fn a_listener_that_never_opened_fails_readiness_and_opens_while_the_store_is_busy() {
    // The other node serves the listener.
    let mesh = Mesh::start(2);
    let node = &mesh.nodes[0];
    let writers = Writers::start(&mesh);
    let taken = [8080, 8081].map(|port| TcpListener::bind(node.address(port)).unwrap());
    let listener = |port| format!("{{kind: Listener, name: web, bind: ':{port}', protocol: http}}");
    mesh.try_apply(&listener(8080), &[]).ok();
    until("the listener is named", || {
        node.admin("/ready").unwrap().body.contains("listener web")
    });
    assert_eq!(ready(node), Some(503));

    let [first, _second] = taken;
    drop(first);
    until("the listener opens", || ready(node) == Some(200));

    // The listener fails to move, and keeps serving on its old port.
    assert_ne!(mesh.try_apply(&listener(8081), &["--wait"]).code, 0);
    assert_eq!(ready(node), Some(200));
    writers.wait_for(1);
}

#[test]
fn listeners_that_fail_on_every_node_leave_them_ready_also_after_a_restart() {
    real_timeouts();
    let mut mesh = Mesh::start(2);
    // Each node can open only the listener that the other cannot.
    let listeners = mesh.nodes.iter().map(|node| {
        let (name, port) = (&node.name, 8080 + u16::from(node.name == "n2"));
        let text = format!("{{kind: Listener, name: {name}, bind: ':{port}', protocol: http}}");
        (text, TcpListener::bind(node.address(port)).unwrap())
    });
    let (listeners, _taken): (Vec<_>, Vec<_>) = listeners.unzip();
    mesh.try_apply(&listeners.join("\n---\n"), &[]).ok();
    let check = |mesh: &Mesh| {
        for node in &mesh.nodes {
            until("the node sees both failures", || {
                ["n1", "n2"].iter().all(|name| {
                    node.status_of(name)
                        .is_some_and(|it| it["state"] == "REFUSED")
                })
            });
            assert_eq!(ready(node), Some(200));
            assert_eq!(node.metric("skein_listeners_failed "), 1.0);
            assert!(node.has_logged(&["a listener is not open", "in use"]));
        }
    };
    check(&mesh);
    mesh.nodes.iter_mut().for_each(Node::kill);
    mesh.nodes.iter_mut().for_each(Node::start);
    check(&mesh);
}

#[test]
fn listeners_leave_file_descriptors_for_the_admin_port() {
    let mut mesh = Mesh::prepare(1);
    mesh.nodes[0].start_after("ulimit -n 256");
    mesh.wait_formed();
    let listener =
        |port| format!("{{kind: Listener, name: l{port}, bind: ':{port}', protocol: http}}");
    let listeners: Vec<_> = (8000..8256).map(listener).collect();
    mesh.try_apply(&listeners.join("\n---\n"), &[]).ok();
    let node = &mesh.nodes[0];
    until("some listeners fail", || {
        node.metric("skein_listeners_failed ") > 0.0
    });
    let _idle = [(); 16].map(|()| TcpStream::connect(node.address(2379)).unwrap());
    node.skein(&["put", "a", "b"]).ok();
    assert_eq!(ready(node), Some(200));
}

#[test]
fn an_empty_store_reports_a_size_that_etcdctl_can_divide_by() {
    let mesh = Mesh::start(1);
    let request = "POST /v3/maintenance/status HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
                   content-length: 2\r\n\r\n{}";
    let mut stream = TcpStream::connect(mesh.nodes[0].address(2379)).unwrap();
    stream.write_all(request.as_bytes()).unwrap();
    let status = std::io::read_to_string(stream).unwrap();
    assert!(status.contains(r#""dbSize":"1""#), "{status}");
}

#[test]
fn a_node_that_joins_opens_a_listener_whose_secret_exists() {
    let mut mesh = Mesh::start(1);
    let pair = Authority::new(mesh.dir.path(), "ca").issue("site", &[mesh.nodes[0].ip]);
    mesh.apply(&format!(
        "{}\n---\n{{kind: Listener, name: web, bind: ':8443', protocol: http, tls: {{certificates: [site]}}}}",
        pair.secret("site")
    ));
    let _writers = Writers::start(&mesh);
    let key = mesh.dir.path().join("gossip.key");
    let mut joiner = Node::new("n2", mesh.subnet.ip(2).into(), mesh.dir.path())
        .with(&["--join", &format!("{}:7946", mesh.nodes[0].ip)])
        .with(&["--gossip-key-file", key.to_str().unwrap()]);
    joiner.start();
    until("the new node is ready", || ready(&joiner) == Some(200));
    TcpStream::connect(joiner.address(8443)).expect("ready means listening");
    mesh.nodes.push(joiner);
    mesh.wait_synced();
}

#[test]
fn a_server_without_descriptors_blames_no_other() {
    use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

    let mesh = Mesh::start(3);
    let problems = || {
        let report = mesh.nodes[1].skein(&["doctor", "-o", "json"]).json();
        report["problems"].as_array().unwrap().clone()
    };
    // This opens the connection that fetches the reports.
    problems();
    let none = Rlimit {
        current: Some(3),
        ..getrlimit(Resource::Nofile)
    };
    let pid = Pid::from_raw(mesh.nodes[0].pid().try_into().unwrap());
    prlimit(pid, Resource::Nofile, none).unwrap();
    until("doctor finds the lack of descriptors", || {
        let problems = problems();
        for problem in &problems {
            assert!(!problem.to_string().contains("os error 24"), "{problem}");
        }
        problems.iter().any(|it| it["code"] == "descriptors-low")
    });
}
