//! Policy at the receiving node: denials, dry runs, revocation and roll-outs.

use std::io::Read as _;
use std::net::Ipv4Addr;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use crate::harness::{Mesh, SecureMesh, Upstream, until, until_some};

const SERVICES: &str = "\
{kind: Service, name: api}
---
{kind: Service, name: db, protocol: tcp, ports: [15432]}
---
{kind: Service, name: web}
---
{kind: Service, name: batch}
";
const ITEMS: &str = "http://api.skein/v1/items";
/// The pause between two rounds of calls during a roll-out.
const CALL_INTERVAL: Duration = Duration::from_millis(20);

fn authorization(service: &str, fields: &str) -> String {
    format!("{{kind: Authorization, name: {service}, service: {service}, {fields}}}")
}

#[test]
fn a_policy_is_tried_enforced_revoked_and_protected_by_a_roll_out() {
    let mut mesh = SecureMesh::for_services(1);
    mesh.add_agent(&[]);
    mesh.apply(SERVICES);
    let (host, other) = (&mesh.nodes[1], &mesh.nodes[0]);
    let upstream = Upstream::start("api", (Ipv4Addr::LOCALHOST, 0));
    let port = upstream.address.port();
    let _instances = [
        host.instance("api", port, &[]),
        host.instance("db", port, &[]),
    ];
    mesh.wait_instances("api", 1);
    mesh.wait_instances("db", 1);
    let count =
        |name: &str| host.metric(&format!("{name}_total{{caller=\"batch\",service=\"api\""));

    // A dry run only counts.
    let allow = "allow: [{from: [web], methods: [GET], path_prefix: /v1}]";
    mesh.apply(&authorization("api", &format!("dry_run: true, {allow}")));
    let batch = other.connect_as("batch", other.service_proxy());
    assert_eq!(batch.request("GET", ITEMS, &[]).status, 200);
    assert_eq!(count("service_calls_would_deny"), 1.0);

    // The policy applies to a connection that is already open, and denials eject no instance.
    mesh.apply(&authorization("api", allow));
    for _ in 0..20 {
        assert_eq!(batch.request("GET", ITEMS, &[]).status, 403);
    }
    assert_eq!(
        (count("service_calls_denied"), upstream.requests()),
        (20.0, 1)
    );
    assert_eq!(other.call("web", "GET", ITEMS).status, 200);
    assert_eq!(host.call("batch", "GET", ITEMS).status, 403);
    until("`skein errors` names the caller and the rule", || {
        let errors = mesh
            .skein(&["errors", "--status", "403", "-o", "json"])
            .json();
        errors["requests"].as_array().unwrap().iter().any(|row| {
            row["caller"] == "batch"
                && row["reason"]
                    .as_str()
                    .unwrap()
                    .contains("Authorization/api")
        })
    });

    // A revoked permission ends an open TCP connection. The instance happens to speak HTTP.
    let mut tunnel = other.connect_as("web", other.service_proxy());
    let mut connection = tunnel.http();
    let connect = b"CONNECT db.skein:15432 HTTP/1.1\r\nhost: db.skein:15432\r\n\r\n";
    connection.send(connect).unwrap();
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        tunnel.stream.read_exact(&mut byte).unwrap();
        head.extend(byte);
    }
    assert_eq!(connection.get("db", "/").unwrap().status, 200);
    mesh.apply(&authorization("db", "allow: [{from: [batch]}]"));
    let end = tunnel.stream.read(&mut [0]).map_err(|error| error.kind());
    assert_eq!(end, Err(std::io::ErrorKind::ConnectionReset));

    let _second = other.instance("api", port, &[]);
    mesh.wait_instances("api", 2);
    a_policy_that_locks_out_a_caller_is_reverted(&mesh);
}

fn a_policy_that_locks_out_a_caller_is_reverted(mesh: &Mesh) {
    mesh.apply("{kind: Defaults, traffic_sample: false}");
    let callers = mesh
        .nodes
        .iter()
        .map(|node| node.connect_as("web", node.service_proxy()));
    let callers: Vec<_> = callers.collect();
    std::thread::scope(|scope| {
        let (_stop, stopped) = mpsc::channel::<()>();
        let callers = &callers;
        scope.spawn(move || {
            while stopped.recv_timeout(CALL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                for caller in callers {
                    caller.request("GET", ITEMS, &[]);
                }
            }
        });
        let mistake = authorization("api", "allow: [{from: [web], path_prefix: /v2}]");
        mesh.try_apply(&mistake, &["--rollout"]).exits(1);
    });
    let reverted = until_some("the roll-out is reverted", || {
        let status = mesh.skein(&["rollout", "status", "-o", "json"]).json();
        (status["rollout"]["state"] == "reverted").then_some(status)
    });
    assert!(
        reverted["rollout"]["reason"]
            .as_str()
            .unwrap()
            .contains("were denied"),
        "{reverted}"
    );
    mesh.wait_synced();
    assert_eq!(callers[0].request("GET", ITEMS, &[]).status, 200);
}
