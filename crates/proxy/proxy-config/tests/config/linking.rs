//! Validation across resources, and its diagnostics.

use proxy_config::{Change, ConfigSet, Kind, RESOURCES_MAX, ResourceId, validate_config};

use crate::{BASE, compiled, named, routed, set, texts, with, without};

fn rejections(set: &ConfigSet) -> Vec<String> {
    texts(&validate_config(set).expect_err("the set is inconsistent"))
}

/// Asserts that applying `change` to the base is rejected with each of `parts`, by both the full
/// and the incremental check.
fn assert_rejected(change: &str, parts: &[&str]) {
    let base = set(BASE);
    let next = with(&base, change);
    let incremental = validate_config(&base)
        .unwrap()
        .next(&next)
        .expect_err("the change is inconsistent");
    for found in [rejections(&next), texts(&incremental)] {
        for part in parts {
            assert!(
                found.iter().any(|error| error.contains(part)),
                "{found:?} should have {part}"
            );
        }
        assert_eq!(found.len(), parts.len(), "{found:?}");
    }
}

#[test]
fn dangling_references_are_rejected_with_a_suggestion() {
    assert_rejected(
        "{kind: VirtualHost, name: h, domains: [h], listeners: [wbe, raw], routes: [{to: shopp}, {to: {b: 1, c/d: 1}}]}
---
{kind: Cluster, name: shop, endpoints: [10.0.0.1:80]}
---
{kind: Listener, name: raw, bind: ':1', protocol: tcp, to: nobody}",
        &[
            "VirtualHost/h: routes[0].to: there is no Cluster `shopp`; did you mean `shop`? \
             (in.yaml:1:1)",
            "VirtualHost/h: routes[1].to: there is no Cluster `c/d`; add a Cluster with this name",
            "VirtualHost/h: listeners[0]: there is no Listener `wbe`; did you mean `web`?",
            "VirtualHost/h: listeners[1]: Listener/raw is not an http listener",
            "Listener/raw: to: there is no Cluster `nobody`",
        ],
    );
}

#[test]
fn a_referenced_resource_cannot_be_deleted() {
    let base = set(BASE);
    let checked = validate_config(&base).unwrap();
    let found = checked
        .next(&without(&base, Kind::Cluster, "b"))
        .unwrap_err();
    assert_eq!(texts(&found).len(), 1);
    assert!(
        texts(&found)[0].starts_with("VirtualHost/shop: routes[1].to: there is no Cluster `b`")
    );
    assert!(texts(&found)[0].contains("it is still used here; remove this reference first"));
    let named_listener = with(
        &base,
        "{kind: VirtualHost, name: h, domains: [h], listeners: [web], routes: [{to: a}]}",
    );
    let checked = checked.next(&named_listener).unwrap();
    let found = checked
        .next(&without(&named_listener, Kind::Listener, "web"))
        .unwrap_err();
    assert!(
        texts(&found)[0].starts_with("VirtualHost/h: listeners[0]: there is no Listener `web`")
    );
    // It can be deleted together with its last referrer.
    let both = without(
        &without(&base, Kind::Cluster, "b"),
        Kind::VirtualHost,
        "shop",
    );
    assert!(validate_config(&base).unwrap().next(&both).is_ok());
}

#[test]
fn a_domain_is_served_once_per_listener() {
    assert_rejected(
        "{kind: VirtualHost, name: other, domains: [x.test, SHOP.test], routes: [{to: a}]}",
        &["already serves `shop.test` on the same listener; remove it from one of them"],
    );
    // A domain may repeat on disjoint listeners or nodes.
    let base = set(BASE);
    let apart = with(
        &base,
        "{kind: Listener, name: web2, bind: ':81', protocol: http}
---
{kind: VirtualHost, name: one, domains: [x], listeners: [web], routes: [{to: a}]}
---
{kind: VirtualHost, name: two, domains: [x], listeners: [web2], routes: [{to: a}]}
---
{kind: VirtualHost, name: three, domains: [y], nodes: [n1], routes: [{to: a}]}
---
{kind: VirtualHost, name: four, domains: [y], nodes: [n2], routes: [{to: a}]}",
    );
    assert!(validate_config(&apart).is_ok());
    let meeting = with(
        &apart,
        "{kind: VirtualHost, name: five, domains: [x], routes: [{to: a}]}",
    );
    assert_eq!(rejections(&meeting).len(), 2);
}

#[test]
fn ports_conflict_where_node_selectors_may_overlap() {
    for (bind, nodes, conflicts) in [
        (":80", "", true),
        ("0.0.0.0:80", "", true),
        ("127.0.0.1:80", "", true),
        ("'[::]:80'", "", true),
        (":81", "", false),
        (":80", "nodes: [n1],", true),
    ] {
        let bind = if bind.starts_with('\'') {
            bind.to_owned()
        } else {
            format!("'{bind}'")
        };
        let next = with(
            &set(BASE),
            &format!("{{kind: Listener, name: z, {nodes} bind: {bind}, protocol: tcp, to: a}}"),
        );
        assert_eq!(validate_config(&next).is_err(), conflicts, "{bind} {nodes}");
    }
    let listener = |name: &str, bind: &str, nodes: &str| {
        format!(
            "{{kind: Listener, name: {name}, nodes: {nodes}, bind: '{bind}', protocol: http}}\n---\n"
        )
    };
    let apart = [
        listener("one", ":90", "[n1]") + &listener("two", ":90", "[n2]"),
        listener("one", ":90", "{zone: a}") + &listener("two", ":90", "{zone: b}"),
        listener("one", "10.0.0.1:90", "[n1]") + &listener("two", "10.0.0.2:90", "[n1]"),
    ];
    for text in apart {
        assert!(validate_config(&with(&set(BASE), &text)).is_ok(), "{text}");
    }
    // A label selector and a name selector may overlap.
    let found = rejections(&with(
        &set(BASE),
        &(listener("one", ":90", "{zone: a}") + &listener("two", ":90", "[n2]")),
    ));
    assert!(
        found[0].contains("bind: `:90` is taken by Listener/one (`:90`)"),
        "{found:?}"
    );
}

#[test]
fn a_referenced_resource_must_be_on_the_same_nodes() {
    assert_rejected(
        "{kind: Cluster, name: c, nodes: [n1], endpoints: [10.0.0.1:80]}
---
{kind: VirtualHost, name: h, domains: [h], routes: [{to: c}]}
---
{kind: VirtualHost, name: i, nodes: [n1], domains: [i], routes: [{to: c}]}
---
{kind: Listener, name: raw, nodes: [n2], bind: ':1', protocol: tcp, to: c}
---
{kind: Listener, name: far, nodes: [n3], bind: ':2', protocol: http}
---
{kind: VirtualHost, name: j, nodes: [n1], listeners: [far], domains: [j], routes: [{to: a}]}",
        &[
            "VirtualHost/h: routes[0].to: Cluster/c is not on every node that this resource is on",
            "Listener/raw: to: Cluster/c is not on every node that this resource is on",
            "VirtualHost/j: listeners[0]: Listener/far is on none of the nodes that this \
             resource is on",
        ],
    );
}

#[test]
fn failing_expectations_report_the_actual_route() {
    assert_rejected(
        "kind: VirtualHost
name: h
domains: [h.test]
routes:
- {match: {path_prefix: /api, methods: [GET]}, to: {a: 1, b: 1}}
- {match: {headers: [{name: x, exact: y}]}, to: b}
expect:
- {get: /api/x?q=1, to: a}
- {get: /api/x, to: b}
- {get: /apis, status: 404}
- {get: /api, method: POST, status: 404}
- {get: /, headers: {X: y}, to: b}
- {get: /apis, to: a}
- {get: /api, status: 404}
- {get: /, headers: {x: y}, to: a}",
        &[
            "VirtualHost/h: expect[5]: GET /apis should go to a, but no route matches; fix",
            "VirtualHost/h: expect[6]: GET /api should go to status 404, but routes[0] matches: \
             forward to a 1, b 1",
            "VirtualHost/h: expect[7]: GET / should go to a, but routes[1] matches: forward to b",
        ],
    );
}

#[test]
fn expectations_guard_later_changes() {
    let base = with(
        &set(BASE),
        "{kind: VirtualHost, name: shop, domains: [shop.test], expect: [{get: /a, to: a}], \
         routes: [{match: {path_prefix: /a}, to: a}, {to: b}]}",
    );
    let checked = validate_config(&base).unwrap();
    let broken = with(
        &base,
        "{kind: VirtualHost, name: shop, domains: [shop.test], expect: [{get: /a, to: a}], \
         routes: [{to: b}]}",
    );
    assert!(checked.next(&broken).is_err());
}

#[test]
fn a_route_that_can_never_match_is_reported_but_accepted() {
    let invalid = with(
        &set(BASE),
        "{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{to: b}, {match: {path: \
         /a}, to: a}]}",
    );
    let checked = validate_config(&invalid).unwrap();
    let warnings = texts(&checked.warnings());
    assert_eq!(warnings.len(), 1);
    assert!(
        warnings[0].starts_with(
            "VirtualHost/shop: routes[1]: this route can never match, because routes[0]"
        )
    );
    let fixed = checked.next(&set(BASE)).unwrap();
    assert!(fixed.warnings().is_empty());
}

#[test]
fn the_changes_of_one_step_are_validated_together() {
    let base = with(
        &set(BASE),
        "{kind: VirtualHost, name: blog, domains: [blog.test], routes: [{to: a}]}",
    );
    let checked = validate_config(&base).unwrap();
    // Two virtual hosts swap domains, and a cluster is deleted with its last reference.
    let swapped = with(
        &base,
        "{kind: VirtualHost, name: blog, domains: [shop.test], routes: [{to: b}]}
---
{kind: VirtualHost, name: shop, domains: [blog.test], routes: [{to: b}]}",
    );
    let swapped = without(&swapped, Kind::Cluster, "a");
    assert!(checked.next(&swapped).is_ok());
}

#[test]
fn invalid_keys_and_values_are_reported() {
    let mut base = set(BASE);
    let change = |key, value| Change {
        key,
        value: Some(value),
        mod_revision: 7,
    };
    base.apply([
        change(b"/skein/config/default/Cluster/c", b"{".as_slice()),
        change(
            b"/skein/config/default/Cluster/d",
            br#"{"kind":"Cluster","name":"e","endpoints":["1.1.1.1:1"]}"#,
        ),
        change(b"/skein/config/default/Teapot/t", b"{}"),
        change(b"/skein/config/\xff", b"{}"),
    ]);
    let found = rejections(&base);
    assert_eq!(found.len(), 4, "{found:?}");
    for part in [
        "Cluster/c: this is not valid JSON",
        "defines Cluster/e",
        "/Teapot/t: not a valid resource key",
    ] {
        assert!(
            found.iter().any(|error| error.contains(part)),
            "{found:?} should have {part}"
        );
    }
    let gone = |key| Change {
        key,
        value: None,
        mod_revision: 8,
    };
    base.apply([
        gone(b"/skein/config/default/Cluster/c".as_slice()),
        gone(b"/skein/config/default/Cluster/d"),
        gone(b"/skein/config/default/Teapot/t"),
        gone(b"/skein/config/\xff"),
    ]);
    assert!(validate_config(&base).is_ok());
}

#[test]
fn rejects_too_many_resources() {
    let mut many = set(BASE);
    let key = |index: usize| format!("/skein/config/default/X/{index}");
    for index in 0..=RESOURCES_MAX {
        many.apply([Change {
            key: key(index).as_bytes(),
            value: Some(b""),
            mod_revision: 1,
        }]);
    }
    let found = validate_config(&many).unwrap_err();
    assert!(
        found
            .iter()
            .any(|error| error.message.contains("more than the limit of 100000"))
    );
}

#[test]
fn a_node_keeps_the_previous_version_of_rejected_resources() {
    let first = compiled(&set(BASE));
    assert!(first.rejected.is_empty());
    let bad = with(
        &without(&set(BASE), Kind::Cluster, "b"),
        "{kind: VirtualHost, name: new, domains: [new.test], routes: [{to: nobody}]}
---
{kind: VirtualHost, name: good, domains: [good.test], routes: [{to: a}]}
---
{kind: Cluster, name: a, endpoints: [10.0.0.9:80]}",
    );
    let next = proxy_config::compile(
        &bad,
        &crate::node("n1", &[]),
        Some(&first),
        model::ConfigRevision(2),
    );
    assert_eq!(next.rejected.len(), 2, "{:?}", texts(&next.rejected));
    assert_eq!(
        routed(&next, "shop.test", "/").as_deref(),
        Some("b"),
        "its cluster is kept for it"
    );
    assert_eq!(routed(&next, "good.test", "/").as_deref(), Some("a"));
    assert_eq!(routed(&next, "new.test", "/"), None);
    let a = &next.config.clusters[&named("a")];
    assert_eq!(a.endpoints[0].address.to_string(), "10.0.0.9:80");
    // The last known good config compiles without errors.
    assert!(compiled(next.applied()).rejected.is_empty());
    // Once the error is fixed, everything applies.
    let fixed = with(
        &bad,
        "{kind: Cluster, name: nobody, endpoints: [10.0.0.3:80]}",
    );
    let fixed = with(&fixed, "{kind: Cluster, name: b, endpoints: [10.0.0.4:80]}");
    let last = proxy_config::compile(
        &fixed,
        &crate::node("n1", &[]),
        Some(&next),
        model::ConfigRevision(3),
    );
    assert!(last.rejected.is_empty(), "{:?}", texts(&last.rejected));
    assert_eq!(routed(&last, "new.test", "/").as_deref(), Some("nobody"));
}

#[test]
fn a_node_that_starts_with_an_invalid_resource_serves_the_rest() {
    let mut bad = set(BASE);
    bad.apply([Change {
        key: b"/skein/config/default/Cluster/a",
        value: Some(b"{\"kind\":\"Cluster\",\"from\":\"the future\"}"),
        mod_revision: 9,
    }]);
    let bad = with(
        &bad,
        "{kind: VirtualHost, name: other, domains: [other.test], routes: [{to: b}]}",
    );
    let compiled = compiled(&bad);
    assert_eq!(routed(&compiled, "other.test", "/").as_deref(), Some("b"));
    assert_eq!(
        routed(&compiled, "shop.test", "/a"),
        None,
        "its cluster is unreadable"
    );
    assert!(
        texts(&compiled.rejected)
            .iter()
            .any(|error| error.starts_with("VirtualHost/shop"))
    );
}

#[test]
fn a_stored_set_keeps_mod_revisions() {
    let base = set(BASE);
    let pairs: Vec<_> = base
        .resources()
        .zip(1i64..)
        .map(|(resource, revision)| (resource.key(), resource.canonical_json(), revision))
        .collect();
    let mut stored = ConfigSet::from_pairs(pairs);
    assert_eq!(stored.len(), 4);
    let id = |kind, name| ResourceId {
        kind,
        name: named(name),
    };
    let shop = id(Kind::VirtualHost, "shop");
    assert_eq!(stored.mod_revision(&shop), Some(3));
    assert_eq!(stored.resource(&shop), base.resource(&shop));
    let checked = validate_config(&stored).unwrap();
    assert_eq!(checked.resources().mod_revision(&shop), Some(3));
    let before = stored.clone();
    stored.apply([Change {
        key: shop.key().as_bytes(),
        value: None,
        mod_revision: 9,
    }]);
    assert_eq!((stored.len(), before.len()), (3, 4));
    assert!(stored.resource(&shop).is_none() && before.resource(&shop).is_some());
}

#[test]
fn domains_with_different_ports_do_not_conflict() {
    let other = |domain: &str| {
        let host = format!(
            "{{kind: VirtualHost, name: other, domains: ['{domain}'], routes: [{{to: a}}],
              expect: [{{get: /, to: a}}, {{get: /, host: '{domain}', to: a}}]}}"
        );
        validate_config(&with(&set(BASE), &host))
            .map_or_else(|errors| texts(&errors), |_| Vec::new())
    };
    assert_eq!(other("shop.test:8443"), [""; 0]);
    let errors = other("shop.test");
    assert!(errors[0].contains("serves `shop.test` on the same listener"));
    let wrong = "{kind: VirtualHost, name: o, domains: ['o:81'], routes: [{to: a}],
                  expect: [{get: /, host: 'o:82', to: a}]}";
    let errors = texts(&proxy_config::parse_documents("in", wrong).unwrap_err());
    assert!(
        errors[0].contains("`o:82` matches none of the domains"),
        "{errors:?}"
    );
    let explained = |url: &str| {
        let two = "{kind: VirtualHost, name: other, domains: ['shop.test:81'], routes: [{to: a}]}
---
{kind: Listener, name: more, bind: ':81', protocol: http}";
        let config = compiled(&with(&set(BASE), two)).config;
        let request = proxy_inspect::explain::ExplainRequest::get(url).unwrap();
        let health = |_: &_, _: &_| proxy_inspect::explain::EndpointHealth::default();
        let explanation = proxy_inspect::explain::explain(&config, &request, &health);
        explanation.virtual_host.unwrap().name
    };
    assert_eq!(explained("http://shop.test:81/"), "other");
    assert_eq!(explained("http://shop.test/"), "shop");
}
