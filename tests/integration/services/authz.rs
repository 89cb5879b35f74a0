//! From observed calls to an enforced policy, with `skein authz` and the `services` view.

use serde_json::Value;

use crate::harness::{SecureMesh, Upstream, until_some};

const SERVICES: &str = "\
{kind: Service, name: api}
---
{kind: Service, name: web}
---
{kind: Service, namespace: ops, name: cron}
";

#[test]
fn a_suggested_policy_allows_the_observed_calls_and_check_agrees_with_the_node() {
    let mesh = SecureMesh::for_services(1);
    let node = &mesh.nodes[0];
    mesh.apply(SERVICES);
    mesh.skein(&["authz", "suggest"]).exits(4);
    let upstream = Upstream::start("api", ([127, 0, 0, 1], 0));
    let _instance = node.instance("api", upstream.address.port(), &[]);
    node.call_until("web", "http://api.skein/v1/items", 200);
    node.call_until("ops/cron", "http://api.skein/jobs", 200);

    let suggest = |flags: &[&str]| {
        until_some("both callers are observed", || {
            let printed = mesh.skein(&[&["authz", "suggest", "api"], flags].concat());
            Some(printed.stdout).filter(|it| it.contains("web") && it.contains("ops/cron"))
        })
    };
    let (dry_run, enforced) = (suggest(&["--dry-run"]), suggest(&[]));
    let check = |caller, method, path| {
        mesh.skein(&["authz", "check", caller, "api", method, path, "-o", "json"])
    };
    mesh.apply(&dry_run);
    let result = check("web", "GET", "/jobs").ok().json();
    let denial = "Authorization/api-observed: no allow rule matches";
    assert_eq!(result["would_deny"]["reason"], denial);
    assert_eq!(node.call("web", "GET", "http://api.skein/jobs").status, 200);

    mesh.apply(&enforced);
    for (caller, method, path, status, exit_code) in [
        ("web", "GET", "/v1/other", 200, 0),
        ("ops/cron", "GET", "/jobs", 200, 0),
        ("web", "GET", "/jobs", 403, 3),
        ("web", "DELETE", "/v1/items", 403, 3),
    ] {
        let response = node.call(caller, method, &format!("http://api.skein{path}"));
        assert_eq!(response.status, status, "{caller} {method} {path}");
        check(caller, method, path).exits(exit_code);
    }

    let call = until_some("the view counts both denials", || {
        let response = node.admin("/ui/api/services?show=denied")?;
        let view: Value = serde_json::from_str(&response.body).ok()?;
        Some(view["calls"][0].clone()).filter(|call| call["denied"] == 2)
    });
    assert_eq!(call["caller"], "web");
    assert_eq!(call["would_deny"], 1);
    assert_eq!(call["denied_by"], denial);
}

#[test]
fn the_last_service_cannot_be_deleted_while_its_routes_would_reach_the_edge() {
    let mesh = SecureMesh::for_services(1);
    let host = "{kind: Cluster, name: old, endpoints: ['127.0.0.1:9']}\n---
{kind: VirtualHost, name: api, domains: [api.skein], routes: [{to: old}]}";
    let refused = mesh.try_apply(host, &[]).exits(3);
    assert!(refused.stderr.contains("add its Service first"));
    mesh.apply("{kind: Service, name: api}");
    let applied = mesh.apply(host);
    assert!(
        applied
            .stdout
            .contains("no Authorization or Segment applies")
    );

    let refused = mesh.skein(&["config", "delete", "Service/api"]).exits(3);
    assert!(refused.stderr.contains("before the last Service"));
    mesh.skein(&["config", "delete", "VirtualHost/api"]).ok();
    mesh.skein(&["config", "delete", "Service/api"]).ok();
}
