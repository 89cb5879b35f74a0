//! `skein run` on real nodes: identities of processes, draining, and restarts.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpListener};
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::atomic::{AtomicBool, Ordering};

use crate::harness::{Caller, CommandOutput, Run, SecureMesh, Upstream, get, real_timeouts, until};

const CONFIG: &str = "\
kind: Service\nname: api\n---\nkind: Service\nname: web\n---\nkind: Service\nname: batch\n---\n\
kind: Authorization\nname: api\nservice: api\nallow: [{ from: [web] }]\n";
const URL: &str = "http://api.skein/";
const UPGRADE: &str = "connection: upgrade\r\nupgrade: chat\r\n";

fn status(caller: &Caller) -> u16 {
    caller.request("GET", URL, &[]).status
}

#[test]
fn each_process_has_the_identity_of_its_own_run() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let node = &mesh.nodes[0];
    let _api = node.instance("api", upstream.address.port(), &[]);
    node.call_until("web", URL, 200);

    // Both belong to one user, and so does this process.
    let proxy = node.service_proxy();
    let (web, batch) = (
        node.connect_as("web", proxy),
        node.connect_as("batch", proxy),
    );
    assert_eq!((status(&web), status(&batch)), (200, 403));
    let anonymous = get(proxy, "api.skein", URL).unwrap();
    assert_eq!(anonymous.status, 403);
    assert!(anonymous.body.contains("skein run"), "{}", anonymous.body);

    let unknown = node.run(&["other", "--", "true"]).output().unwrap();
    CommandOutput::from(unknown).exits(4);

    // The instance returns without a restart of its command.
    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    let node = &mesh.nodes[0];
    until("the node is back", || node.status().is_some());
    node.call_until("web", URL, 200);

    let mut web = node.connect_as("web", proxy);
    assert_eq!(status(&web), 200);
    mesh.apply("kind: Service\nname: web\nnodes: [elsewhere]\n");
    let closed = web.stream.read(&mut [0]).map_err(|error| error.kind());
    assert!(
        matches!(closed, Ok(0) | Err(std::io::ErrorKind::ConnectionReset)),
        "{closed:?}"
    );
    let refused = node.run(&["web", "--", "true"]).output().unwrap();
    CommandOutput::from(refused).exits(3);
}

#[test]
fn instances_stop_without_a_failed_call() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let node = &mesh.nodes[0];
    let mut first = Upstream::start("first", (Ipv4Addr::LOCALHOST, 0));
    let second = Upstream::start("second", (Ipv4Addr::LOCALHOST, 0));
    let mut draining = node.instance("api", first.address.port(), &[]);
    let killed = node.instance("api", second.address.port(), &[]);
    mesh.wait_instances("api", 2);

    let web = node.connect_as("web", node.service_proxy());
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            until("the first instance serves", || first.requests() > 0);
            draining.stop();
            first.die();
            is_done.store(true, Ordering::Relaxed);
        });
        until("the first instance has stopped", || {
            // A POST is not repeated after it has been delivered.
            let response = web.request("POST", URL, &["content-length: 0"]);
            assert_eq!(response.status, 200, "{}", response.body);
            is_done.load(Ordering::Relaxed)
        });
    });
    mesh.wait_instances("api", 1);
    drop(killed);
    mesh.wait_instances("api", 0);
}

#[test]
fn a_drain_waits_for_a_request_in_flight_on_a_unix_socket() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let node = &mesh.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let mut run = Run::start(node.run(&["api", "--unix", path.to_str().unwrap()]));
    let listener = UnixListener::bind(&path).unwrap();
    mesh.wait_instances("api", 1);

    let web = node.connect_as("web", node.service_proxy());
    std::thread::scope(|scope| {
        let call = scope.spawn(|| status(&web));
        // Probes connect without sending anything.
        let mut connections = listener.incoming().map(Result::unwrap);
        let has_request = |mut stream: &UnixStream| stream.read(&mut [0; 4096]).unwrap() > 0;
        let mut request = connections.find(|stream| has_request(stream)).unwrap();
        let stopping = scope.spawn(|| run.stop());
        mesh.wait_instances("api", 0);
        assert!(!stopping.is_finished());
        request
            .write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n")
            .unwrap();
        assert_eq!(call.join().unwrap(), 200);
    });
}

/// Sends a request with these header lines, and returns the instance's end of it.
fn deliver(service: &str, caller: &Caller, headers: &str, listener: &UnixListener) -> UnixStream {
    let head =
        format!("GET http://{service}.skein/ HTTP/1.1\r\nhost: {service}.skein\r\n{headers}\r\n");
    (&caller.stream).write_all(head.as_bytes()).unwrap();
    let mut connections = listener.incoming().map(Result::unwrap);
    let has_request = |mut stream: &UnixStream| stream.read(&mut [0; 4096]).unwrap() > 0;
    connections.find(|stream| has_request(stream)).unwrap()
}

#[test]
fn streams_delay_a_stop_only_while_another_instance_serves() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let node = &mesh.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let flags = [
        "api",
        "--drain-timeout=1h",
        "--unix",
        path.to_str().unwrap(),
    ];
    let mut run = Run::start(node.run(&flags));
    let listener = UnixListener::bind(&path).unwrap();
    mesh.wait_instances("api", 1);

    let open = |headers, response: &str| {
        let caller = node.connect_as("web", node.service_proxy());
        let mut served = deliver("api", &caller, headers, &listener);
        write!(served, "HTTP/1.1 {response}\r\n").unwrap();
        assert!((&caller.stream).read(&mut [0; 4096]).unwrap() > 0);
        (caller, served)
    };
    let _tunnel = open(UPGRADE, &format!("101 Switching Protocols\r\n{UPGRADE}"));
    let _events = open("", "200 OK\r\ncontent-type: text/event-stream\r\n");
    let other = Upstream::start("other", (Ipv4Addr::LOCALHOST, 0));
    let mut second = node.instance("api", other.address.port(), &[]);
    mesh.wait_instances("api", 2);

    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| run.stop());
        mesh.wait_instances("api", 1);
        // Each of these drains takes at least a quarter of a second, so they outlast the grace.
        for _ in 0..6 {
            let mut third = node.instance("batch", other.address.port(), &[]);
            mesh.wait_instances("batch", 1);
            third.stop();
        }
        assert!(!stopping.is_finished());
        second.stop();
    });
}

#[test]
fn the_only_instance_gives_an_event_stream_time_to_end() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let node = &mesh.nodes[0];
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let mut run = Run::start(node.run(&["api", "--unix", path.to_str().unwrap()]));
    let listener = UnixListener::bind(&path).unwrap();
    mesh.wait_instances("api", 1);
    let caller = node.connect_as("web", node.service_proxy());
    let mut served = deliver("api", &caller, "connection: close\r\n", &listener);
    let head = b"HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\n\r\ndata: first\n\n";
    served.write_all(head).unwrap();
    assert!((&caller.stream).read(&mut [0; 4096]).unwrap() > 0);

    // Another Service has only a tunnel. It begins to drain later, and stops first.
    let other_path = dir.path().join("batch.sock");
    mesh.apply("kind: Authorization\nname: batch\nservice: batch\nallow: [{ from: [web] }]\n");
    let mut other = Run::start(node.run(&["batch", "--unix", other_path.to_str().unwrap()]));
    let other_listener = UnixListener::bind(&other_path).unwrap();
    mesh.wait_instances("batch", 1);
    let tunnel = node.connect_as("web", node.service_proxy());
    let mut upgraded = deliver("batch", &tunnel, UPGRADE, &other_listener);
    write!(
        upgraded,
        "HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n"
    )
    .unwrap();
    assert!((&tunnel.stream).read(&mut [0; 4096]).unwrap() > 0);

    std::thread::scope(|scope| {
        let stopping = scope.spawn(|| run.stop());
        other.stop();
        assert!(!stopping.is_finished());
        mesh.wait_instances("api", 1);
        served.write_all(b"data: last\n\n").unwrap();
        drop(served);
        let rest = std::io::read_to_string(&caller.stream).unwrap();
        assert!(rest.contains("data: last"), "{rest}");
    });
}

#[test]
fn an_instance_follows_the_socket_that_its_command_listens_on() {
    let mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let node = &mesh.nodes[0];

    // Of two commands that name one port, only the one that holds it is registered.
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port().to_string();
    let _mistaken = Run::start(node.run(&["web", "--port", &port]));
    let mut holder = node.run(&["batch", "--port", &port]);
    holder.stdout(OwnedFd::from(listener));
    let _holder = Run::start(holder);
    mesh.wait_instances("batch", 1);

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("api.sock");
    let _api = Run::start(node.run(&["api", "--unix", path.to_str().unwrap()]));
    let web = node.connect_as("web", node.service_proxy());
    for name in ["old", "new"] {
        let listener = UnixListener::bind(&path).unwrap();
        std::thread::spawn(move || {
            let head = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 3\r\n\r\n";
            for mut stream in listener.incoming().map_while(Result::ok) {
                if stream.read(&mut [0; 4096]).is_ok_and(|length| length > 0) {
                    let _ = write!(stream, "{head}{name}");
                }
            }
        });
        until(&format!("the {name} socket serves"), || {
            node.call("web", "GET", URL).body == name
        });
        std::fs::remove_file(&path).unwrap();
    }
    assert_eq!(web.request("GET", "http://web.skein/", &[]).status, 503);
}

#[test]
fn a_new_command_that_other_machines_can_reach_past_a_policy_is_stopped() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    mesh.apply(CONFIG);
    let servers = [(); 2].map(|()| Upstream::start("open", (Ipv4Addr::UNSPECIFIED, 0)));
    let [first, second] = servers.each_ref().map(|it| it.address.port());
    let node = &mesh.nodes[0];
    let mut command = node.run(&["api", "--any-process", "--port", &first.to_string()]);
    let stopped = command.args(["--", "sleep", "600"]).output().unwrap();
    let refusal = CommandOutput::from(stopped).exits(3).stderr;
    assert!(refusal.contains("--allow-exposed"), "{refusal}");
    assert!(!refusal.contains("registered as"), "{refusal}");
    let _allowed = node.instance("api", first, &["--allow-exposed"]);
    mesh.wait_instances("api", 1);

    // A running instance outlasts a new policy, and then a restart of its node.
    let policy =
        "{kind: Authorization, name: web, service: web, allow: [from: [batch]], dry_run: X}";
    mesh.apply(&policy.replace('X', "true"));
    let _running = node.instance("web", second, &[]);
    node.call_until("batch", "http://web.skein/", 200);
    mesh.apply(&policy.replace('X', "false"));
    mesh.nodes[0].kill();
    mesh.nodes[0].start();
    let node = &mesh.nodes[0];
    until("the node is back", || node.status().is_some());
    node.call_until("batch", "http://web.skein/", 200);
}

#[test]
fn root_takes_no_settings_from_a_team_unless_it_says_which() {
    let mesh = SecureMesh::for_services(1);
    let config = "[{kind: Service, name: api}, {kind: Settings, name: api, env: {A: b}}]";
    mesh.try_apply(config, &["--namespace=shop", "--wait"]).ok();
    let run = |flags: &[&str]| {
        let mut command = mesh.nodes[0].run(&[&["shop/api"], flags].concat());
        CommandOutput::from(command.args(["--", "printenv", "A"]).output().unwrap())
    };
    assert_eq!(run(&["--settings-env=A"]).ok().stdout, "b\n");
    let is_root = rustix::process::geteuid().is_root();
    let plain = run(&[]).exits(if is_root { 3 } else { 0 });
    assert_eq!(plain.stderr.contains("--user"), is_root);
}
