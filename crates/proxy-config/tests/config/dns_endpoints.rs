//! Endpoints discovered through DNS.

use std::sync::Arc;

use proxy_config::compiled::{DiscoveryTarget, Endpoint, EndpointSource, Labels};
use proxy_config::{DnsName, EndpointHealth, ExplainRequest, explain, parse_documents};

use crate::{BASE, compiled, named, set, texts, with};

const NAMES: &str = "{kind: Cluster, name: a, endpoints: ['10.0.0.1:80', 'api.internal:80',
  {address: 'srv:_http._tcp.shop.internal', priority: 2, zone: b, labels: {version: v2}}]}";

fn found(name: &DnsName, address: &str, priority: u32) -> Endpoint {
    Endpoint {
        address: address.parse().unwrap(),
        socket: None,
        weight: 7,
        zone: None,
        priority,
        labels: Labels::default(),
        hostname: Some(name.hostname().into()),
        instance: None,
        source: EndpointSource::Resolved(name.clone()),
    }
}

#[test]
fn resolved_endpoints_inherit_the_clusters_settings() {
    let compiled = compiled(&with(&set(BASE), NAMES));
    let cluster = &compiled.config.clusters[&named("a")];
    assert_eq!(
        cluster.endpoints.len(),
        1,
        "a DNS name is not a static endpoint"
    );
    let service: DnsName = "srv:_http._tcp.shop.internal".parse().unwrap();
    let addresses = [
        // The static endpoint with this address wins.
        found(&service, "10.0.0.1:80", 0),
        found(&service, "10.0.0.2:81", 0),
        found(&service, "10.0.0.3:82", 127),
    ];
    let whole = cluster.with_discovered(|origin| match origin {
        DiscoveryTarget::Name(name) if *name == service => Some(&addresses),
        _ => None,
    });
    let short = |endpoint: &Endpoint| (endpoint.address.port(), endpoint.priority, endpoint.weight);
    let endpoints: Vec<_> = whole.endpoints.iter().map(short).collect();
    assert_eq!(endpoints, [(80, 0, 1), (81, 2, 7), (82, 127, 7)]);
    assert_eq!(whole.endpoints[1].zone.as_deref(), Some("b"));
    assert_eq!(whole.endpoints[1].labels.to_string(), "version=v2");
    assert!(Arc::ptr_eq(&cluster.with_discovered(|_| None), cluster));
    let request = ExplainRequest::get("http://shop.test/a").unwrap();
    let health = |_: &_, _: &_| EndpointHealth::default();
    let text = explain(&compiled.config, &request, &health).to_string();
    assert!(
        text.contains("  endpoints from api.internal:80\n"),
        "{text}"
    );
}

#[test]
fn rejects_invalid_dns_names() {
    for (endpoint, expected) in [
        ("api", "host:port"),
        ("'api/x:80'", "host:port"),
        ("'srv:shop.internal'", "srv:_http._tcp.shop.internal"),
        (
            "{address: 'srv:_http._tcp.shop.internal', weight: 2}",
            "endpoints[0].weight: SRV records have their own weights",
        ),
    ] {
        let text = format!("{{kind: Cluster, name: a, endpoints: [{endpoint}]}}");
        let errors = texts(&parse_documents("in", &text).unwrap_err());
        assert!(errors[0].contains(expected), "{errors:?}");
    }
}
