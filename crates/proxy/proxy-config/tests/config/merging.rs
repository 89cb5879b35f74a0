//! Documents that are merged into stored resources.

use proptest::prelude::*;
use proptest::sample::subsequence;
use proptest::test_runner::RngSeed;
use proxy_config::{Resource, ResourceId, parse_documents, parse_manifests};
use proxy_syntax::Diagnostic;

fn parsed(text: &str) -> Resource {
    parse_documents("in.yaml", text).unwrap().remove(0)
}

fn merged(stored: &Resource, text: &str) -> Result<Resource, Vec<Diagnostic>> {
    let value = |id: &ResourceId| (*id == stored.id()).then(|| stored.canonical_json());
    let all = parse_manifests([("in.yaml", text)], &|_, _| unreachable!(), &value);
    all.map(|mut it| it.remove(0))
}

#[test]
fn maps_are_merged_lists_are_replaced_and_null_removes() {
    for (stored, patch, expected) in [
        (
            "acme: {email: a@example.com}",
            "acme: {profile: shortlived}",
            "acme: {email: a@example.com, profile: shortlived}",
        ),
        (
            "trusted_proxies: [10.1.0.0/16]",
            "trusted_proxies: [10.2.0.0/16]",
            "trusted_proxies: [10.2.0.0/16]",
        ),
        (
            "access_log: json, trusted_hops: 1",
            "access_log: null",
            "trusted_hops: 1",
        ),
        (
            "authorization: {default: deny}",
            "authorization: {default: allow}",
            "authorization: {default: allow}",
        ),
        (
            "namespaces: [{name: a, ports: [81]}, {name: b, ports: [82]}]",
            "namespaces: [{name: c}, {name: a, hosts: [a.test]}]",
            "namespaces: [{name: a, ports: [81], hosts: [a.test]}, {name: b, ports: [82]}, {name: c}]",
        ),
    ] {
        let document = |fields: &str| format!("{{kind: Defaults, {fields}}}");
        let result = merged(&parsed(&document(stored)), &document(patch));
        let result = result.unwrap();
        assert_eq!(result, parsed(&document(expected)), "{patch}");
        assert_eq!(merged(&result, &document(patch)).unwrap(), result);
    }
}

#[test]
fn a_document_may_omit_required_fields_only_if_they_are_stored() {
    let stored = parsed("{kind: Listener, name: web, bind: ':80', protocol: http, owner: git}");
    let result = merged(&stored, "{kind: listener, name: web, trusted_hops: 1}");
    let expected = "{kind: Listener, name: web, bind: ':80', protocol: http, trusted_hops: 1}";
    assert_eq!(result.unwrap(), parsed(expected));
    let errors = merged(&stored, "{kind: Listener, name: other, trusted_hops: 1}").unwrap_err();
    assert!(format!("{errors:?}").contains("bind"), "{errors:?}");
}

const FIELDS: [&str; 6] = [
    "access_log: json",
    "acme: {email: a@example.com}",
    "authorization: {default: deny}",
    "namespaces: [{name: b, ports: [81]}, {name: a}]",
    "retry: {times: 0}",
    "traffic_sample: false",
];

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn a_merge_has_the_fields_of_both(
        old in subsequence(&FIELDS[..], 0..=6),
        new in subsequence(&FIELDS[..], 0..=6),
    ) {
        let document = |fields: &[&str]| format!("kind: Defaults\n{}", fields.join("\n"));
        let both = Vec::from_iter(FIELDS.into_iter().filter(|it| old.contains(it) || new.contains(it)));
        let result = merged(&parsed(&document(&old)), &document(&new)).unwrap();
        prop_assert_eq!(result, parsed(&document(&both)));
    }
}
