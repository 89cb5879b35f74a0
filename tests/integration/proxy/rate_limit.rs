//! A mesh-wide rate limit on three real nodes. `tests/system/run rate-limit-accuracy` measures its accuracy.

use crate::harness::{Connection, Mesh, Node, real_timeouts, until};

/// No token is added while the test runs.
const LIMIT: usize = 900;

const CONFIG: &str = r#"
kind: Listener
name: web
bind: ":8080"
protocol: http
---
kind: VirtualHost
name: api
domains: ["*"]
filters:
  - rate_limit: { requests: 900, per: 300d, by: [client_ip, route], scope: mesh }
routes:
  - { match: { path: /other }, respond: { status: 200 } }
  - { respond: { status: 200 } }
"#;

/// Sends `count` requests, and returns how many were admitted.
fn send(node: &Node, path: &str, count: usize) -> usize {
    let mut connection = Connection::open(node.address(8080)).unwrap();
    let statuses = (0..count).map(|_| connection.get("api.test", path).unwrap().status);
    let statuses = statuses.inspect(|status| assert!([200, 429].contains(status), "{status}"));
    statuses.filter(|status| *status == 200).count()
}

/// Polls until the node rejects a request, and returns how many it admitted before.
fn admitted_until_rejected(node: &Node) -> usize {
    let mut admitted = 0;
    until(&format!("{} rejects the client", node.name), || {
        let is_admitted = send(node, "/", 1) == 1;
        admitted += usize::from(is_admitted);
        !is_admitted
    });
    admitted
}

#[test]
fn three_nodes_share_a_limit_and_a_restarted_node_catches_up() {
    real_timeouts();
    let mut mesh = Mesh::start(3);
    mesh.apply(CONFIG);

    // Each node sees only a part of the limit, and together they see all of it.
    for (node, count) in mesh.nodes.iter().zip([500, 300, 100]) {
        assert_eq!(send(node, "/", count), count, "{}", node.name);
    }
    for node in &mesh.nodes {
        let extra = admitted_until_rejected(node);
        assert!(extra < LIMIT / 3, "{} admitted {extra} more", node.name);
        assert_eq!(send(node, "/other", 1), 1);
    }

    mesh.nodes[2].kill();
    assert_eq!(send(&mesh.nodes[0], "/", 1), 0);
    mesh.nodes[2].start();
    mesh.wait_formed();
    let extra = admitted_until_rejected(&mesh.nodes[2]);
    assert!(extra < LIMIT / 3, "the restarted node admitted {extra}");
    assert!(mesh.nodes[0].metric("skein_rate_limit_peer_requests_total") > 0.0);
}
