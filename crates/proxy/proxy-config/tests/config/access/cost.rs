//! Large configs, whose comparison must stay within its limit of steps.

use proxy_config::ConfigSet;
use proxy_inspect::access::opened;

use crate::{set, with};

const LISTENER: &str = "{kind: Listener, name: web, bind: ':80', protocol: http}";
const LOGIN: &str = "{jwt: {jwks: {url: 'https://id.test/keys'}}}";

fn site(domains: &str, filters: &str, routes: usize) -> ConfigSet {
    let route = |at| format!("{{match: {{path_prefix: /p{at}}}, to: app}}");
    let routes = Vec::from_iter((0..routes).map(route)).join(",");
    let host = format!(
        "{{kind: VirtualHost, name: large, domains: [{domains}], filters: [{filters}], \
         routes: [{routes}]}}"
    );
    with(&set(LISTENER), &host)
}

#[test]
fn new_hosts_beside_a_large_catch_all_open_nothing() {
    for (filters, upstream) in [("", "app"), ("", "other"), (LOGIN, "other")] {
        let host = |at| {
            format!(
                "{{kind: VirtualHost, name: h{at}, domains: [h{at}.test], routes: [to: {upstream}]}}"
            )
        };
        let before = site("'*'", filters, 2000);
        let after = with(&before, &Vec::from_iter((0..200).map(host)).join("\n---\n"));
        assert_eq!(opened(&before, &after), [], "{filters} {upstream}");
    }
}

#[test]
fn the_domains_of_a_site_share_one_comparison() {
    let domains = Vec::from_iter((0..200).map(|at| format!("d{at}.test"))).join(",");
    let rows = opened(&site(&domains, LOGIN, 1000), &site(&domains, "", 1000));
    assert_eq!(rows.len(), 1000);
    let is_shared = |text: &str| text.ends_with("was removed), also on 199 other domains");
    assert!(rows.iter().all(|it| is_shared(&it.text)), "{:?}", rows[0]);
}

#[test]
fn a_rule_on_the_host_is_compared_for_each_domain() {
    let denial = "{authorize: {deny: [{headers: [{name: host, exact: b.test}]}]}}";
    let rows = opened(
        &site("a.test, b.test", denial, 1),
        &site("a.test, b.test", "", 1),
    );
    assert!(rows.iter().any(|it| it.subject == "b.test/p0"), "{rows:?}");
    assert!(
        rows.iter().all(|it| !it.text.contains("also on")),
        "{rows:?}"
    );
}
