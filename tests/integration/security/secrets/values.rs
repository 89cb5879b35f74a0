//! The values of Secrets reach upstreams and collectors from servers and agents, and nothing else.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{PLAIN, files, forms, holds};
use crate::harness::{Mesh, SecureMesh, get, real_timeouts, until};

const FIRST: &str = "first-4f6c1d0b9a7e";
const SECOND: &str = "second-83be52c7a1d9";

/// An upstream and collector that responds with the request, and keeps all requests.
fn recorder() -> (SocketAddr, Arc<Mutex<String>>) {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let (address, seen) = (
        listener.local_addr().expect("bound"),
        Arc::<Mutex<String>>::default(),
    );
    let requests = Arc::clone(&seen);
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let (mut head, mut byte) = (String::new(), [0]);
            while !head.ends_with("\r\n\r\n") && stream.read_exact(&mut byte).is_ok() {
                head.push(byte[0].into());
            }
            requests.lock().push_str(&head);
            let body = if head.starts_with("GET") {
                head.as_str()
            } else {
                ""
            };
            let start = "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length";
            let _ = write!(stream, "{start}: {}\r\n\r\n{body}", body.len());
        }
    });
    (address, seen)
}

fn config(upstream: SocketAddr) -> String {
    format!(
        "- {{kind: Listener, name: web, bind: ':{PLAIN}', protocol: http}}
- {{kind: VirtualHost, name: web, domains: ['*'], routes: [{{to: web, headers: {{request: {{set:
    {{authorization: {{secret: db, key: token, prefix: 'Bearer '}}}}}}}}}}]}}
- {{kind: Cluster, name: web, endpoints: ['{upstream}']}}
- {{kind: Defaults, access_log: json,
    tracing: {{otlp: 'http://{upstream}', headers: {{x-key: {{secret: db, key: token}}}}}}}}"
    )
}

fn wait_until_sent(mesh: &Mesh, token: &str) {
    for node in &mesh.nodes {
        until("the upstream gets the token", || {
            let response = get(node.address(PLAIN), "a", "/");
            response.is_ok_and(|it| {
                it.body
                    .contains(&format!("authorization: Bearer {token}\r\n"))
            })
        });
    }
}

#[test]
fn values_are_used_changed_resealed_and_restored_without_a_leak() {
    real_timeouts();
    let mut mesh = SecureMesh::start(1);
    let agent = mesh.add_agent(&[]);
    let (upstream, requests) = recorder();
    let create = |key: &str, value: &str| {
        let command = ["secret", "create", "db", "--merge", "--from-file", key];
        mesh.skein_with_input(&command, value.as_bytes())
    };
    let run = |arguments: &[&str]| mesh.skein(arguments).ok().stdout;
    let mut shown = create("token=-", &format!("{FIRST}\r\n")).ok().stdout;
    mesh.apply(&config(upstream));
    wait_until_sent(&mesh, FIRST);
    create("token=-", "two\nlines").exits(3);
    create("token=-", "").exits(3);
    shown += &create("token=-", SECOND).ok().stdout;
    until("the collector gets the token", || {
        wait_until_sent(&mesh, SECOND);
        requests.lock().contains(&format!("x-key: {SECOND}\r\n"))
    });

    // A writer learns that a value is the stored one, but never sees it.
    let plain = format!("{{kind: Secret, name: db, values: {{token: {SECOND}}}}}");
    let guess = mesh.try_apply(&plain, &["--dry-run"]).ok().stdout;
    assert!(guess.contains("1 unchanged"), "{guess}");
    assert!(mesh.apply(&plain).stdout.contains("1 unchanged"));
    shown += &guess;
    shown += &mesh
        .skein_with_input(&["config", "diff", "-f", "-"], plain.as_bytes())
        .stdout;
    let exported = run(&["config", "get", "secret", "db", "-o", "yaml"]);
    run(&["put", "/skein/config/default/Secret/db", &plain]);
    let moved = mesh.try_apply(&exported.replace("name: db", "name: other"), &[]);
    assert!(moved.exits(3).stderr.contains("for another Secret or key"));
    let moved = exported.replace("namespace: default\n", "");
    let moved = mesh.try_apply(&moved, &["--namespace", "prod"]);
    assert!(moved.exits(3).stderr.contains("bound to its namespace"));

    // Neither the put nor the rotation is a version, so the rollback undoes the second value.
    run(&["secret", "rotate-key"]);
    assert!(mesh.apply(&exported).stdout.contains("1 unchanged"));
    shown += &run(&["config", "rollback", "--yes"]);
    wait_until_sent(&mesh, FIRST);
    create("other=-", "\0").ok();
    shown += &run(&["explain", &format!("http://a:{PLAIN}/")]);
    assert!(shown.contains("Bearer <token of Secret/db>"), "{shown}");

    mesh.nodes[agent].stop();
    mesh.nodes[agent].start();
    wait_until_sent(&mesh, FIRST);
    let tokens = [forms(FIRST), forms(SECOND)].concat();
    assert!(!holds(&(shown + &exported), &tokens));
    for node in &mesh.nodes {
        assert!(!holds(&(node.log() + &node.access_log()), &tokens));
        for path in files(&node.data) {
            let bytes = std::fs::read(&path).unwrap_or_default();
            assert!(
                !holds(&String::from_utf8_lossy(&bytes), &tokens),
                "{}",
                path.display()
            );
        }
    }
}
