//! Endpoints that were found by a name: it is what certificates have to be for, and may be the host.

use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{DiscoveryTarget, Endpoint, EndpointSource, Labels};

use crate::harness::{Backend, TestProxy, ok};
use crate::pki::Authority;

const EDGE: &str = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
    ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n  - ROUTE\n\
    ---\nkind: Cluster\nname: web\nCLUSTER\n";

/// What DNS says to this name.
fn resolved(name: &str, address: SocketAddr) -> (DiscoveryTarget, Arc<[Endpoint]>) {
    let name: proxy_config::DnsName = name.parse().unwrap();
    let endpoint = Endpoint {
        address,
        socket: None,
        weight: 1,
        zone: None,
        priority: 0,
        labels: Labels::default(),
        hostname: Some(name.hostname().into()),
        source: EndpointSource::Resolved(name.clone()),
    };
    (DiscoveryTarget::Name(name), [endpoint].into())
}

fn config(route: &str, cluster: &str) -> String {
    EDGE.replace("ROUTE", route).replace("CLUSTER", cluster)
}

#[tokio::test]
async fn the_name_may_be_the_host_that_an_endpoint_is_told() {
    let backend = Backend::with_body("ok").await;
    let endpoints = "endpoints: ['api.test:80']";
    let mut rig = TestProxy::start(&config("to: web", endpoints)).await;
    assert_eq!(rig.get("/").await.status, 503, "nothing is known of it yet");
    rig.server
        .set_discovered([resolved("api.test:80", backend.address)]);
    // A new config begins with what was found before.
    rig.apply(&config(
        "{ to: web, rewrite: { host_from_endpoint: true } }",
        "endpoints: [{ address: 'api.test:80', weight: 3, zone: b }]",
    ))
    .await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_eq!(backend.seen()[0].header("host"), ["api.test"]);
    let cluster = rig.server.cluster("default/web").unwrap();
    assert_eq!(cluster.endpoints[0].weight, 3);
    assert_eq!(cluster.endpoints[0].zone.as_deref(), Some("b"));
    // One without a name is told what the client asked for.
    let address = format!("endpoints: ['{}']", backend.address);
    let rewrites = "{ to: web, rewrite: { host_from_endpoint: true } }";
    rig.apply(&config(rewrites, &address)).await;
    assert_eq!(rig.get("/").await.status, 200);
    assert_ne!(backend.seen()[1].header("host"), ["api.test"]);
}

#[tokio::test]
async fn a_certificate_has_to_be_for_the_name_that_was_asked_for() {
    let ca = Authority::new();
    let own = ca.issue("own", &["api.example"]);
    let acceptor = ca.server(&own, false);
    let open = move |stream| {
        let accept = acceptor.accept(stream);
        async move { accept.await.ok() }
    };
    let backend = Backend::http_over(open, |_| ok("hi")).await;
    let cluster = |name: &str| {
        let tls = format!("tls: {{ trusted_ca: {} }}", ca.ca().display());
        config("to: web", &format!("endpoints: ['{name}']\n{tls}"))
    };
    let mut rig = TestProxy::start(&cluster("api.example:443")).await;
    rig.server.set_discovered([
        resolved("api.example:443", backend.address),
        resolved("other.example:443", backend.address),
    ]);
    for (name, status) in [
        ("other.example:443", 503),
        ("api.example:443", 200),
        ("other.example:443", 503),
    ] {
        rig.apply(&cluster(name)).await;
        let response = rig.get("/").await;
        assert_eq!(response.status, status, "{name}: {}", response.head);
    }

    // With `auto_sni` it is the host that the endpoint is told, which the client's need not be.
    let tls = format!("trusted_ca: {}, auto_sni: true", ca.ca().display());
    let cluster = format!("endpoints: ['api.example:443']\ntls: {{ {tls} }}");
    for (route, status) in [
        ("to: web", 503),
        ("{ to: web, rewrite: { host_from_endpoint: true } }", 200),
    ] {
        rig.apply(&config(route, &cluster)).await;
        assert_eq!(rig.get("/").await.status, status, "{route}");
    }

    // A connection that was checked for a client's host does not do for the endpoint's own name.
    let routes =
        "{ match: { path: /own }, to: web, rewrite: { host_from_endpoint: true } }\n  - to: web";
    let cluster = cluster.replace("['api.example", "['other.example");
    rig.apply(&config(routes, &cluster)).await;
    let mut client = rig.connect().await;
    for (path, status) in [("/", 200), ("/own", 503)] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: api.example\r\n\r\n");
        client.send(&request).await;
        assert_eq!(client.response().await.status, status, "{path}");
    }
}
