//! What a node serves in place of a quarantined config.

use proxy_config::{ConfigSet, Kind, validate_config};
use proxy_inspect::access::{closed_fallback, opened};

use crate::{compiled, named, routed, set, with};

const OPEN: &str = "
{kind: Listener, name: web, bind: ':80', protocol: http}
---
{kind: Listener, name: db, bind: ':5432', protocol: tcp, to: app}
---
{kind: Cluster, name: app, endpoints: ['10.0.0.1:80']}
---
{kind: Service, name: pay}
---
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: app}]}
---
{kind: VirtualHost, name: blog, domains: [blog.test], routes: [{to: '10.0.0.2:80'}]}";
const LOGIN: &str = "filters: [{jwt: {jwks: {url: 'https://id.test/keys'}}}]";

/// The fallback for a version that adds `change`. It is valid, and opens nothing of that version.
fn fallback(change: &str) -> ConfigSet {
    let quarantined = with(&set(OPEN), &change.replace("LOGIN", LOGIN));
    let closed = closed_fallback(&set(OPEN), &quarantined);
    validate_config(&closed).unwrap();
    assert!(routed(&compiled(&closed), "blog.test", "/").is_some());
    closed
}

fn is_served(config: &ConfigSet, path: &str) -> bool {
    routed(&compiled(config), "shop.test", path).is_some()
}

#[test]
fn only_the_protected_part_of_a_route_is_closed() {
    let closed = fallback(
        "{kind: VirtualHost, name: shop, domains: [shop.test], \
         routes: [{match: {path_prefix: /admin}, to: app, LOGIN}, {to: app}]}",
    );
    assert!(!is_served(&closed, "/admin/users") && is_served(&closed, "/cart"));
    let closed = fallback(
        "{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: app}], LOGIN}",
    );
    assert!(!is_served(&closed, "/cart"));
}

#[test]
fn a_change_that_adds_no_protection_closes_nothing() {
    let closed = fallback(
        "[{kind: Defaults, route_timeout: 3s}, {kind: Cluster, name: app, endpoints: ['10.0.0.3:80']}]",
    );
    assert_eq!(closed.changed_since(&set(OPEN)).count(), 0);
}

#[test]
fn a_listener_or_a_cluster_that_would_lose_a_protection_serves_nothing() {
    for change in [
        "{kind: Listener, name: db, bind: '127.0.0.1:5432', protocol: tcp, to: app}",
        "{kind: Listener, name: db, bind: ':5432', protocol: tcp, to: app, \
         filters: [{authorize: {allow: [{client_ips: [10.0.0.0/8]}]}}]}",
    ] {
        let listeners = compiled(&fallback(change)).config.listeners.clone();
        assert_eq!(Vec::from_iter(listeners.into_keys()), [named("web")]);
    }
    let closed = fallback("{kind: Cluster, name: app, endpoints: ['a.test:443'], tls: {}}");
    let cluster = closed.of_kind(Kind::Cluster).next().unwrap().to_yaml();
    assert!(!cluster.contains("endpoints"), "{cluster}");
}

#[test]
fn a_listener_closes_beside_its_twin_and_keeps_serving_under_narrower_trust() {
    let twins = "[{kind: Listener, name: web, bind: ':80', protocol: http, nodes: [n1]},
        {kind: Listener, name: twin, bind: ':80', protocol: http, nodes: [n2]},
        {kind: VirtualHost, name: own, listeners: [twin], domains: [a.test], routes: [to: app]},
        {kind: Defaults, trusted_proxies: [10.0.0.0/8]}]";
    let earlier = with(&set(OPEN), twins);
    let change = "[{kind: Listener, name: twin, bind: '127.0.0.1:80', protocol: http, nodes: [n2]},
        {kind: Defaults, trusted_proxies: [10.1.0.0/16]}]";
    let quarantined = with(&earlier, change);
    let closed = closed_fallback(&earlier, &quarantined);
    validate_config(&closed).unwrap();
    assert_eq!(opened(&quarantined, &closed), []);
    assert!(is_served(&closed, "/") && closed.of_kind(Kind::Listener).count() == 2);
}

#[test]
fn calls_between_services_keep_the_newer_policy() {
    for change in [
        "{kind: Authorization, name: pay, service: pay, allow: [{from: [edge]}]}",
        "{kind: Defaults, authorization: {default: deny}}",
        "[{kind: Service, name: new}, {kind: Authorization, name: new, service: new}, \
         {kind: Authorization, name: pay, service: pay, allow: [{from: [new]}]}]",
    ] {
        assert_eq!(opened(&with(&set(OPEN), change), &fallback(change)), []);
    }
    let closed = fallback(
        "{kind: VirtualHost, name: pay, domains: [pay.skein], routes: [{to: {service: pay}}], LOGIN}",
    );
    assert_eq!(closed.of_kind(Kind::VirtualHost).count(), 3);
}

#[test]
fn a_rotated_secret_stays_unless_the_earlier_config_needs_a_value_that_is_gone() {
    let secret = |values: &str| format!("{{kind: Secret, name: db, values: {{{values}}}}}");
    let settings = "{kind: Settings, name: pay, env: {A: {secret: db, key: a}}}";
    let earlier = with(&with(&set(OPEN), &secret("a: leaked")), settings);
    for (values, is_kept) in [("a: rotated", true), ("b: renamed", false)] {
        let closed = closed_fallback(&earlier, &with(&set(OPEN), &secret(values)));
        assert_eq!(closed.changed_since(&earlier).count(), usize::from(is_kept));
    }
}
