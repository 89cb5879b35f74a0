//! The scope of each kind of change, and a comparison with the real router.

use model::ConfigRevision;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use proxy_config::compiled::TargetNode;
use proxy_config::{RequestView, TextHeaders, compile, parse_documents};

use super::*;

const BASE: &str = "
{kind: Listener, name: web, bind: ':80', protocol: http, nodes: [n1, n3], tls: {certificates: [site]}}
{kind: Listener, name: db, bind: ':81', protocol: tcp, nodes: [n2], to: db}
{kind: Cluster, name: db, endpoints: ['127.0.0.1:1'], tls: {trusted_ca: ca}}
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{match: {path: /a}, to: app, mirror: [{to: copy}]}, {match: {path: /b}, to: app, filters: [{ext_authz: {cluster: auth}}]}, {to: app}]}
{kind: VirtualHost, name: rest, nodes: [n2, n3], domains: ['*'], routes: [{to: rest}], filters: [{wasm: {plugin: tag, clusters: []}}]}
{kind: Service, name: pay, nodes: [n1, n2], instances: [{node: n2, address: '127.0.0.1:2'}]}
{kind: Service, name: cart}";

fn config(lines: &str) -> ConfigSet {
    let lines = lines.lines().filter(|it| !it.is_empty());
    lines
        .flat_map(|it| parse_documents("test", &format!("---\n{it}")).unwrap())
        .collect()
}

fn nodes(reach: &Reach) -> String {
    let is_member = |name: &&str| {
        let matches = |it: &NodeSelector| it.matches(&name.parse().unwrap(), &[].into());
        reach
            .nodes
            .iter()
            .any(|it| it.all.iter().all(matches) && !it.except.iter().any(matches))
    };
    ["n1", "n2", "n3"].into_iter().filter(is_member).collect()
}

/// Indirect parts start with `~`.
fn describe(scope: &Scope) -> String {
    let parts = scope.parts.iter().map(|(part, reach)| {
        let part = match part {
            TrafficPart::All => "all".to_owned(),
            TrafficPart::Listener(name) => format!("listener {name}"),
            TrafficPart::Handshakes(name) => format!("tls {name}"),
            TrafficPart::Host(name) => format!("host {name}"),
            TrafficPart::Route {
                is_old: true,
                index,
                ..
            } => format!("old route {index}"),
            TrafficPart::Route { index, .. } => format!("route {index}"),
            TrafficPart::Cluster(name) => format!("cluster {name}"),
            TrafficPart::Service(name) => format!("service {name}"),
        };
        format!(
            "{}{part} {}",
            if reach.is_indirect { "~" } else { "" },
            nodes(reach)
        )
    });
    Vec::from_iter(parts).join(", ")
}

#[test]
fn references_lead_to_the_traffic_and_its_nodes() {
    for (key, expected) in [
        ("Cluster/app", "cluster app n1n3"),
        ("Cluster/rest", "cluster rest n3"),
        ("Cluster/copy", "route 0 n1n3"),
        ("Cluster/auth", "route 1 n1n3"),
        ("Cluster/unused", ""),
        ("Secret/site", "tls web n1n3"),
        ("Secret/ca", "cluster db n2"),
        ("Plugin/tag", "host rest n3"),
        ("Defaults/default", "all n1n2n3"),
        ("Segment/pci", "service cart n1n2n3, service pay n1n2"),
        ("RolloutPolicy/default", ""),
    ] {
        // Of these kinds, only the fact that they changed matters.
        let (key, mut before) = (format!("/skein/config/default/{key}"), config(BASE));
        before.apply([proxy_config::Change {
            key: key.as_bytes(),
            value: Some(b"{}"),
            mod_revision: 1,
        }]);
        assert_eq!(
            describe(&Scope::between(&before, &config(BASE))),
            expected,
            "{key}"
        );
    }
}

#[test]
fn settings_and_their_secrets_affect_the_service() {
    let base = format!("{BASE}
{{kind: Secret, name: db, values: {{key: one}}}}
{{kind: Settings, name: s, service: pay, env: {{A: {{secret: db, key: key}}}}, overrides: [{{nodes: [n2], env: {{B: b}}}}]}}");
    for (edited, expected) in [
        (BASE.to_owned(), "pay n1n2n3"),
        (base.replace("key: one", "key: two"), "pay n1n2n3"),
        (base.replace("B: b", "B: c"), "pay n2"),
        (
            base.replace("service: pay", "service: cart"),
            "cart n1n2n3, pay n1n2n3",
        ),
        (base.replace("127.0.0.1:2", "127.0.0.1:3"), ""),
    ] {
        for (before, after) in [(&base, &edited), (&edited, &base)] {
            let services = Scope::between(&config(before), &config(after))
                .settings
                .into_iter();
            let services = services.map(|(name, sets)| {
                let reach = Reach {
                    nodes: sets,
                    is_indirect: false,
                };
                format!("{name} {}", nodes(&reach))
            });
            assert_eq!(Vec::from_iter(services).join(", "), expected);
        }
    }
}

#[test]
fn the_target_of_an_edited_redirect_is_watched() {
    let base = BASE.replace("to: app, mirror: [{to: copy}]", "redirect: {path: /offers}");
    for (from, to, expected) in [
        (
            "/offers",
            "/ofers",
            "route 0 n1n3, ~route 2 n1n3, old route 0 n1n3, ~old route 2 n1n3",
        ),
        (
            "/offers}",
            "/offers}, name: a",
            "route 0 n1n3, old route 0 n1n3",
        ),
    ] {
        let scope = Scope::between(&config(&base), &config(&base.replace(from, to)));
        assert_eq!(describe(&scope), expected);
    }
}

#[test]
fn an_edit_affects_only_what_it_changes() {
    for (old, new, expected) in [
        ("name: shop,", "name: shop, labels: {a: b},", ""),
        (
            "/a}, to: app",
            "/a}, to: rest",
            "route 0 n1n3, old route 0 n1n3",
        ),
        (
            "[{match",
            "[{match: {path: /c}, to: app}, {match",
            "route 0 n1n3, ~route 3 n1n3",
        ),
        (
            "[shop.test]",
            "[typo.test]",
            "~host rest n3, host shop n1n3",
        ),
        ("nodes: [n2], ", "", "listener db n1n3"),
        ("[n1, n3]", "[n1]", "listener web n3, ~tls web n3"),
        ("127.0.0.1:2", "127.0.0.1:3", "service pay n2"),
        ("[n1, n2]", "[n2]", "~service cart n1n2n3, service pay n1"),
        ("name: pay,", "name: pay, ports: [1],", "service pay n1n2n3"),
    ] {
        let scope = Scope::between(&config(BASE), &config(&BASE.replace(old, new)));
        assert_eq!(describe(&scope), expected, "{new}");
    }
}

#[test]
fn adding_and_deleting_affect_the_same_traffic() {
    let host = |domain| {
        format!("{{kind: VirtualHost, name: x, domains: [{domain}], routes: [{{to: app}}]}}")
    };
    for (added, expected) in [
        (&*host("x.test"), "~host rest n3, host x n1n3"),
        (
            &host("pay.skein"),
            "~host rest n3, host x n1n2n3, ~service pay n1n2n3",
        ),
        (
            "{kind: Authorization, name: x, service: pay}",
            "service pay n1n2",
        ),
        (
            "{kind: Authorization, name: x}",
            "service cart n1n2n3, service pay n1n2",
        ),
        ("{kind: Authorization, name: x, namespace: other}", ""),
    ] {
        let (without, with) = (config(BASE), config(&format!("{BASE}\n{added}")));
        assert_eq!(describe(&Scope::between(&without, &with)), expected);
        assert_eq!(describe(&Scope::between(&with, &without)), expected);
    }
}

const DOMAINS: [&str; 5] = ["a.x", "*.x", "a.*", "*", "a.x:1"];
const SELECTORS: [&str; 3] = ["", "nodes: [n1],", "nodes: [n2, n3],"];
const MATCHES: [&str; 5] = [
    "",
    "path: /a/b",
    "path_prefix: /a",
    "path_prefix: /b",
    "path_regex: '/.*b'",
];

/// Each domain's host takes seven choices: its nodes or its absence, and three routes.
fn generated(choices: &[usize]) -> ConfigSet {
    let mut lines = "{kind: Listener, name: web, bind: ':80', protocol: http}".to_owned();
    for (number, (domain, choices)) in DOMAINS.iter().zip(choices.chunks(7)).enumerate() {
        let route = |it: &[usize]| {
            format!(
                "{{match: {{{}}}, respond: {{status: 20{}}}}},",
                MATCHES[it[0]],
                it[1] % 2
            )
        };
        let routes: String = choices[1..].chunks(2).map(route).collect();
        if let Some(nodes) = SELECTORS.get(choices[0]) {
            lines += &format!(
                "\n{{kind: VirtualHost, name: h{number}, {nodes} domains: ['{domain}'], routes: [{routes}]}}"
            );
        }
    }
    config(&lines)
}

/// A request whose result differs is in a directly affected part, before or after.
fn assert_nothing_is_missed(sets: [&ConfigSet; 2], node: &str) {
    let scope = Scope::between(sets[0], sets[1]);
    let target = TargetNode {
        node: node.parse().unwrap(),
        labels: [].into(),
        proxy_ip: [127, 0, 0, 1].into(),
    };
    let configs = sets.map(|it| compile(it, &target, None, ConfigRevision(1)).config);
    let is_listed = |part| {
        scope
            .parts
            .get(&part)
            .is_some_and(|it| !it.is_indirect && nodes(it).contains(node))
    };
    for host in ["a.x", "a.x:1", "b.x", "a.y", "z"] {
        for path in ["/", "/a", "/a/b", "/b", "/b/c"] {
            let request = RequestView {
                host,
                path,
                query: "",
                method: "GET",
                headers: &TextHeaders::default(),
                client: None,
            };
            let [old, new] = [0, 1].map(|side| {
                let host = configs[side]
                    .listeners
                    .values()
                    .next()?
                    .router()?
                    .virtual_host(host)?;
                let (route, host) = (host.route(&request), host.name());
                let part = route.map(|it| TrafficPart::Route {
                    host: host.clone(),
                    is_old: side == 0,
                    index: it.index,
                });
                let is_listed =
                    is_listed(TrafficPart::Host(host.clone())) || part.is_some_and(is_listed);
                Some(((host, route.map(|it| it.action.status())), is_listed))
            });
            let is_same = old.map(|it| it.0) == new.map(|it| it.0);
            assert!(
                is_same || old.iter().chain(&new).any(|it| it.1),
                "{node} {host}{path}"
            );
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 48,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn no_rerouted_request_is_missed(
        old in prop::collection::vec(0..5_usize, 35),
        edits in prop::collection::vec((0..35_usize, 0..5_usize), 0..6),
        reordered in 0..5_usize,
    ) {
        let mut new = old.clone();
        new[reordered * 7 + 1..][..6].rotate_left(2);
        for (at, choice) in edits {
            new[at] = choice;
        }
        let (old, new) = (generated(&old), generated(&new));
        for node in ["n1", "n2"] {
            assert_nothing_is_missed([&old, &new], node);
        }
    }
}
