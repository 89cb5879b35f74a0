//! The access that a change opens. Each case replaces one text in a config.

mod cost;
mod fallback;
mod imported;
mod properties;

use proxy_inspect::access::{Opening, opened};

use crate::set;

/// Its Secrets, its Plugin and most of its Clusters are absent.
const CONFIG: &str = "
{kind: Defaults, trusted_proxies: [10.9.0.0/16], authorization: {default: deny}}
---
{kind: Listener, name: plain, bind: ':80', protocol: http}
---
{kind: Listener, name: web, bind: ':443', protocol: http, tls: {certificates: [one]}}
---
{kind: Listener, name: db, bind: '127.0.0.1:5432', protocol: tcp, to: db,
 filters: [{authorize: {deny: [{client_ips: [10.7.0.0/16]}]}}],
 tls: {certificates: [db], client_certificate: {trusted_ca: staff, subject_alt_names: [a.test]}}}
---
{kind: VirtualHost, name: upgrade, listeners: [plain], domains: [shop.test],
 routes: [{redirect: {scheme: https}}]}
---
{kind: VirtualHost, name: shop, listeners: [web], domains: [shop.test], routes: [
 {match: {path_prefix: /admin}, to: admin, filters: [LOGIN]},
 {match: {path_prefix: /ops}, to: ops, filters: [{authorize: {allow: [{client_ips: [10.1.0.0/16]}]}}]},
 {match: {path_prefix: /lab, client_ips: [10.2.0.0/16]}, to: lab},
 {match: {path_prefix: /pay}, to: pay, filters: [{ext_authz: {url: 'http://authz.test/a?key=hush&rd='}}]},
 {match: {path_prefix: /waf}, to: shop, filters: [{wasm: {plugin: waf}}]},
 {match: {path: /metrics}, respond: {status: 403}},
 {match: {path_prefix: /static}, files: {root: /srv/shop/v1}},
 {to: shop}]}
---
{kind: VirtualHost, name: api, listeners: [web], domains: ['*.api.test'], routes: [{to: api}], filters: [
 {cors: {origins: ['https://a.test']}},
 {jwt: {audiences: [api], issuer: me, jwks: {url: 'https://id.test/keys'}}},
 {authorize: {deny: [{path_prefix: /root, unless: {claims: {role: root}}}]}}]}
---
{kind: VirtualHost, name: rest, listeners: [web], domains: ['*'], routes: [{respond: {status: 403}}]}
---
{kind: VirtualHost, name: parked, listeners: [web], domains: ['*.test'], routes: [{to: parked}]}
---
{kind: Cluster, name: pay, endpoints: ['10.0.0.1:443'], tls: {trusted_ca: bank}}
---
{kind: Service, name: payments, egress: ['bank.test:443']}
---
{kind: Service, name: cart}
---
{kind: Authorization, name: payments, service: payments, allow: [{from: [cart]}], deny: [{path: /keys}]}
END";

const LOGIN: &str = "{oidc: {issuer: 'https://id.test', client_id: shop, \
                     cookie_secret: {secret: login, key: cookie}}}";

fn change(from: &str, to: &str) -> Vec<Opening> {
    assert!(CONFIG.contains(from), "{from}");
    let parse = |text: &str| set(&text.replace("LOGIN", LOGIN).replace("END", ""));
    let separator = if from == "END" { "---\n" } else { "" };
    let after = CONFIG.replacen(from, &format!("{separator}{to}"), 1);
    opened(&parse(CONFIG), &parse(&after))
}

/// Each line is `old text | new text | part of a row`. `END` adds a document.
fn check(table: &str, is_grant: bool) {
    for line in table.trim().lines() {
        let cells = Vec::from_iter(line.split('|').map(str::trim));
        let rows = change(cells[0], cells[1]);
        let says =
            |row: &Opening, text: &str| format!("{} {}", row.subject, row.text).contains(text);
        let holds = match cells.get(2) {
            Some(text) => rows
                .iter()
                .any(|it| it.is_grant == is_grant && says(it, text)),
            None => rows.is_empty(),
        };
        assert!(holds, "{line}: {rows:#?}");
        assert!(
            !is_grant || rows.iter().all(|it| it.is_grant),
            "{line}: {rows:#?}"
        );
        assert!(!rows.iter().any(|it| says(it, "hush")), "{line}: {rows:#?}");
    }
}

#[test]
fn a_grpc_route_protects_grpc_web_calls_only_while_a_filter_translates_them() {
    let config = "{kind: Listener, name: web, bind: ':80', protocol: http, filters: [LISTENER]}
---
{kind: VirtualHost, name: api, domains: [api.test], filters: [HOST], routes: [
 {match: {path_prefix: /a}, respond: {status: 410}, filters: [ROUTE]},
 {match: {grpc: true}, to: api, filters: [{authorize: {allow: [{client_ips: [10.1.0.0/16]}]}}]},
 {to: api}]}";
    let levels = ["LISTENER", "HOST", "ROUTE"];
    let without = |text: String| set(&levels.iter().fold(text, |it, key| it.replace(key, "")));
    let plain = without(config.to_owned());
    for level in levels {
        let translating = without(config.replace(level, "{grpc_web: {}}"));
        assert_ne!(opened(&translating, &plain), [], "{level}");
        assert_eq!(opened(&plain, &translating), [], "{level}");
    }

    let translating = config.replace("HOST", "{grpc_web: {}}");
    let skipping = translating.replace("to: api", "to: api, skip_filters: [grpc_web]");
    let skipping = skipping.replace("respond:", "skip_filters: [grpc_web], respond:");
    assert_ne!(opened(&without(translating), &without(skipping)), []);
}

#[test]
fn lost_protections_are_reported() {
    let table = "
, filters: [LOGIN] | | shop.test/admin no longer needs a login (filter oidc was removed)
path_prefix: /admin | path: /admin | not on the route
path_prefix: /admin | path_prefix: /admin, methods: [GET] | no longer needs a login
{match: {path_prefix: /admin} | {match: {path_regex: '.*[.]css'}, to: shop}, {match: {path_prefix: /admin} | a login
{to: api} | {match: {headers: [{name: x-a, exact: hush}]}, skip_filters: [jwt], to: api}, {to: api} | is skipped
name: shop, | name: shop, nodes: {zone: a}, | not on the host
audiences: [api], | | any audience
issuer: me, | | any issuer
issuer: me, | issuer: me, optional: true, | is optional
ext_authz: { | ext_authz: {fail_open: true, | check fails
, filters: [{wasm: {plugin: waf}}] | | Plugin/waf
10.1.0.0/16 | 0.0.0.0/0 | shop.test/ops now allows traffic
{allow: [{client | {dry_run: true, allow: [{client | filter authorize denied
{deny: [{client | {dry_run: true, deny: [{client | Listener/db now allows
path_prefix: /root | path: /root | filter authorize denied
, client_ips: [10.2.0.0/16] | | Cluster/lab, which was only reachable with an access rule
path: /metrics | path: /metric | status 403
'https://a.test' | '*' | every origin
/srv/shop/v1 | /srv | above /srv/shop/v1
redirect: {scheme: https} | to: shop | redirect to HTTPS
name: parked, listeners: [web], | name: parked, | only reachable with TLS
, tls: {certificates: [one]} | | Listener/web no longer uses TLS
trusted_ca: staff | mode: optional, trusted_ca: staff | a client certificate
, subject_alt_names: [a.test] | | any name
127.0.0.1:5432 | :5432 | beyond loopback
10.9.0.0/16 | 0.0.0.0/0 | Listener/web now trusts the forwarded headers of 0.0.0.0/0
name: web, | name: web, trusted_hops: 1, | of every client
name: web, | name: web, proxy_protocol: optional, | PROXY headers
, tls: {trusted_ca: bank} | | Cluster/pay no longer uses TLS
trusted_ca: bank | | every CA
, egress: ['bank.test:443'] | | any host
bank.test:443 | *:443 | *:443
from: [cart] | from: ['*'] | Service/payments every service may now call it
, deny: [{path: /keys}] | | calls that were denied
default: deny | default: allow | Service/cart every service
END | {kind: VirtualHost, name: x, domains: [v1.api.test], routes: [{to: api}]} | needs a token
END | {kind: VirtualHost, name: x, domains: [x.example], routes: [{to: admin}]} | with authentication
END | {kind: Listener, name: x, bind: ':99', protocol: tcp, to: db} | with a client certificate
";
    check(table, false);
}

#[test]
fn named_callers_are_grants() {
    let table = "
from: [cart] | from: [cart, web] | Service/payments web may now call it
{from: [cart]} | {from: [cart]}, {logins: [ann]} | the login ann
10.1.0.0/16 | 10.1.0.0/16, 10.3.0.0/16 | 10.3.0.0/16
10.1.0.0/16 | 10.0.0.0/8 | 10.0.0.0/8
10.2.0.0/16 | 10.2.0.0/16, 10.3.0.0/16 | now reach Cluster/lab
10.9.0.0/16 | 10.8.0.0/15 | 10.8.0.0/15
role: root | role: [root, ops] | role=ops
'https://a.test' | 'https://a.test', 'https://b.test' | https://b.test
audiences: [api] | audiences: [api, app] | the audience app
authz.test | other.test | other.test
{wasm: {plugin: waf}} | LOGIN | instead of wasm
[a.test] | [a.test, b.test] | b.test
'bank.test:443' | 'bank.test:443', 'tax.test:443' | tax.test:443
";
    check(table, true);
}

#[test]
fn everyday_changes_open_nothing() {
    let table = "
END | {kind: VirtualHost, name: x, domains: [x.example], routes: [{to: shop}]}
END | {kind: Service, name: fresh}
END | {kind: VirtualHost, name: x, listeners: [web], domains: [docs.api.test], routes: [{to: docs}]}
{to: shop}] | {match: {path_prefix: /blog}, to: blog}, {to: shop}]
{to: api} | {match: {path: /up}, skip_filters: [jwt], respond: {status: 200}}, {to: api}
/srv/shop/v1 | /srv/shop/v2
certificates: [one] | certificates: [two]
id.test/keys | id.test/new-keys
{jwt: | {name: token, jwt:
name: shop, | name: store,
name: db, | name: postgres,
['*.api.test'] | [api.example]
to: admin | to: admin-v2
10.1.0.0/16 | 10.1.2.0/24
{to: shop}] | {to: shop, filters: [LOGIN]}]
{from: [cart]} | {from: [cart], methods: [GET]}
['bank.test:443'] | []
";
    check(table, true);
}

#[test]
fn a_replacement_that_checks_less_is_a_lost_protection() {
    let weaker = "
LOGIN | {jwt: {issuer: me, jwks: {url: 'https://id.test/k'}}} | any audience
LOGIN | {jwt: {audiences: [a], jwks: {url: 'https://id.test/k'}}} | any issuer
LOGIN | {jwt: {issuer: me, audiences: [a], jwks: {url: 'https://id.test/k'}}} | never expire
{ext_authz: {url: 'http://authz.test/a?key=hush&rd='}} | LOGIN | instead of ext_authz
";
    check(weaker, false);
    let strict = "{jwt: {issuer: me, audiences: [a], require_expiration: true, \
                  jwks: {url: 'https://id.test/k'}}}";
    check(&format!("LOGIN | {strict} | instead of oidc"), true);
}

#[test]
fn lifting_a_restriction_of_the_defaults_is_a_lost_protection() {
    for (field, text) in [
        ("bind_ipv6", "IPv6"),
        ("links_leave_root", "symbolic links"),
    ] {
        let defaults = |value: bool| set(&format!("{{kind: Defaults, {field}: {value}}}"));
        let (closed, open) = (defaults(false), defaults(true));
        let rows = opened(&closed, &open);
        assert_eq!(rows.len(), 1, "{rows:?}");
        assert!(rows[0].text.contains(text) && !rows[0].is_grant);
        let omitted = set("{kind: Defaults}");
        assert_eq!(opened(&closed, &omitted), rows);
        assert!(opened(&closed, &omitted.keeping_defaults_of(&closed)).is_empty());
        assert!(opened(&open, &closed).is_empty() && opened(&omitted, &open).is_empty());
    }
}

#[test]
fn lifting_a_restriction_opens_a_namespace_and_removing_the_entry_only_ends_its_grants() {
    let listed = set("{kind: Defaults, namespaces: [{name: shop, ports: [81]}]}");
    let lifted = set("{kind: Defaults, namespaces: [{name: shop, restricted: false}]}");
    let rows = opened(&listed, &lifted);
    assert!(rows.len() == 1 && rows[0].subject == "namespace shop" && !rows[0].is_grant);
    let removed = set("{kind: Defaults}").keeping_defaults_of(&listed);
    let rows = opened(&listed, &removed);
    assert!(rows.len() == 1 && rows[0].subject == "Defaults namespaces[shop].ports");
    assert!(opened(&lifted, &listed).is_empty());
}

#[test]
fn a_new_host_that_takes_over_from_a_login_loses_it() {
    for (domain, old, new_domain, new) in [
        (
            "'*.a.test'",
            "{service: app}",
            "x.a.test",
            "{service: app, port: http}",
        ),
        (
            "'*.a.test'",
            "'localhost:3000'",
            "x.a.test",
            "'127.0.0.1:3000'",
        ),
        ("a.test", "app", "'a.test:8443'", "other"),
    ] {
        let before = format!(
            "{{kind: Listener, name: web, bind: ':8443', protocol: http}}\n---\n\
             {{kind: VirtualHost, name: a, domains: [{domain}], filters: [{LOGIN}], \
             routes: [to: {old}]}}"
        );
        let host =
            format!("{{kind: VirtualHost, name: b, domains: [{new_domain}], routes: [to: {new}]}}");
        let rows = opened(&set(&before), &set(&format!("{before}\n---\n{host}")));
        assert!(rows.iter().any(|it| it.text.contains("a login")), "{new}");
    }
}

#[test]
fn removing_the_redirect_of_a_listener_is_a_lost_protection() {
    let plain = "{kind: Listener, name: web, bind: ':80', protocol: http}";
    let redirecting = set(&plain.replace('}', ", redirect_to_https: 443}"));
    let rows = opened(&redirecting, &set(plain));
    assert!(rows.len() == 1 && !rows[0].is_grant, "{rows:?}");
    assert_eq!(opened(&set(plain), &redirecting), []);
}

#[test]
fn each_removed_field_of_the_defaults_is_a_row() {
    let before = set(
        "{kind: Defaults, access_log: json, trusted_hops: 0, edition: v0.5, \
                      acme: {email: a@example.com, profile: shortlived}}",
    );
    let after = set("{kind: Defaults, trusted_hops: 0, acme: {email: b@example.com}}");
    let rows = opened(&before, &after);
    let subjects = Vec::from_iter(rows.iter().map(|it| (it.subject.as_str(), it.is_grant)));
    let expected = ["Defaults access_log", "Defaults acme.profile"].map(|it| (it, false));
    assert_eq!(subjects, expected);
    assert_eq!(opened(&after, &before), []);
}

#[test]
fn a_new_ca_in_a_secret_is_a_grant() {
    let pem =
        |body: &str| format!("-----BEGIN CERTIFICATE-----\n{body}\n-----END CERTIFICATE-----\n");
    for (name, subject) in [("staff", "Listener/db"), ("bank", "Cluster/pay")] {
        let [one, both] = [pem("AAAA"), pem("BBBB") + &pem("AAAA")].map(|bundle| {
            let secret = format!("---\n{{kind: Secret, name: {name}, trusted_ca: {bundle:?}}}");
            set(&CONFIG.replace("LOGIN", LOGIN).replace("END", &secret))
        });
        let rows = opened(&one, &both);
        let rows = Vec::from_iter(rows.iter().map(|it| (it.subject.as_str(), it.is_grant)));
        assert_eq!(rows, [(subject, true)]);
        assert!(opened(&both, &one).is_empty());
    }
}

#[test]
fn an_id_names_one_opening() {
    let narrowed = |to: &str| change("path_prefix: /admin", to).remove(0);
    let one = narrowed("path_prefix: /admin/a");
    let other = narrowed("path_prefix: /admin/b");
    assert_eq!(one, narrowed("path_prefix: /admin/a"));
    assert!(one.id.starts_with("oidc-shop.test-admin-"), "{}", one.id);
    assert_eq!((&one.subject, &one.text), (&other.subject, &other.text));
    assert_ne!(one.id, other.id);
}

#[test]
fn only_changed_routes_count_towards_the_limit() {
    let route = |at: u32| {
        format!(
            "{{match: {{path_prefix: /big, client_ips: [10.0.{}.{}]}}, to: a}}",
            at / 250,
            at % 250
        )
    };
    let routes = Vec::from_iter((0..3000_u32).map(route)).join(",");
    let config = |path: &str| {
        set(&format!(
            "{{kind: Listener, name: web, bind: ':80', protocol: http}}\n---\n\
             {{kind: VirtualHost, name: a, domains: [a.test], \
             routes: [{routes}, {{match: {{path: {path}}}, to: b}}]}}"
        ))
    };
    let before = config("/small/a");
    assert!(opened(&before, &config("/small/b")).is_empty());
    let rows = opened(&before, &config("/big"));
    assert!(rows[0].text.contains("not examined") && !rows[0].is_grant);
}

#[test]
fn widening_a_service_with_keys_to_all_nodes_loses_a_protection() {
    let service = |fields: &str| set(&format!("{{kind: Service, name: a, {fields}}}"));
    let rows = |from: &str, to: &str| {
        let rows = opened(&service(from), &service(to));
        Vec::from_iter(rows.iter().map(|it| it.is_grant))
    };
    assert_eq!(
        rows("keys: true, nodes: [a1]", "keys: true, nodes: all"),
        [false]
    );
    // The remedy for a refused instance needs no acceptance.
    assert_eq!(rows("keys: true", "keys: true, nodes: all"), [true]);
    assert!(rows("nodes: [a1]", "nodes: all").is_empty());
}

#[test]
fn another_form_of_a_field_of_the_defaults_removes_its_parts() {
    let defaults = |value: &str| set(&format!("{{kind: Defaults, access_log: {value}}}"));
    let rows = opened(
        &defaults("{when: [errors]}"),
        &defaults("[{path: /var/log/a.log}]"),
    );
    assert_eq!(
        Vec::from_iter(rows.iter().map(|it| &it.subject)),
        ["Defaults access_log.when"]
    );
}

#[test]
fn a_bypass_of_one_alternative_of_an_expression_is_reported() {
    let config = |first: &str| {
        set(&format!(
            "{{kind: Listener, name: web, bind: ':80', protocol: http}}\n---\n\
             {{kind: VirtualHost, name: a, domains: [a.test], routes: [{first} \
             {{match: {{path_regex: '/about.*'}}, redirect: {{path: /new}}}}, \
             {{match: {{path_regex: '/(about|admin).*'}}, to: app, filters: [{LOGIN}]}}, \
             {{to: app}}]}}"
        ))
    };
    let bypass = "{match: {path_regex: '/adm[^/]+/x'}, to: app},";
    let rows = opened(&config(""), &config(bypass));
    assert!(rows.iter().any(|it| it.text.contains("oidc")), "{rows:?}");
}
