//! Documents follow their key policy, and their reads are counted.

use std::time::Duration;

use serde_json::json;

use super::client::{get, metric, put, set_policy, wait};
use crate::harness::Mesh;

#[test]
fn a_policy_changes_the_document_and_wakes_its_readers() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let (node, other) = (mesh.node(0), mesh.node(1));
        put(node, "shop/flags/new", "", "false").await;
        put(node, "shop/motd", "", "true").await;
        let as_text = get(other, "shop/flags/", "").await;
        assert_eq!(as_text.json(), json!({ "new": "false" }));
        let own = wait(other, "shop/flags/?wait=10m", "").await;
        let parent = wait(other, "shop/?wait=10m", "").await;
        let explicit = wait(other, "shop/flags/?wait=20s&values=text", "").await;

        set_policy(node, json!({ "prefix": "shop/flags/", "values": "json" })).await;
        assert_eq!(own.reply().await.json(), json!({ "new": false }));
        let mixed = json!({ "flags": { "new": false }, "motd": "true" });
        assert_eq!(parent.reply().await.json(), mixed);
        explicit.reply().await.expect(304);
        let all_json = json!({ "flags": { "new": false }, "motd": true });
        assert_eq!(get(other, "shop/?values=json", "").await.json(), all_json);
        let single = get(other, "shop/flags/new", "").await;
        assert_eq!(single.text(), "false");

        let own = wait(other, "shop/flags/?wait=10m", "").await;
        set_policy(node, json!({ "prefix": "shop/flags/" })).await;
        assert_eq!(own.reply().await.expect(200).tag(), as_text.tag());
    });
}

#[test]
fn reads_are_counted_by_status_without_their_wait() {
    store_sim::test(async {
        let mesh = Mesh::form(3).await;
        let node = mesh.node(0);
        put(node, "a/k", "", "1").await;
        put(node, "a/k/below", "", "1").await;
        let (calls, failed) = node.server.calls().unary_totals();
        wait(node, "a/k?wait=30s", "").await.reply().await;
        get(node, "a/missing", "").await.expect(404);
        get(node, "a/", "").await.expect(422);
        assert_eq!(node.server.calls().unary_totals(), (calls + 4, failed));
        let latency = "grpc_server_handling_seconds_sum{grpc_method=\"Range\"";
        // The clock is simulated.
        assert!(metric::<f64>(node, latency) < 30.0);

        mesh.node(1).stop().await;
        mesh.node(2).stop().await;
        tokio::time::sleep(Duration::from_secs(30)).await;
        get(node, "a/k", "").await.expect(503);
        assert_eq!(node.server.calls().unary_totals(), (calls + 5, failed + 1));
        for status in [200, 304, 404, 422, 503] {
            let name = format!("skein_store_http_reads_total{{status=\"{status}\"}}");
            assert_eq!(metric::<u64>(node, &name), 1, "{status}");
        }
    });
}

#[test]
fn a_follower_that_fails_is_reported_and_a_single_look_is_not() {
    store_sim::test(async {
        let mesh = Mesh::form(1).await;
        let node = mesh.node(0);
        let unreadable = || node.server.failed_reads().unreadable(&node.store.image());
        let follower = wait(node, "a/?wait=10m", "").await;
        put(node, "b/k", "", "1").await;
        put(node, "b/k/below", "", "1").await;
        get(node, "b/", "").await.expect(422);
        assert_eq!(unreadable(), []);

        put(node, "a/k", "", "1").await;
        follower.reply().await.expect(200);
        let follower = wait(node, "a/?wait=10m", "").await;
        put(node, "a/k/below", "", "1").await;
        follower.reply().await.expect(422);
        assert!(matches!(&unreadable()[..], [only] if only.error.cause.contains("`a/k`")));
        put(node, "a/k", "", "").await;
        assert_eq!(unreadable(), []);
    });
}
