//! The table against the schema, and the differences between small configs.

use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proxy_config::{json_schema, parse_documents};
use serde_json::json;

use super::*;

const BASE: &str = "
{kind: Listener, name: web, bind: ':80', protocol: http}
{kind: Cluster, name: app, labels: {team: a}, endpoints: ['127.0.0.1:1']}
{kind: Service, name: pay, labels: {tier: a, note: a}}
{kind: Segment, name: pci, service_labels: {tier: c}}
{kind: Secret, name: sso, values: {client: first, cookie: second, spare: third}}
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{match: {path: /a}, to: app}, {match: {path: /b}, to: app, filters: [LOGIN]}, {to: {app: 1, next: 2}}]}";
const LOGIN: &str = "{name: login, oidc: {issuer: 'https://id.test', client_id: shop, \
    client_secret: {secret: sso, key: client}, cookie_secret: {secret: sso, key: cookie}}}";

fn config(lines: &str) -> ConfigSet {
    let text = lines.replace("LOGIN", LOGIN).replace('\n', "\n---\n");
    ConfigSet::from_iter(parse_documents("test", &text).unwrap())
}

fn replace(from: &str, to: &str) -> Vec<ChangedField> {
    changed(&config(BASE), &config(&BASE.replace(from, to)))
}

#[test]
fn every_field_is_classified_once() {
    let root = json_schema();
    let fields = schema::properties(&root);
    let (mut listed, mut covered) = (BTreeSet::new(), BTreeSet::new());
    for (key, _) in table::entries() {
        match key.strip_prefix(table::METADATA) {
            Some(field) => covered.extend(Kind::ALL.map(|kind| format!("{kind}{field}"))),
            None => covered.extend([key.clone()]),
        }
        assert_eq!(listed.replace(key), None, "listed twice");
    }
    let missing = Vec::from_iter(fields.keys().filter(|it| !covered.contains(*it)));
    assert!(missing.is_empty(), "add {missing:?} to fields/table.rs");
    covered.retain(|it| !fields.contains_key(it));
    assert!(
        covered.is_empty(),
        "remove {covered:?} from fields/table.rs"
    );
}

#[test]
fn an_unknown_field_is_never_without_effect() {
    let [old, new] = [json!({}), json!({"access_log": {"labels": 1}})];
    let found = walk::differences(Kind::Defaults, &old, &new);
    assert_eq!(found.first().unwrap().class, schema::UNKNOWN);
}

#[test]
fn each_edit_is_one_field_with_its_class() {
    let cases = "\
        team: a | team: b | Cluster/app labels Changed NoEffect
        note: a | note: b | Service/pay labels Changed NoEffect
        tier: a | tier: b | Service/pay labels Changed Replayed
        :1' | :2', '127.0.0.1:3' | Cluster/app endpoints Changed Checked(Endpoints)
        http} | http, error_pages: [{statuses: [4xx], html: x}]} | Listener/web error_pages Changed Traffic(ErrorResponses)
        /a | /c | VirtualHost/shop routes[0].match.path Changed Replayed
        next: 2 | next: 3 | VirtualHost/shop routes[2].to Changed Replayed
        routes: [ | routes: [{match: {path: /c}, to: app, timeout: 1s}, | VirtualHost/shop routes[0] Added Traffic(Requests)
        [{match: {path: /a}, to: app}, | [ | VirtualHost/shop routes[0] Removed Replayed
        [LOGIN] | [] | VirtualHost/shop routes[1].filters[0].oidc Removed Traffic(Logins)
        first | other | Secret/sso values.client Changed Checked(Providers)
        third | other | Secret/sso values Changed NoEffect";
    for case in cases.lines() {
        let case = Vec::from_iter(case.trim().split(" | "));
        let fields = replace(case[0], case[1]).into_iter();
        let lines =
            fields.map(|it| format!("{} {} {:?} {:?}", it.resource, it.path, it.edit, it.class));
        assert_eq!(Vec::from_iter(lines), [case[2]]);
    }
}

#[test]
fn served_traffic_proves_neither_a_tcp_protocol_nor_the_target_of_a_redirect() {
    let base = format!(
        "{BASE}
{{kind: Listener, name: db, bind: ':81', protocol: tcp, to: db}}
{{kind: Cluster, name: db, endpoints: ['127.0.0.1:2']}}
{{kind: VirtualHost, name: old, domains: [old.test], routes: [{{redirect: {{path: /new}}}}]}}"
    );
    let [content, requests] = [Traffic::Content, Traffic::Requests].map(Class::Traffic);
    for (from, added, class) in [
        (":2']", ", proxy_protocol: v1", content),
        (":1']", ", proxy_protocol: v1", requests),
        (":2']", ", connect_timeout: 1s", requests),
        ("':81'", ", proxy_protocol: optional", content),
        ("':80'", ", proxy_protocol: optional", requests),
        ("/new", "s", content),
        ("/new", ", code: 302", Class::Replayed),
    ] {
        let after = config(&base.replace(from, &format!("{from}{added}")));
        assert_eq!(
            changed(&config(&base), &after)[0].class,
            class,
            "{from}{added}"
        );
    }
}

#[test]
fn only_some_edits_can_give_a_request_another_route() {
    for (from, to, keeps) in [
        ("/a}", "/a}, timeout: 60s", true),
        ("next: 2", "next: 3", true),
        (":1'", ":2'", true),
        ("/a", "/c", false),
        ("shop.test", "shop.example", false),
        ("{match: {path: /a}, to: app}, ", "", false),
        ("/a}, to: app", "/a}, redirect: {path: /b}", false),
        (":80", ":81", false),
    ] {
        let after = config(&BASE.replace(from, to));
        assert_eq!(keeps_routing(&config(BASE), &after), keeps, "{to}");
    }
}

#[test]
fn a_secret_is_judged_where_it_is_used() {
    let parts = replace("second", "other").remove(0).parts;
    assert!(matches!(parts[..], [TrafficPart::Route { index: 1, .. }]));
}

#[test]
fn a_new_resource_is_one_field_but_new_defaults_are_compared() {
    let after = config(&format!("{BASE}\n{{kind: Defaults, route_timeout: 1s}}"));
    let mut fields = changed(&ConfigSet::default(), &after);
    fields.retain(|it| it.class != Class::NoEffect);
    let paths = Vec::from_iter(fields.iter().map(|it| it.path.as_str()));
    assert_eq!(paths, ["route_timeout", "", "", "", "", ""]);
}

fn route_numbers() -> impl Strategy<Value = Vec<u8>> {
    prop::sample::subsequence(Vec::from_iter(0..8_u8), 1..8).prop_shuffle()
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn routes_that_stay_are_at_most_reordered(old in route_numbers(), new in route_numbers()) {
        prop_assume!(old != new);
        let route = |it: &u8| json!({"match": {"path": format!("/{it}")}, "to": format!("c{it}")});
        let host = |all: &[u8]| json!({"routes": Vec::from_iter(all.iter().map(route))});
        let found = walk::differences(Kind::VirtualHost, &host(&old), &host(&new));
        let count = |edit: Edit| found.iter().filter(|it| it.edit == edit).count();
        let was = Vec::from_iter(old.iter().filter(|it| new.contains(it)));
        let is = Vec::from_iter(new.iter().filter(|it| old.contains(it)));
        prop_assert_eq!(
            [Edit::Changed, Edit::Added, Edit::Removed, Edit::Reordered].map(count),
            [0, new.len() - is.len(), old.len() - was.len(), usize::from(was != is)]
        );
    }

    #[test]
    fn shared_routes_add_no_difference_and_hide_none(
        old in route_numbers(),
        new in route_numbers(),
        start in 0..3_u8,
        end in 0..3_u8,
    ) {
        let host = |middle: &[u8]| {
            let all = (10..10 + start).chain(middle.iter().copied()).chain(20..20 + end);
            let route = |it: u8| json!({"match": {"path": format!("/{it}")}, "to": format!("c{}", it % 3)});
            let routes = Vec::from_iter(all.map(route));
            let host = json!({"kind": "VirtualHost", "name": "a", "domains": ["a"], "routes": routes});
            parse_documents("test", &host.to_string()).unwrap().remove(0)
        };
        let versions = [&host(&old), &host(&new)];
        let compare = |[old, new]: [Value; 2]| walk::differences(Kind::VirtualHost, &old, &new);
        prop_assert!(compare(documents(versions.map(Some))) == compare(versions.map(document)));
    }
}
