//! Named ports from the caller to the instance, and the boundary between namespaces.

use std::net::Ipv4Addr;

use crate::harness::{SecureMesh, Upstream};

const CONFIG: &str = "
{kind: Service, name: web}
---
{kind: Service, name: ops}
---
{kind: Service, name: api, probe: {tcp: false}, ports: [80, {name: admin, port: 9000},
 {name: private, port: 9100, target: PRIVATE}]}
---
{kind: Authorization, name: api, service: api, allow: [{from: [ops]}, {from: [web], ports: [80]}]}
---
{kind: Service, name: fixed, ports: [{name: web, port: 80}, {name: admin, port: 9000, target: ADMIN}],
 instances: [{address: '127.0.0.1:MAIN'}]}
---
{kind: Service, namespace: other, name: alias}
---
{kind: Cluster, namespace: other, name: direct, endpoints: ['127.0.0.1:ADMIN']}
---
{kind: VirtualHost, namespace: other, name: alias, domains: [alias.other.skein], routes: [
 {match: {path: /cluster}, to: direct},
 {filters: [{ext_authz: {url: 'http://127.0.0.1:ADMIN', timeout: 30s}}], respond: {status: 200}}]}
";

#[test]
fn each_port_has_its_own_target_and_policy_and_other_namespaces_cannot_dial_it() {
    let mesh = SecureMesh::for_services(1);
    let node = &mesh.nodes[0];
    let upstreams =
        ["main", "admin", "private"].map(|it| Upstream::start(it, (Ipv4Addr::LOCALHOST, 0)));
    let [main, admin, private] = upstreams.each_ref().map(|it| it.address.port());
    let ports = [("MAIN", main), ("ADMIN", admin), ("PRIVATE", private)];
    mesh.apply(&ports.iter().fold(CONFIG.to_owned(), |text, (name, port)| {
        text.replace(name, &port.to_string())
    }));
    let _api = node.instance(
        "api",
        main,
        &["--port", &format!("admin={admin}"), "--name", "one"],
    );
    for cluster in ["api", "api:admin", "fixed", "fixed:admin"] {
        mesh.wait_instances(cluster, 1);
    }

    for (caller, url, status, requests) in [
        ("web", "api.skein/", 200, [1, 0, 0]),
        ("ops", "api.skein:9000/", 200, [1, 1, 0]),
        ("web", "api.skein:9000/", 403, [1, 1, 0]),
        ("ops", "api.skein:9100/", 503, [1, 1, 0]),
        ("web", "fixed.skein/", 200, [2, 1, 0]),
        ("web", "fixed.skein:9000/", 200, [2, 2, 0]),
        ("web", "alias.other.skein/cluster", 503, [2, 2, 0]),
        ("web", "alias.other.skein/filter", 403, [2, 2, 0]),
    ] {
        node.call_until(caller, &format!("http://{url}"), status);
        assert_eq!(
            upstreams.each_ref().map(|it| it.requests()),
            requests,
            "{url}"
        );
    }
    let listed = mesh.skein(&["services", "api", "-o", "json"]).json();
    let instance = &listed["services"][0]["instances"][0];
    assert_eq!(instance["name"], "one");
    assert_eq!(instance["ports"][1], format!("admin={admin}"));
}
