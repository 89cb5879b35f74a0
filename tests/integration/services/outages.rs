//! Calls between services while the store is down, and across restarts of nodes.

use std::net::Ipv4Addr;

use super::discovery::instances;
use crate::harness::{Node, SecureMesh, Upstream, real_timeouts, until};

const CONFIG: &str = "kind: Service\nname: web\n---\n\
                      kind: Service\nname: api\nprobe: { http: /healthz, every: 100ms }\n";
const URL: &str = "http://api.skein/";

fn has_saved(node: &Node, upstream: &Upstream) -> bool {
    let saved = std::fs::read_to_string(node.data.join("last-known-endpoints.json"));
    saved.is_ok_and(|saved| saved.contains(&upstream.address.to_string()))
}

#[test]
fn calls_health_and_restarts_work_without_the_store() {
    real_timeouts();
    let mut mesh = SecureMesh::for_services(1);
    let (near, far) = (mesh.add_agent(&[]), mesh.add_agent(&[]));
    mesh.apply(CONFIG);
    let [a, b] = ["a", "b"].map(|name| Upstream::start(name, (Ipv4Addr::LOCALHOST, 0)));
    let _b = mesh.nodes[far].instance("api", b.address.port(), &[]);
    let _a = mesh.nodes[near].instance("api", a.address.port(), &[]);
    mesh.wait_instances("api", 2);
    assert_eq!(mesh.nodes[near].call("web", "GET", URL).status, 200);
    until("the instance is on disk", || {
        has_saved(&mesh.nodes[far], &b)
    });

    mesh.nodes[0].kill();
    a.fail_health_checks();
    mesh.wait_instances("api", 1);
    let responder = |mesh: &SecureMesh| mesh.nodes[near].call("web", "GET", URL).body;
    let caller = mesh.nodes[near].connect_as("web", mesh.nodes[near].service_proxy());
    until("only the healthy instance responds", || {
        (0..30).all(|_| caller.request("GET", URL, &[]).body == "b / 0\n")
    });

    mesh.nodes[far].stop();
    assert_ne!(responder(&mesh), "b / 0\n");
    mesh.nodes[far].start();
    until("the restarted node serves", || {
        responder(&mesh) == "b / 0\n"
    });

    mesh.nodes[0].start();
    mesh.wait_formed();
    let states = |mesh: &SecureMesh| {
        let instances = instances(mesh, "api").into_iter();
        Vec::from_iter(instances.map(|it| it["state"].clone()))
    };
    until("both are still registered", || {
        states(&mesh) == ["unhealthy", "healthy"]
    });
    mesh.nodes[far].stop();
    until("the node is down", || {
        states(&mesh) == ["unhealthy", "node_down"]
    });
}
