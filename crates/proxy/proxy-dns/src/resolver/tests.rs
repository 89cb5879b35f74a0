//! Tests of the hosts file and the search list.

#[path = "../../../../../tests/integration/harness/dns.rs"]
mod dns;
mod servers;

use dns::DnsServer;

use super::*;

/// A resolver that queries this server, with the search domain `corp.test`.
fn resolver(dns: &DnsServer, hosts: &str) -> ResolverSnapshot {
    let settings = Settings {
        servers: vec![dns.address],
        ..Settings::parse("search corp.test", None)
    };
    ResolverSnapshot::with(settings, hosts.as_bytes())
}

async fn addresses(resolver: &ResolverSnapshot, name: &str) -> Vec<String> {
    let resolution = resolver.host(name, 80).await.unwrap();
    let found = resolution.endpoints.iter();
    found.map(|endpoint| endpoint.address.to_string()).collect()
}

#[tokio::test]
async fn the_hosts_file_takes_precedence_over_dns() {
    let dns = DnsServer::start(60);
    dns.host("api.corp.test", &["10.0.0.1"]);
    dns.host("db.test", &["10.0.0.2"]);
    let resolver = resolver(&dns, "10.0.0.8 api\n::1 db.test\n");
    assert_eq!(addresses(&resolver, "api").await, ["10.0.0.8:80"]);
    assert_eq!(addresses(&resolver, "db.test").await, ["[::1]:80"]);
    assert_eq!(
        addresses(&resolver, "app.localhost").await[0],
        "127.0.0.1:80"
    );
    assert_eq!(dns.questions(), 0);
    assert_eq!(addresses(&resolver, "api.corp").await, Vec::<String>::new());
    assert!(dns.questions() > 0);
}

#[tokio::test]
async fn a_result_lists_the_earlier_candidates_without_records() {
    let dns = DnsServer::start(60);
    dns.host("api.shop.corp.test", &["10.0.0.1"]);
    let resolver = resolver(&dns, "");
    let resolution = resolver.host("api.shop", 80).await.unwrap();
    assert_eq!(&*resolution.fqdn, "api.shop.corp.test.");
    assert_eq!(resolution.nonexistent, ["api.shop.".into()]);
}
