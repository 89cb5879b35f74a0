//! Routes to a subset of a cluster's endpoints.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use testkit::eventually;

use crate::harness::{Backend, Client, TestProxy, fresh_address};

/// Routes `/v1`, `/v2` and `/v3` to the version of that name, and all other paths to any endpoint.
fn yaml(endpoints: [(SocketAddr, &str); 3], fallback: &str) -> String {
    let endpoints = endpoints.map(|(address, version)| {
        format!("{{ address: '{address}', labels: {{ version: {version} }} }}")
    });
    let routes = ["v1", "v2", "v3"].map(|version| {
        format!("{{ match: {{ path: /{version} }}, to: web, subset: {{ version: {version} }} }}")
    });
    format!(
        "kind: Listener\nname: edge\nbind: EDGE\nprotocol: http\n\
         ---\nkind: VirtualHost\nname: all\ndomains: ['*']\nroutes: [{}, {{ to: web }}]\n\
         ---\nkind: Cluster\nname: web\nbalance: round_robin\nendpoints: [{}]\n\
         subsets: {{ keys: [[version]], {fallback} }}\n",
        routes.join(", "),
        endpoints.join(", ")
    )
}

async fn responses(proxy: &TestProxy, path: &str) -> BTreeSet<String> {
    let mut upstreams = BTreeSet::new();
    for _ in 0..12 {
        let response = proxy.get(path).await;
        upstreams.insert(format!("{} {}", response.status, response.text()));
    }
    upstreams
}

#[tokio::test]
async fn a_mirror_ignores_the_routes_subset() {
    let (web, copies) = (
        Backend::with_body("web").await,
        Backend::with_body("copy").await,
    );
    let endpoints = [web.address, web.address, web.address].map(|address| (address, "v1"));
    let yaml = yaml(endpoints, "").replace(
        "subset: { version: v1 }",
        "subset: { version: v1 }, mirror: [{ to: copies }]",
    );
    let twice = format!(
        ", {{ address: '{}', labels: {{ version: v1 }} }}",
        web.address
    );
    let yaml = yaml.replace(&twice, "");
    let cluster = format!(
        "---\nkind: Cluster\nname: copies\nendpoints: ['{}']\n",
        copies.address
    );
    let proxy = TestProxy::start(&format!("{yaml}{cluster}")).await;
    assert_eq!(proxy.get("/v1").await.text(), "web");
    eventually("the copy", || copies.seen().len() == 1).await;
}

#[tokio::test]
async fn a_route_reaches_only_its_subset_or_the_configured_fallback() {
    let (a, b) = (Backend::with_body("a").await, Backend::with_body("b").await);
    let c = Backend::with_body("c").await;
    let endpoints = [(a.address, "v1"), (b.address, "v2"), (c.address, "v2")];
    let mut proxy = TestProxy::start(&yaml(endpoints, "fallback: any")).await;
    let set = |upstreams: &[&str]| {
        upstreams
            .iter()
            .map(ToString::to_string)
            .collect::<BTreeSet<_>>()
    };
    assert_eq!(responses(&proxy, "/v1").await, set(&["200 a"]));
    assert_eq!(responses(&proxy, "/v2").await, set(&["200 b", "200 c"]));
    assert_eq!(
        responses(&proxy, "/v3").await,
        set(&["200 a", "200 b", "200 c"])
    );
    assert_eq!(
        responses(&proxy, "/").await,
        set(&["200 a", "200 b", "200 c"])
    );

    proxy
        .apply(&yaml(
            endpoints,
            "fallback: default, default: { version: v1 }",
        ))
        .await;
    assert_eq!(responses(&proxy, "/v3").await, set(&["200 a"]));

    proxy.apply(&yaml(endpoints, "fallback: none")).await;
    assert_eq!(proxy.get("/v3").await.status, 503);
    proxy
        .wait_for_metric("http_downstream_rq_flags_total", "UH", 1.0)
        .await;
    assert_eq!(responses(&proxy, "/v1").await, set(&["200 a"]));
}

#[tokio::test]
async fn splits_traffic_between_subsets_of_one_cluster() {
    let (a, b) = (Backend::with_body("a").await, Backend::with_body("b").await);
    let c = Backend::with_body("c").await;
    let endpoints = [(a.address, "v1"), (b.address, "v2"), (c.address, "v3")];
    let split = "[{ cluster: web, subset: { version: v1 } }, \
                  { cluster: web, subset: { version: v2 } }, \
                  { cluster: web, subset: { version: v3 }, weight: 0 }]";
    let yaml = yaml(endpoints, "").replace("{ to: web }]", &format!("{{ to: {split} }}]"));
    let raw = format!(
        "---\nkind: Listener\nname: raw\nbind: '{}'\nprotocol: tcp\nto: {split}\n",
        fresh_address()
    );
    let proxy = TestProxy::start(&format!("{yaml}{raw}")).await;
    let expected: BTreeSet<String> = ["200 a", "200 b"].map(str::to_owned).into();
    // The chance of missing either subset is 1 in 10^18.
    let mut found = BTreeSet::new();
    for _ in 0..5 {
        found.append(&mut responses(&proxy, "/").await);
    }
    assert_eq!(found, expected);
    let mut found = BTreeSet::new();
    for _ in 0..60 {
        let mut client = Client::connect(proxy.address("raw")).await;
        client.send("GET / HTTP/1.1\r\nhost: a\r\n\r\n").await;
        let response = client.response().await;
        found.insert(format!("{} {}", response.status, response.text()));
    }
    assert_eq!(found, expected);
}
