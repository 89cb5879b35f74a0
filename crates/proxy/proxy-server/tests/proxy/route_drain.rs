//! In-flight requests whose route or cluster is removed, and added again.

use std::net::SocketAddr;
use std::time::Duration;

use testkit::eventually;
use tokio::time::sleep;

use crate::harness::{Blackhole, Client, TestProxy, fresh_address};
use crate::listeners::endless;

/// A listener, the given virtual hosts and clusters, and a drain timeout. A host routes to the
/// cluster of the same name, or else to `other`.
fn config(endpoint: SocketAddr, hosts: &[&str], clusters: &[&str], drain: &str) -> String {
    let mut yaml = format!(
        "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
         ---\nkind: Defaults\nname: default\naccess_log: json\ndrain_timeout: {drain}\n"
    );
    for host in hosts {
        let to = clusters.iter().find(|it| *it == host).unwrap_or(&"other");
        let routes = format!("[{{ to: {to}, timeout: 0s }}]");
        yaml +=
            &format!("---\nkind: VirtualHost\nname: {host}\ndomains: [{host}]\nroutes: {routes}\n");
    }
    for name in clusters.iter().chain(&["other"]) {
        yaml += &format!("---\nkind: Cluster\nname: {name}\nendpoints: [\"{endpoint}\"]\n");
    }
    yaml
}

const BOTH: &[&str] = &["a", "b"];

async fn start_request(proxy: &TestProxy, client: &mut Client, host: &str) {
    let before = proxy.metric("cluster_upstream_rq_total", "");
    client
        .send(&format!("GET / HTTP/1.1\r\nhost: {host}\r\n\r\n"))
        .await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", before + 1.0)
        .await;
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_request_drains_when_its_route_or_cluster_is_removed_unless_it_is_restored() {
    let backend = endless().await;
    let removing_hosts = |kept, drain| config(backend.address, kept, BOTH, drain);
    let removing_clusters = |kept, drain| config(backend.address, BOTH, kept, drain);
    for keeping in [&removing_hosts as &dyn Fn(_, _) -> _, &removing_clusters] {
        let mut proxy = TestProxy::start(&config(backend.address, BOTH, BOTH, "1h")).await;
        let (mut long, mut witness) = (proxy.connect().await, proxy.connect().await);
        start_request(&proxy, &mut long, "a").await;
        start_request(&proxy, &mut witness, "b").await;
        proxy.apply(&keeping(&["b"][..], "3s")).await;
        // Requests see config changes twice a second.
        sleep(Duration::from_millis(700)).await;
        // The other request's drain starts later and is never cancelled.
        proxy.apply(&keeping(&["a"][..], "3s")).await;
        assert_eq!(witness.response().await.status, 503);
        proxy
            .wait_for_metric("http_downstream_rq_active", "", 1.0)
            .await;
        proxy.apply(&keeping(&[][..], "20ms")).await;
        assert_eq!(long.response().await.status, 503);
    }
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_request_started_in_a_cancelled_drain_still_drains_with_its_cluster() {
    let backend = endless().await;
    let initial = config(backend.address, BOTH, BOTH, "1h");
    let mut proxy = TestProxy::start(&initial).await;
    let mut client = proxy.connect().await;
    // A connection with a partial head is not idle.
    client.send("GET / HTTP/1.1\r\n").await;
    proxy
        .wait_for_metric("http_downstream_cx_active", "", 1.0)
        .await;
    proxy
        .apply(&initial.replace("EDGE", &fresh_address().to_string()))
        .await;
    client.send("host: a\r\n\r\n").await;
    proxy
        .wait_for_metric("cluster_upstream_rq_total", "", 1.0)
        .await;
    proxy.apply(&initial).await;
    proxy
        .apply(&config(backend.address, BOTH, &["b"], "20ms"))
        .await;
    assert_eq!(client.response().await.status, 503);
}

#[tokio::test(flavor = "local", start_paused = true)]
async fn a_request_waiting_for_a_connection_is_drained() {
    let silent = Blackhole::new().await;
    let yaml = |hosts| config(silent.address, hosts, BOTH, "20ms\nconnect_timeout: 1h");
    let mut proxy = TestProxy::start(&yaml(BOTH)).await;
    let mut client = proxy.connect().await;
    client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
    proxy
        .wait_for_metric("cluster_upstream_cx_total", "", 1.0)
        .await;
    proxy.apply(&yaml(&["b"])).await;
    assert_eq!(client.response().await.status, 503);
    eventually("a line", || proxy.log.lines().len() == 1).await;
    assert_eq!(proxy.log.lines()[0]["flags"], "LC");
}
