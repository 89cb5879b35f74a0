//! What the analysis finds through indexes must equal what a pass over the whole config gives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use model::ConfigRevision;
use proptest::prelude::*;
use proptest::sample::{select, subsequence};
use proptest::test_runner::RngSeed;
use proxy_config::analysis::domains;
use proxy_config::authorization::Call;
use proxy_config::compiled::{Caller, ResourceName, TargetNode};
use proxy_config::resource::Spec;
use proxy_config::{ConfigSet, Kind, compile, parse_documents, split_host};

use super::*;

const DOMAINS: [&str; 8] = [
    "a.test",
    "a.test:81",
    "b.a.test",
    "*.test",
    "*.a.test:81",
    "a.*",
    "b.a.*",
    "*",
];
const HOSTS: [&str; 6] = [
    "a.test",
    "a.test:81",
    "b.a.test:81",
    "c.b.a.test",
    "test",
    "a.x",
];
const ROUTES: [&str; 7] = [
    "{to: a}",
    "{to: other/a}",
    "{to: 'localhost:80'}",
    "{to: {service: a}}",
    "{to: {service: a, port: 81}}",
    "{to: [{cluster: b}, {cluster: a, weight: 0}]}",
    "{files: {root: /srv}}",
];
const SERVICES: [&str; 3] = ["a", "b", "c"];
const LABELS: [&str; 3] = ["{}", "{tier: pci}", "{tier: web}"];
const POLICIES: [&str; 7] = [
    "Segment, name: pci, service_labels: {tier: pci}",
    "Segment, name: web, service_labels: {tier: web}",
    "Authorization, name: a, service: a, allow: [{from: [b]}]",
    "Authorization, name: a2, service: a, deny: [{from: [c]}]",
    "Authorization, name: b, service: b, allow: [{from: ['*']}]",
    "Authorization, name: c, service: c, allow: [{from: [a, b]}]",
    "Authorization, name: all, allow: [{from: [c]}]",
];

fn parse(documents: impl Iterator<Item = String>) -> ConfigSet {
    let text = Vec::from_iter(documents).join("\n---\n");
    ConfigSet::from_iter(parse_documents("in", &text).unwrap())
}

fn hosts() -> impl Strategy<Value = ConfigSet> {
    let host = (subsequence(&DOMAINS, 1..4), subsequence(&ROUTES, 1..3));
    prop::collection::vec(host, 1..8).prop_map(|hosts| {
        let hosts = hosts.iter().enumerate().map(|(at, (domains, routes))| {
            let routes = routes.join(", ");
            format!("{{kind: VirtualHost, name: h{at}, domains: {domains:?}, routes: [{routes}]}}")
        });
        let listener = "{kind: Listener, name: l, bind: ':1', protocol: tcp, to: a}";
        parse(hosts.chain([listener.to_owned()]))
    })
}

fn mesh(labels: [&str; 3], policies: &[&str]) -> ConfigSet {
    let service = |(name, labels)| format!("{{kind: Service, name: {name}, labels: {labels}}}");
    let services = SERVICES.into_iter().zip(labels).map(service);
    parse(services.chain(policies.iter().map(|it| format!("{{kind: {it}}}"))))
}

/// Each Service with each caller that the policy of a node admits.
fn allowed_calls(set: &ConfigSet) -> BTreeSet<(&'static str, &'static str)> {
    let Spec::Service(service) = &set.of_kind(Kind::Service).next().unwrap().spec else {
        unreachable!("it is a Service");
    };
    let (address, ports) = (Ipv4Addr::LOCALHOST.into(), service.declared_ports());
    let node = TargetNode {
        node: "n1".parse().unwrap(),
        labels: BTreeMap::new(),
        proxy_ip: address,
    };
    let config = compile(set, &node, None, ConfigRevision(1)).config;
    let name = |name: &str| ResourceName {
        namespace: "default".into(),
        name: name.into(),
    };
    let pairs = SERVICES.map(|service| SERVICES.map(|caller| (service, caller)));
    let is_allowed = |&(service, caller): &(&str, &str)| {
        let call = Call {
            caller: &Caller::Service(name(caller)),
            service: &name(service),
            port: ports[0].as_called(),
            caller_address: address,
            local_address: address,
            request: None,
        };
        config.policy.decide(&call).is_allowed
    };
    pairs.into_iter().flatten().filter(is_allowed).collect()
}

#[test]
fn a_segment_member_that_gains_access_is_reported_whatever_its_namespace() {
    let config = |rules: &str| {
        let services = ["a, name: web", "default, name: db", "z, name: job"];
        let services =
            services.map(|it| format!("{{kind: Service, namespace: {it}, labels: {{tier: pci}}}}"));
        let segment = "namespaces: [a, default, z], service_labels: {tier: pci}";
        parse(services.into_iter().chain([
            format!("{{kind: Segment, name: pci, {segment}}}"),
            format!("{{kind: Authorization, name: db, service: db, {rules}}}"),
        ]))
    };
    for (before, after) in [
        ("allow: [{from: ['z/*']}]", "allow: [{from: ['z/*', '*']}]"),
        (
            "allow: [{from: ['*']}], deny: [{from: ['a/*']}]",
            "allow: [{from: ['*']}]",
        ),
    ] {
        let rows = opened(&config(before), &config(after));
        let is_reported = rows.iter().any(|it| &*it.resource.name.name == "db");
        assert!(is_reported, "{before} to {after}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..Default::default() })]

    #[test]
    fn the_sites_of_a_host_are_those_with_a_matching_domain(
        set in hosts(),
        host in select(&HOSTS),
    ) {
        let (set, (name, port)) = (IndexedSet::from(&set), split_host(host).unwrap());
        let sites = Sites::new(&set);
        let (mut found, mut expected) = (BTreeSet::new(), BTreeSet::new());
        for it in sites.matching(host) {
            found.extend(it.domains.iter().map(|domain| (it.site.resource.id(), *domain)));
        }
        for resource in set.resources() {
            let matching = domains(resource).iter().filter(|it| it.matches(&name, port));
            expected.extend(matching.map(|it| (resource.id(), it)));
        }
        prop_assert_eq!(found, expected);
    }

    #[test]
    fn the_routes_to_an_upstream_are_those_that_lead_to_it(set in hosts()) {
        let set = IndexedSet::from(&set);
        let sites = Sites::new(&set);
        let mut expected = BTreeMap::<_, BTreeSet<_>>::new();
        for site in sites.all() {
            for (route, upstreams) in site.routes().upstreams.iter().enumerate() {
                for upstream in upstreams {
                    expected.entry(upstream).or_default().insert((site.resource.id(), route));
                }
            }
        }
        for (upstream, routes) in expected {
            let found = sites.routes_to(upstream).map(|(site, at)| (site.resource.id(), at));
            prop_assert_eq!(&BTreeSet::from_iter(found), &routes);
            let found = BTreeSet::from_iter(sites.sites_to(upstream).map(|it| it.resource.id()));
            prop_assert_eq!(found, BTreeSet::from_iter(routes.into_iter().map(|(id, _)| id)));
        }
    }

    #[test]
    fn the_rows_of_a_service_agree_with_the_whole_policy(
        labels in prop::array::uniform3(select(&LABELS)),
        relabelled in prop::option::weighted(0.3, (0..SERVICES.len(), select(&LABELS))),
        policies in subsequence(&POLICIES, 0..POLICIES.len()),
        toggled in select(&POLICIES),
    ) {
        let (mut new_labels, mut new_policies) = (labels, policies.clone());
        match relabelled {
            Some((at, label)) => new_labels[at] = label,
            None if policies.contains(&toggled) => new_policies.retain(|it| *it != toggled),
            None => new_policies.push(toggled),
        }
        let (before, after) = (mesh(labels, &policies), mesh(new_labels, &new_policies));
        let gained = &allowed_calls(&after) - &allowed_calls(&before);
        let rows = opened(&before, &after);
        for service in SERVICES {
            let mut own = rows.iter().filter(|it| &*it.resource.name.name == service);
            let gains = |caller: &&str| gained.contains(&(service, *caller));
            let callers = Vec::from_iter(SERVICES.into_iter().filter(gains));
            prop_assert!(callers.is_empty() || own.clone().count() > 0, "{service}: {callers:?}");
            for caller in SERVICES.iter().filter(|it| !callers.contains(it)) {
                let is_named = own.clone().any(|it| it.text.starts_with(&format!("{caller} may")));
                prop_assert!(!is_named, "{caller} to {service}: {:?}", own.next());
            }
        }
    }
}
