//! `skein forward`, from machines that have only a login.

use std::io::{self, ErrorKind, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};

use crate::harness::{Lines, Login, Run, SecureMesh, WAIT_TIMEOUT, real_timeouts, until};

const SERVICES: &str = "\
{kind: Defaults, authorization: {default: deny}}
---
{kind: Service, name: db, protocol: tcp, ports: [15432]}
---
{kind: Service, name: web}
";
const DB: [&str; 3] = ["forward", "db", "0:15432"];

struct Forward {
    address: String,
    _command: Lines,
}

impl Forward {
    fn start(login: &Login, arguments: &[&str]) -> Self {
        let _command = Lines::spawn(login.command().args(arguments));
        let address = _command.next();
        assert!(address.starts_with("127.0.0.1:"), "{address}");
        Self { address, _command }
    }

    /// A connection that has reached the instance.
    fn connect(&self) -> io::Result<TcpStream> {
        let mut stream = TcpStream::connect(&self.address)?;
        stream.set_read_timeout(Some(WAIT_TIMEOUT))?;
        stream.write_all(b"x")?;
        stream.read_exact(&mut [0])?;
        Ok(stream)
    }
}

/// Runs both Services on the last node. They echo, and send `bye` after a half-close.
fn instances(mesh: &SecureMesh) -> [Run; 2] {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
    let port = listener.local_addr().unwrap().port();
    thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            thread::spawn(move || {
                io::copy(&mut &stream, &mut &stream).and_then(|_| stream.write_all(b"bye"))
            });
        }
    });
    mesh.apply(SERVICES);
    ["db", "web"].map(|service| {
        let run = mesh.nodes.last().unwrap().instance(service, port, &[]);
        mesh.wait_instances(service, 1);
        run
    })
}

#[track_caller]
fn assert_reset(mut stream: TcpStream) {
    let end = io::copy(&mut stream, &mut io::sink()).map_err(|error| error.kind());
    assert_eq!(end, Err(ErrorKind::ConnectionReset));
}

#[test]
fn an_admin_reaches_any_port_through_any_server() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(3);
    let (_instances, admin) = (instances(&mesh), mesh.login("admin"));
    admin.skein(&["forward", "none", "0:80"]).exits(4);
    admin.skein(&["forward", "db", "0:80"]).exits(4);
    admin
        .skein(&["forward", "db", "127.0.0.2:0:15432"])
        .exits(2);
    Forward::start(&admin, &["forward", "web", "0:80"])
        .connect()
        .unwrap();

    let endpoints = format!("--endpoints={}", mesh.endpoints());
    let forward = Forward::start(&admin, &["forward", "db", "0:15432", &endpoints]);
    let sent = Vec::from_iter((0..251_u8).cycle().take(3 << 20));

    // A client that does not read is slowed down, and blocks no other.
    let mut stalled = forward.connect().unwrap();
    stalled
        .set_write_timeout(Some(Duration::from_millis(200)))
        .unwrap();
    assert!((0..100).any(|_| stalled.write_all(&sent).is_err()));
    let (stream, mut received) = (forward.connect().unwrap(), Vec::new());
    thread::scope(|scope| {
        scope.spawn(|| {
            (&stream).write_all(&sent).unwrap();
            stream.shutdown(Shutdown::Write).unwrap();
        });
        (&stream).read_to_end(&mut received).unwrap();
    });
    assert!(received.strip_suffix(b"bye") == Some(&sent[..]));

    assert!(mesh.nodes[0].stop().success());
    assert_reset(stalled);
    forward.connect().unwrap();
}

#[test]
fn a_viewer_forwards_only_while_a_policy_names_it() {
    let log = tempfile::NamedTempFile::new().unwrap();
    let flags = ["--audit-log", log.path().to_str().unwrap()];
    let mut mesh = SecureMesh::for_services_with(1, &[], &flags);
    mesh.add_agent(&[]);
    let _instances = instances(&mesh);
    let [ann, namesake] = [&["--label", "name=ann"][..], &[]].map(|flags| {
        let (login, token) = (Login::empty(), mesh.token("viewer", flags));
        login.skein(&["login", &token, "--name", "ann"]).ok();
        login
    });
    let allow = |rule: &str| {
        mesh.apply_opening(&format!(
            "{{kind: Authorization, name: db, allow: [{rule}]}}"
        ));
    };
    assert!(ann.skein(&DB).exits(1).stderr.contains("logins: [ann]"));

    allow("{logins: [ann]}");
    assert!(namesake.skein(&DB).exits(1).stderr.contains("name=ann"));
    namesake.skein(&["logout"]).ok();
    let forward = Forward::start(&ann, &DB);
    let open = forward.connect().unwrap();
    allow("{from: ['*']}");
    assert_reset(open);
    forward.connect().unwrap_err();

    allow("{logins: [ann]}");
    let open = forward.connect().unwrap();
    ann.skein(&["logout"]).ok();
    assert_reset(open);

    for (method, outcome) in [("Check", "denied"), ("Open", "ok"), ("Open", "denied")] {
        let action = format!("Forwarding/{method}");
        let expected = json!([action, outcome, "ann", { "service": "db", "port": 15432 }]);
        until(&format!("the audit log has {expected}"), || {
            let text = std::fs::read_to_string(log.path()).unwrap();
            let mut lines = text.lines().flat_map(serde_json::from_str::<Value>);
            lines.any(|it| {
                json!([it["action"], it["outcome"], it["who"]["name"], it["target"]]) == expected
            })
        });
    }
}
