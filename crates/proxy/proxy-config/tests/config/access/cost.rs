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

/// Like the import of `rewrite` rules before `try_files $uri @app`. `edit` may change each rule.
fn redirects_before_files(edit: impl Fn(usize, String) -> String) -> ConfigSet {
    let rule = |at: usize| {
        let pattern = [
            format!("/old/page{at}"),
            format!("/cat{at}/(.*)"),
            format!("/item{at}/?"),
        ];
        let matches = format!("{{path_regex: '{}'}}", pattern[at % 3]);
        edit(
            at,
            format!("{{match: {matches}, redirect: {{path: /new}}}},"),
        )
    };
    let rules = String::from_iter((0..2000).map(rule));
    let host = format!(
        "{{kind: VirtualHost, name: large, domains: ['*'], routes: [{rules} \
         {{match: {{path_prefix: /admin}}, to: admin, filters: [{LOGIN}]}}, \
         {{files: {{root: /srv}}, to: app}}]}}"
    );
    with(&set(LISTENER), &host)
}

#[test]
fn editing_adding_and_deleting_rules_among_thousands_opens_nothing() {
    let before = redirects_before_files(|_, rule| rule);
    let retargeted = redirects_before_files(|at, rule| match at {
        2 | 1900 => rule.replace("/new", "/newer"),
        _ => rule,
    });
    assert_eq!(opened(&before, &retargeted), []);
    for deleted in [[2, 2], [999, 999], [1000, 1000], [2, 1900]] {
        let shorter = redirects_before_files(|at, rule| {
            if deleted.contains(&at) {
                String::new()
            } else {
                rule
            }
        });
        assert_eq!(opened(&before, &shorter), [], "deleting {deleted:?}");
        assert_eq!(opened(&shorter, &before), [], "adding {deleted:?}");
    }
}

#[test]
fn a_rule_among_thousands_that_bypasses_a_login_is_reported() {
    let before = redirects_before_files(|_, rule| rule);
    let after = redirects_before_files(|at, rule| match at {
        1000 => "{match: {path_regex: '/adm[a-z]+/x'}, to: admin},".to_owned(),
        _ => rule,
    });
    let rows = opened(&before, &after);
    assert!(rows.iter().any(|it| it.text.contains("jwt")), "{rows:?}");
}
