//! The changed fields that an impact lists as not judged.

use crate::harness::{Mesh, get, until_some};

const CONFIG: &str = "
kind: Listener
name: web
bind: ':8080'
protocol: http
labels: {team: a}
---
kind: VirtualHost
name: shop
domains: [shop.test]
routes:
- {match: {path: /busy}, respond: {status: 201}}
- {match: {path: /idle}, respond: {status: 202}}
";

#[test]
fn an_impact_lists_the_fields_that_its_sample_does_not_exercise() {
    let mesh = Mesh::start(1);
    mesh.apply(CONFIG);
    let response = get(mesh.nodes[0].address(8080), "shop.test", "/busy");
    assert_eq!(response.unwrap().status, 201);
    let pages = "error_pages: [{statuses: [4xx], upstream: true, html: sorry}]";
    for (from, to, expected) in [
        ("team: a", "team: b", None),
        ("201", "200", None),
        (
            "202",
            "200",
            Some(("routes[1].respond.status", "no sampled traffic")),
        ),
        ("[shop.test]", "['*']", Some(("domains", "still succeeds"))),
        (
            "labels: {team: a}",
            pages,
            Some(("error_pages", "error responses")),
        ),
    ] {
        let (change, flags) = (CONFIG.replace(from, to), ["--dry-run", "-o", "json"]);
        let impact = until_some("the node has sampled the request", || {
            let impact = mesh.try_apply(&change, &flags).ok().json()["impact"].take();
            (impact["total"] == 1).then_some(impact)
        });
        let fields = impact["not_judged_fields"].as_array().unwrap();
        assert_eq!(fields.len(), usize::from(expected.is_some()), "{impact}");
        if let Some((path, reason)) = expected {
            assert_eq!(fields[0]["path"], path);
            assert!(fields[0]["reason"].to_string().contains(reason), "{impact}");
        }
    }
}
