//! The rules of the edge do not apply to calls between services.

use testkit::eventually;

use crate::harness::Backend;
use crate::support::Mesh;

const STRICT_EDGE: &str = "---\n{ kind: Defaults, max_head_size: 1KiB, trusted_hops: 1 }\n";

const GUARDED: &str = "---
kind: VirtualHost
name: api
domains: [api.skein]
routes:
  - { match: { path_prefix: /hidden }, respond: { status: 404 } }
  - to: [{ service: api, subset: { version: v1 } }]
    mirror: [{ service: api, subset: { version: v2 } }]
---
kind: Authorization
name: api
service: api
allow: [{ from: [web] }]
deny: [{ path_prefix: /admin }]
";

#[tokio::test]
async fn a_call_arrives_as_it_was_sent() {
    let (mut mesh, api) = (
        Mesh::start(STRICT_EDGE).await,
        Backend::with_body("ok").await,
    );
    mesh.register("api", &[&api]).await;
    let line = "GET /queues/%2f/é/100%?q=\"é\" HTTP/1.1";
    let fields = String::from_iter((0..997).map(|index| format!("x-{index}: {index:0>80}\r\n")));
    let forwarded = "x-forwarded-proto: https\r\nx-forwarded-for: 192.0.2.7";
    let mut client = mesh.dial("api").await;
    client
        .send(&format!(
            "{line}\r\nhost: api\r\n{forwarded}\r\n{fields}\r\n"
        ))
        .await;
    assert_eq!(client.response().await.text(), "ok");
    assert_eq!(mesh.get("http://api.skein/").await.text(), "ok");

    let seen = api.seen();
    assert_eq!(seen[0].head.lines().next(), Some(line));
    assert!(seen[0].head.contains(&fields));
    assert_eq!(seen[0].header("x-forwarded-proto"), ["https"]);
    assert_eq!(seen[0].header("x-forwarded-for"), ["192.0.2.7"]);
    assert!(seen[1].header("x-forwarded-for").is_empty());
}

#[tokio::test]
async fn an_escaped_slash_evades_no_rule_and_a_mirror_has_its_own_subset() {
    let mut mesh = Mesh::start(&format!("{STRICT_EDGE}{GUARDED}")).await;
    let (v1, v2) = (
        Backend::with_body("v1").await,
        Backend::with_body("v2").await,
    );
    mesh.register("api", &[&v1, &v2]).await;
    for (path, status) in [
        ("/admin%2Fa", 403),
        ("/a/..%2Fadmin", 403),
        ("/hidden%2Fa", 400),
        ("/a/..%5Chidden", 400),
    ] {
        let response = mesh.get(&format!("http://api.skein{path}")).await;
        assert_eq!(response.status, status, "{path}");
    }
    for _ in 0..8 {
        assert_eq!(mesh.get("http://api.skein/a%2Fb").await.text(), "v1");
    }
    eventually("the copies", || v2.seen().len() == 8).await;
    assert_eq!(v1.seen().len(), 8);
}
