//! Endpoints discovered through DNS.

use std::sync::Arc;

use proxy_config::compiled::{AddressCounts, DiscoveryTarget, Endpoint, EndpointSource, Labels};
use proxy_config::{DnsName, parse_documents};
use proxy_inspect::explain::{EndpointHealth, ExplainRequest, explain};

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
    let addresses = Arc::from(addresses);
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

/// The endpoints that a cluster with this family takes from `resolved`.
fn selected(family: &str, name: &DnsName, resolved: &[Endpoint]) -> Vec<Endpoint> {
    let yaml = format!("{{kind: Cluster, name: a, endpoints: ['{name}'], dns_family: {family}}}");
    let compiled = compiled(&with(&set(BASE), &yaml));
    let resolved = Arc::from(resolved);
    let cluster = compiled.config.clusters[&named("a")].with_discovered(|_| Some(&resolved));
    cluster.endpoints.to_vec()
}

#[test]
fn the_family_selects_among_the_addresses_of_a_host() {
    let name: DnsName = "api.internal:80".parse().unwrap();
    let both = ["10.0.0.1:80", "[fd00::1]:80"].map(|address| found(&name, address, 0));
    let (both, v4, v6, none) = (&both[..], &both[..1], &both[1..], &both[..0]);
    for (family, expected) in [
        ("all", [both, v4, v6]),
        ("v4_only", [v4, v4, none]),
        ("v6_only", [v6, none, v6]),
        ("v4_preferred", [v4, v4, v6]),
        ("v6_preferred", [v6, v4, v6]),
    ] {
        let used = [both, v4, v6].map(|resolved| selected(family, &name, resolved));
        assert_eq!(used, expected, "{family}");
    }
}

#[test]
fn the_family_applies_to_each_srv_target_and_keeps_its_weight() {
    let name: DnsName = "srv:_http._tcp.shop.internal".parse().unwrap();
    let mut resolved = Vec::new();
    for target in [&["10.0.0.1:1", "[fd00::1]:1"][..], &["[fd00::2]:2"]] {
        let addresses = target.iter().map(|address| address.parse().unwrap());
        let source = EndpointSource::SrvTarget {
            name: name.clone(),
            addresses: addresses.fold(AddressCounts::default(), AddressCounts::with),
        };
        resolved.extend(target.iter().map(|address| Endpoint {
            source: source.clone(),
            ..found(&name, address, 0)
        }));
    }
    let used = selected("v4_preferred", &name, &resolved);
    let used: Vec<_> = used
        .iter()
        .map(|it| format!("{} {}", it.address, it.weight))
        .collect();
    assert_eq!(used, ["10.0.0.1:1 7", "[fd00::2]:2 7"]);
}
