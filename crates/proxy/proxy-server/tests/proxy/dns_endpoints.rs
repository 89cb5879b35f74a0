//! Endpoints resolved from DNS: the name is verified in certificates, and can be sent as the host.

use std::net::SocketAddr;
use std::sync::Arc;

use proxy_config::compiled::{DiscoveryTarget, Endpoint, EndpointSource, Labels};

use crate::harness::{Backend, TestProxy, ok};
use crate::pki::Authority;

const EDGE: &str = "kind: Listener\nname: edge\nbind: \"EDGE\"\nprotocol: http\n\
    ---\nkind: VirtualHost\nname: all\ndomains: [\"*\"]\nroutes:\n  - ROUTE\n\
    ---\nkind: Cluster\nname: web\nCLUSTER\n";

/// The result of resolving `name` to `address`.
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
        instance: None,
        source: EndpointSource::Resolved(name.clone()),
    };
    (DiscoveryTarget::Name(name), [endpoint].into())
}

fn config(route: &str, cluster: &str) -> String {
    EDGE.replace("ROUTE", route).replace("CLUSTER", cluster)
}

#[tokio::test]
async fn host_from_endpoint_sends_the_dns_name() {
    let backend = Backend::with_body("ok").await;
    let endpoints = "endpoints: ['api.test:80']";
    let mut proxy = TestProxy::start(&config("to: web", endpoints)).await;
    assert_eq!(
        proxy.get("/").await.status,
        503,
        "the name is not resolved yet"
    );
    proxy
        .server
        .set_discovered([resolved("api.test:80", backend.address)]);
    // A new config starts with the endpoints resolved earlier.
    proxy
        .apply(&config(
            "{ to: web, rewrite: { host_from_endpoint: true } }",
            "endpoints: [{ address: 'api.test:80', weight: 3, zone: b }]",
        ))
        .await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_eq!(backend.seen()[0].header("host"), ["api.test"]);
    let cluster = proxy.server.cluster("default/web").unwrap();
    assert_eq!(cluster.endpoints[0].weight, 3);
    assert_eq!(cluster.endpoints[0].zone.as_deref(), Some("b"));
    // An endpoint without a DNS name gets the client's host.
    let address = format!("endpoints: ['{}']", backend.address);
    let rewrites = "{ to: web, rewrite: { host_from_endpoint: true } }";
    proxy.apply(&config(rewrites, &address)).await;
    assert_eq!(proxy.get("/").await.status, 200);
    assert_ne!(backend.seen()[1].header("host"), ["api.test"]);
}

#[tokio::test]
async fn the_certificate_must_match_the_dns_name() {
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
    let mut proxy = TestProxy::start(&cluster("api.example:443")).await;
    proxy.server.set_discovered([
        resolved("api.example:443", backend.address),
        resolved("other.example:443", backend.address),
    ]);
    for (name, status) in [
        ("other.example:443", 503),
        ("api.example:443", 200),
        ("other.example:443", 503),
    ] {
        proxy.apply(&cluster(name)).await;
        let response = proxy.get("/").await;
        assert_eq!(response.status, status, "{name}: {}", response.head);
    }

    // With `auto_sni` the name is the host sent upstream, which may differ from the client's.
    let tls = format!("trusted_ca: {}, auto_sni: true", ca.ca().display());
    let cluster = format!("endpoints: ['api.example:443']\ntls: {{ {tls} }}");
    for (route, status) in [
        ("to: web", 503),
        ("{ to: web, rewrite: { host_from_endpoint: true } }", 200),
    ] {
        proxy.apply(&config(route, &cluster)).await;
        assert_eq!(proxy.get("/").await.status, status, "{route}");
    }

    // A connection verified for the client's host is not reused for the endpoint's own name.
    let routes =
        "{ match: { path: /own }, to: web, rewrite: { host_from_endpoint: true } }\n  - to: web";
    let cluster = cluster.replace("['api.example", "['other.example");
    proxy.apply(&config(routes, &cluster)).await;
    let mut client = proxy.connect().await;
    for (path, status) in [("/", 200), ("/own", 503)] {
        let request = format!("GET {path} HTTP/1.1\r\nhost: api.example\r\n\r\n");
        client.send(&request).await;
        assert_eq!(client.response().await.status, status, "{path}");
    }
}
