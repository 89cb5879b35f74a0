//! Tests of the migration's steps, and of the properties that its callers rely on.

use proptest::prelude::*;
use serde_json::{Value, json};

use super::*;
use crate::pipeline::compile::validate_config;
use crate::pipeline::parse::parse_documents;

const EDITIONS: [Edition; 4] = [Edition::V0_2, Edition::V0_3, Edition::V0_4, CURRENT];
/// Each is valid beside any selection of the others.
const RESOURCES: [&str; 8] = [
    "{kind: Listener, name: web, bind: ':80', protocol: http}",
    "{kind: Cluster, name: plain, endpoints: ['a.test:1']}",
    "{kind: Cluster, name: set, endpoints: ['a.test:1'], http: h2, limits: {requests: 5}}",
    "{kind: VirtualHost, name: app, domains: [app.test], routes: [{match: {path: /ws}, \
     to: 'a.test:1', upgrades: [websocket]}, {match: {path: /no}, to: 'a.test:1', upgrades: []}, \
     {to: 'a.test:1'}]}",
    "{kind: VirtualHost, name: site, domains: [site.test], routes: [{files: {root: /srv, \
     content_types: {MD: text/plain}}}]}",
    "{kind: Service, namespace: pay, name: api}\n---\n{kind: VirtualHost, namespace: shop, \
     name: pay, domains: [pay.test], routes: [{to: {service: pay/api}}]}",
    "{kind: Authorization, namespace: pay, name: all, allow: [{from: [edge]}]}",
    "{kind: VirtualHost, name: serve, owner: skein-serve, domains: [serve.test], \
     routes: [{to: 'a.test:1'}]}",
];

fn config(documents: &[&str]) -> ConfigSet {
    let resources = documents.iter().map(|text| parse_documents("", text));
    resources.flat_map(Result::unwrap).collect()
}

fn json_of(config: &ConfigSet, key: &str) -> Value {
    let id = ResourceId::from_key(&format!("/skein/config/{key}")).unwrap();
    serde_json::from_slice(&config.resource(&id).unwrap().canonical_json()).unwrap()
}

fn migrated(edition: Edition, key: &str) -> Value {
    json_of(&migrate_for_commit(&config(&RESOURCES), edition), key)
}

#[test]
fn what_was_closed_is_written_into_the_defaults() {
    for (edition, ipv6, links) in [
        (Edition::V0_2, json!(false), json!(false)),
        (Edition::V0_3, Value::Null, json!(false)),
        (Edition::V0_4, Value::Null, Value::Null),
    ] {
        let defaults = migrated(edition, "default/Defaults/default");
        assert_eq!(defaults["bind_ipv6"], ipv6);
        assert_eq!(defaults["links_leave_root"], links);
        assert_eq!(defaults["lenient_urls"], false);
        assert_eq!(defaults["escaped_slashes"], "refuse");
        assert_eq!(defaults["stream_idle_timeout"], "5m");
        assert!(defaults["route_timeout"].is_null() && defaults["edition"].is_null());
    }
}

#[test]
fn a_named_edition_and_explicit_settings_take_precedence() {
    let stored = config(&["{kind: Defaults, edition: v0.4, lenient_urls: true}"]);
    let defaults = json_of(&migrate(&stored, OLDEST), "default/Defaults/default");
    assert!(defaults["bind_ipv6"].is_null() && defaults["lenient_urls"] == true);
    let switched = config(&["{kind: Defaults, edition: v0.5}", RESOURCES[1]]);
    assert!(migrate_for_commit(&switched, OLDEST).is_same_as(&switched));
}

#[test]
fn a_cluster_keeps_its_protocol_and_limits_without_capping_its_tunnels() {
    let plain = migrated(Edition::V0_4, "default/Cluster/plain");
    let limits = json!({"connections": 1024, "pending": 1024, "tunnels": 65536});
    assert_eq!((&plain["http"], &plain["limits"]), (&json!("h1"), &limits));
    let set = migrated(Edition::V0_4, "default/Cluster/set");
    let limits = json!({"connections": 1024, "pending": 1024, "requests": 5, "tunnels": 5});
    assert_eq!((&set["http"], &set["limits"]), (&json!("h2"), &limits));

    let http1 = RESOURCES[2].replace("h2", "h1");
    let http1 = json_of(&migrate(&config(&[&http1]), OLDEST), "default/Cluster/set");
    assert_eq!(http1["limits"]["tunnels"], 65536);
}

#[test]
fn a_route_forwards_no_new_upgrade_and_keeps_its_charsets() {
    let routes = &migrated(Edition::V0_4, "default/VirtualHost/app")["routes"];
    assert_eq!(routes[0]["upgrades"], json!(["websocket"]));
    assert_eq!(routes[2]["upgrades"], json!([]));
    let served = migrated(Edition::V0_4, "default/VirtualHost/serve");
    assert!(served["routes"][0]["upgrades"].is_null());

    let types = |edition| {
        migrated(edition, "default/VirtualHost/site")["routes"][0]["files"]["content_types"].take()
    };
    assert_eq!(types(Edition::V0_3)["html"], "text/html; charset=utf-8");
    assert!(types(Edition::V0_3)["md"].is_null());
    assert_eq!(types(Edition::V0_4), json!({"MD": "text/plain"}));
}

#[test]
fn only_a_covered_service_lists_the_namespaces_that_route_to_it() {
    let service = migrated(OLDEST, "pay/Service/api");
    assert_eq!(service["edge_namespaces"], json!(["shop"]));
    let uncovered = migrate(&config(&RESOURCES[5..6]), OLDEST);
    assert!(json_of(&uncovered, "pay/Service/api")["edge_namespaces"].is_null());
}

#[test]
fn an_older_edition_is_refused_with_its_own_settings() {
    let remedy = |edition: &str| {
        let defaults = format!("{{kind: Defaults, edition: {edition}}}");
        edition_error(&config(&[&defaults])).map(|error| error.to_string())
    };
    assert!(remedy("v0.2").unwrap().contains("`bind_ipv6: false`"));
    let text = remedy("v0.3").unwrap();
    assert!(!text.contains("bind_ipv6") && text.contains("`links_leave_root: false`"));
    assert_eq!(remedy("v0.5"), None);
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 64,
        rng_seed: proptest::test_runner::RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn every_form_of_a_migrated_config_means_the_same(
        documents in proptest::sample::subsequence(&RESOURCES[..], 0..=RESOURCES.len()),
        first in proptest::sample::select(&EDITIONS[..]),
        named in proptest::option::of(proptest::sample::select(&EDITIONS[..])),
    ) {
        let defaults = named.map(|edition| format!("{{kind: Defaults, edition: {edition}}}"));
        let stored = config(&[&documents[..], defaults.as_deref().as_slice()].concat());
        let migrated = migrate(&stored, first);
        prop_assert!(migrate(&migrated, first).is_same_as(&migrated));
        prop_assert_eq!(source_edition(&migrated), named.unwrap_or(first));

        // As a node saves and loads it.
        let saved = readable_by_0_6(&migrated);
        let pairs = saved.resources().map(|resource| (resource.key(), resource.canonical_json(), 0));
        let pairs = Vec::from_iter(pairs);
        for (key, value, _) in &pairs {
            prop_assert!(crate::newer_than(model::Version::FLOOR, key, value).is_empty());
        }
        prop_assert!(migrate(&ConfigSet::from_pairs(pairs), CURRENT).is_same_as(&migrated));

        let committed = migrate_for_commit(&stored, first);
        prop_assert!(migrate(&committed, CURRENT).is_same_as(&committed));
        let validated = validate_config(&committed).unwrap();
        if named.unwrap_or(first) == OLDEST {
            prop_assert!(validated.foreign_edge_routes_since(&Default::default()).is_empty());
        }
    }
}
