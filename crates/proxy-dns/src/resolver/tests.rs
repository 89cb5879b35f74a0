//! What a name may stand for: the system's file of hosts, and its search list.

#[path = "../../../../tests/harness/dns.rs"]
mod dns;
mod servers;

use dns::DnsServer;

use super::*;

/// Asks this server, as a machine does whose domain is `corp.test`.
fn resolver(dns: &DnsServer, hosts: &str) -> ResolverSnapshot {
    let settings = Settings {
        servers: vec![dns.address],
        ..Settings::parse("search corp.test", None)
    };
    ResolverSnapshot::with(settings, hosts.as_bytes())
}

async fn addresses(resolver: &ResolverSnapshot, name: &str) -> Vec<String> {
    let response = resolver.host(name, 80).await.unwrap();
    let found = response.endpoints.iter();
    found.map(|item| item.address.to_string()).collect()
}

#[tokio::test]
async fn the_file_of_hosts_comes_first_and_dns_adds_nothing_to_it() {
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
async fn an_answer_tells_which_names_before_it_are_gone() {
    let dns = DnsServer::start(60);
    dns.host("api.shop.corp.test", &["10.0.0.1"]);
    let resolver = resolver(&dns, "");
    let response = resolver.host("api.shop", 80).await.unwrap();
    assert_eq!(&*response.fqdn, "api.shop.corp.test.");
    assert_eq!(response.nonexistent, ["api.shop.".into()]);
}
