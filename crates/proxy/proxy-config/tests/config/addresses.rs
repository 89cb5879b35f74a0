//! An address in `to`, and the implicit cluster that it stands for.

use std::sync::Arc;

use model::ConfigRevision;
use proxy_config::authorization::unauthorized_routes;
use proxy_config::{
    Compiled, ConfigSet, Kind, NodeClass, Selection, compile, parse_documents, parse_value,
    validate_config,
};

use crate::{BASE, compiled, named, node, routed, set, texts, with, without};

const APP: &str = "address:app:80";

fn host(name: &str, route: &str) -> String {
    format!("{{kind: VirtualHost, name: {name}, domains: [{name}.test], routes: [{{{route}}}]}}")
}

fn base_with(route: &str) -> ConfigSet {
    with(&set(BASE), &host("one", route))
}

fn next(previous: &Compiled, config: &ConfigSet) -> Compiled {
    compile(config, &node("n1", &[]), Some(previous), ConfigRevision(2))
}

fn implicit_keys(compiled: &Compiled) -> Vec<&str> {
    let keys = compiled.config.clusters.values().map(|it| &*it.key);
    keys.filter(|key| key.contains(':')).collect()
}

#[test]
fn an_address_compiles_like_a_cluster_with_that_endpoint() {
    for address in ["localhost:3000", "10.0.0.1:8000", "[::1]:3000", "local:80"] {
        let cluster = format!("{{kind: Cluster, name: twin, endpoints: ['{address}']}}");
        let config = with(&base_with(&format!("to: '{address}'")), &cluster);
        let first = compiled(&config);
        let slower = next(
            &first,
            &with(&config, "{kind: Defaults, connect_timeout: 9s}"),
        );
        let name = format!("address:{address}");
        for result in [first, slower] {
            assert_eq!(routed(&result, "one.test", "/").unwrap(), name);
            let fields = |name: &str| format!("{:?}", result.config.clusters[&named(name)]);
            assert_eq!(fields(&name), fields("twin").replace("twin", &name));
        }
    }
}

#[test]
fn every_form_is_stored_as_written() {
    let listener = |fields: &str| format!("{{kind: Listener, name: l, bind: ':81', {fields}}}");
    for document in [
        host("one", "to: '[::1]:80'"),
        host("one", "to: {a: 9, '[::1]:80': 1}"),
        host(
            "one",
            "to: [{cluster: a}, {cluster: '[::1]:80', weight: 0}]",
        ),
        listener("protocol: tcp, to: '[::1]:80'"),
        listener("protocol: udp, to: '[::1]:80'"),
        listener("protocol: tls_passthrough, routes: [{match: {alpn: [h2]}, to: '[::1]:80'}]"),
    ] {
        let result = compiled(&with(&set(BASE), &document));
        assert_eq!(
            implicit_keys(&result),
            ["default/address:[::1]:80"],
            "{document}"
        );
        let resource = parse_documents("in.yaml", &document).unwrap().remove(0);
        let (key, stored) = (resource.key(), resource.canonical_json());
        assert_eq!(parse_value(&key, &stored).unwrap(), resource);
        assert_eq!(
            parse_documents("out.yaml", &resource.to_yaml()).unwrap()[0],
            resource
        );
    }
}

#[test]
fn the_cluster_is_shared_and_goes_away_with_its_last_user() {
    let config = base_with("to: 'app:80'");
    let first = compiled(&config);
    let config = with(&config, &host("two", "to: 'APP:80'"));
    let both = next(&first, &config);
    let [old, new] = [&first, &both].map(|it| &it.config.virtual_hosts[&named("one")]);
    assert!(Arc::ptr_eq(old, new));

    let config = without(&config, Kind::VirtualHost, "one");
    let second = next(&both, &config);
    let [old, new] = [&first, &second].map(|it| &it.config.clusters[&named(APP)]);
    assert!(Arc::ptr_eq(old, new));

    let none = next(&second, &without(&config, Kind::VirtualHost, "two"));
    assert!(implicit_keys(&none).is_empty());
}

#[test]
fn a_rejected_change_keeps_the_cluster_also_after_a_restart() {
    let config = base_with("to: 'app:80'");
    let broken = base_with("to: {'other:80': 1, missing: 1}");
    let kept = next(&compiled(&config), &broken);
    assert_eq!(kept.rejected.len(), 1);
    assert_eq!(kept.applied().len(), config.len());
    for result in [&kept, &compiled(kept.applied())] {
        assert_eq!(implicit_keys(result), ["default/address:app:80"]);
    }
}

#[test]
fn an_agent_derives_one_cluster_for_each_namespace() {
    let team = host("two", "to: 'app:80'").replace("name:", "namespace: team, name:");
    let mut selection = Selection::new(NodeClass::default());
    selection.advance(&with(&base_with("to: 'app:80'"), &team));
    assert_eq!(
        implicit_keys(&compiled(selection.resources())),
        ["default/address:app:80", "team/address:app:80"]
    );
}

#[test]
fn errors_show_the_right_form() {
    for (route, expected) in [
        ("to: 'http://localhost:3001/'", "write `localhost:3001`"),
        ("to: 'http://app.internal'", "write `app.internal:80`"),
        ("to: 'https://app.internal'", "`tls: {}`"),
        ("to: 3001", "write `localhost:3001`"),
        ("to: 10.0.0.1", "write `10.0.0.1:PORT`"),
        ("to: ':3001'", "such as `localhost:3000`"),
        ("to: 'team/app:80'", "is not an address"),
        ("to: 'address:app:80'", "is not an address"),
        ("to: 'unix:/run/app.sock'", "`endpoints` of a Cluster"),
        ("to: 'app:80', subset: {v: a}", "an address has no subsets"),
    ] {
        let errors = parse_documents("in.yaml", &host("one", route))
            .and_then(|_| validate_config(&base_with(route)))
            .unwrap_err();
        assert!(texts(&errors)[0].contains(expected), "{route}: {errors:?}");
    }
}

#[test]
fn a_number_still_names_a_cluster() {
    let cluster = "{kind: Cluster, name: '3000', endpoints: ['10.0.0.1:80']}";
    let result = compiled(&with(&base_with("to: 3000"), cluster));
    assert_eq!(routed(&result, "one.test", "/").unwrap(), "3000");
}

#[test]
fn an_expectation_names_the_address() {
    for (address, passes) in [("app:80", true), ("app:81", false)] {
        let fields = format!("expect: [{{get: /, to: '{address}'}}], routes:");
        let config = set(&host("one", "to: 'app:80'").replace("routes:", &fields));
        assert_eq!(validate_config(&config).is_ok(), passes);
    }
}

#[test]
fn an_address_gets_the_warnings_of_a_cluster() {
    let hashed = validate_config(&base_with("to: 'app:80', hash: [{header: x-user}]")).unwrap();
    assert!(
        hashed
            .warnings()
            .iter()
            .any(|it| it.path == "routes[0].hash")
    );
    let calls = host("api", "to: 'app:80'").replace(".test", ".skein");
    let calls = parse_documents("in.yaml", &calls).unwrap();
    assert_eq!(unauthorized_routes(&calls[0]).len(), 1);
}

#[test]
fn an_open_route_to_a_protected_address_is_an_access_change() {
    let before =
        base_with("to: 'app:80', filters: [{authorize: {allow: [{client_ips: [10.1.0.0/16]}]}}]");
    let after = with(&before, &host("two", "to: 'app:80'"));
    let found = format!("{:?}", proxy_inspect::access::opened(&before, &after));
    assert!(
        found.contains("now reaches Cluster/address:app:80"),
        "{found}"
    );
}
