//! What is derived from a change must equal what a pass over the whole config gives.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::test_runner::RngSeed;

use super::tests::{dns_names, secret};
use super::*;
use crate::pipeline::compile::validate_config;
use crate::pipeline::indexed::IndexedSet;
use crate::pipeline::parse::parse_documents;

/// A few versions of each of a few resources, which refer to each other.
fn resources() -> Vec<Resource> {
    let mut texts = Vec::new();
    let mut add = |head: &str, versions: &[&str]| {
        texts.extend(versions.iter().map(|it| format!("{{kind: {head}, {it}}}")));
    };
    for name in ["a", "b"] {
        let service = ["ports: [80]", "ports: [81], protocol: tcp"];
        add(&format!("Service, name: {name}"), &service);
        let authorization = [
            "service: a, allow: [{from: [b], methods: [GET]}]",
            "service: a, deny: [{from: [edge]}]",
            "service: b, deny: [{from: [a]}]",
            "allow: [{from: [other/a], ports: [81]}]",
            "deny: [{from: [b]}]",
        ];
        add(&format!("Authorization, name: {name}"), &authorization);
        let host = [
            "domains: [a.skein], routes: [{to: {service: a}}]",
            "domains: [b.skein], routes: [{respond: {status: 200}}]",
            "domains: [a.test], routes: [{to: c}, {to: c}]",
            "domains: [b.test], routes: [{to: 'localhost:81'}]",
        ];
        add(&format!("VirtualHost, name: {name}"), &host);
    }
    let member = ["labels: {tier: pci}", "labels: {tier: web}"];
    add("Service, namespace: other, name: a", &member);
    let segment = ["service_labels: {tier: pci}", "namespaces: [other]"];
    add("Segment, name: pci", &segment);
    let cluster = [
        "endpoints: ['10.0.0.1:1']",
        "endpoints: ['10.0.0.1:1'], http: h1, tls: {sni: a.test, alpn: [h2]}",
    ];
    add("Cluster, name: c", &cluster);
    let listener = [
        "bind: ':80', protocol: tcp, to: c",
        "bind: ':80', protocol: http",
        "bind: ':80', protocol: http, tls: {certificates: [s]}",
    ];
    add("Listener, name: l", &listener);
    texts.extend(["a.test", "b.test"].map(|names| secret("s", names)));
    texts.push(secret("s", "a.test").replace("AAAA", "BBBB"));
    let parse = |text: &String| parse_documents("in", text).unwrap();
    texts.iter().flat_map(parse).collect()
}

/// Each resource is written if its flag is set, and otherwise deleted.
fn change() -> impl Strategy<Value = Vec<(Resource, bool)>> {
    prop::collection::vec((select(resources()), prop::bool::weighted(0.75)), 1..3)
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(1),
        ..Default::default()
    })]

    #[test]
    fn a_change_is_linked_indexed_and_reviewed_like_the_whole_config(
        changes in prop::collection::vec(change(), 30),
    ) {
        let mut before = Validated::default();
        for change in changes {
            let mut set = before.resources().clone();
            let touched = BTreeSet::from_iter(change.iter().map(|(it, _)| it.id()));
            for (resource, is_written) in change {
                if is_written {
                    set.insert(resource);
                } else {
                    set.remove(&resource.id());
                }
            }
            let fresh = IndexedSet::from(&set);
            prop_assert!(IndexedSet::from(&before).advanced_to(set.clone()).has_index_of(&fresh));
            let after = before.next(&set);
            prop_assert_eq!(after.is_ok(), validate_config(&set).is_ok());
            let Ok(after) = after else { continue };
            prop_assert!(IndexedSet::from(&after).has_index_of(&fresh));

            let everything = Scope {
                touched: &touched,
                related: &before.all_ids() | &after.all_ids(),
                changes_names: true,
            };
            let environment = Environment { nodes: None, dns_names: Some(dns_names) };
            prop_assert_eq!(
                after.warnings_since(&before, &touched, environment),
                after.new_warnings(&before, &everything, environment)
            );
            before = after;
        }
    }
}
