//! Selections compared with compiling the whole config.

use std::net::Ipv4Addr;

use model::ConfigRevision;
use proptest::prelude::*;

use super::*;
use crate::pipeline::compile::{compile, validate_config};
use crate::pipeline::parse::parse_documents;

const SELECTORS: [&str; 5] = [
    "",
    "nodes: [a1], ",
    "nodes: [a2], ",
    "nodes: {tier: edge}, ",
    "nodes: {tier: edge, zone: b}, ",
];

fn node(name: &str, labels: &[(&str, &str)]) -> TargetNode {
    let labels = labels.iter().map(|(k, v)| ((*k).into(), (*v).into()));
    TargetNode {
        node: name.parse().unwrap(),
        labels: labels.collect(),
        proxy_ip: Ipv4Addr::LOCALHOST.into(),
    }
}

/// Two TLS listeners with a Secret each, a cluster, and a virtual host. `choices` picks the
/// selectors of the listeners and the cluster, and the listeners of the virtual host.
fn config(choices: [usize; 4]) -> ConfigSet {
    let [one, two, cluster] = [0, 1, 2].map(|index| SELECTORS[choices[index]]);
    let listeners = ["", "listeners: [one], ", "listeners: [one, two], "][choices[3] % 3];
    let secret = |name: &str| {
        format!(
            "{{kind: Secret, name: {name}, private_key: 'sealed:0123456789abcdef:AAAA', \
             certificate_chain: \"-----BEGIN CERTIFICATE-----\\nMAA=\\n-----END CERTIFICATE-----\"}}"
        )
    };
    let listener = |name: &str, nodes: &str, port: u16| {
        format!(
            "{{kind: Listener, name: {name}, {nodes}protocol: http, bind: ':{port}', \
             tls: {{certificates: [{name}]}}}}"
        )
    };
    let documents = [
        secret("one"),
        secret("two"),
        secret("unused"),
        listener("one", one, 1),
        listener("two", two, 2),
        format!("{{kind: Cluster, name: web, {cluster}service: web}}"),
        format!(
            "{{kind: VirtualHost, name: site, {listeners}domains: ['*'], \
             routes: [{{respond: {{status: 200}}}}]}}"
        ),
    ];
    let resources = parse_documents("test", &documents.join("\n---\n")).unwrap();
    resources.into_iter().collect()
}

fn names(set: &ConfigSet, kind: Kind) -> Vec<ResourceName> {
    set.of_kind(kind).map(|resource| resource.name()).collect()
}

#[test]
fn nodes_that_no_selector_distinguishes_share_a_class() {
    let mut terms = SelectorTerms::default();
    terms.advance(&config([1, 3, 0, 0]));
    let class = |terms: &SelectorTerms, name, host| {
        terms.class_of(&node(name, &[("tier", "edge"), ("host", host)]))
    };
    assert_eq!(class(&terms, "a2", "x"), class(&terms, "a3", "y"));
    assert_ne!(class(&terms, "a1", "x"), class(&terms, "a3", "x"));
    terms.advance(&config([0, 3, 0, 0]));
    assert_eq!(class(&terms, "a1", "x"), class(&terms, "a3", "x"));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_selection_has_exactly_what_the_node_runs(
        steps in prop::collection::vec(prop::array::uniform4(0..SELECTORS.len()), 1..6),
    ) {
        let node = node("a1", &[("tier", "edge")]);
        let class = NodeClass { name: Some(node.node.clone()), labels: node.labels.clone(), gets_all_secrets: true };
        let mut selection = Selection::new(class);
        for choices in steps {
            let config = config(choices);
            selection.advance(&config);
            let selected = selection.resources();
            prop_assert!(validate_config(selected).is_ok());

            let whole = compile(&config, &node, None, ConfigRevision(1)).config;
            let listeners: Vec<_> = whole.listeners.keys().cloned().collect();
            prop_assert_eq!(&names(selected, Kind::Listener), &listeners);
            prop_assert_eq!(&names(selected, Kind::Secret), &listeners);
            let site = config.of_kind(Kind::VirtualHost).next().unwrap();
            let narrowed = selected.resource(&site.id());
            for listener in &listeners {
                let attaches = |host| crate::kind::virtual_host::attaches(host, listener);
                prop_assert_eq!(narrowed.is_some_and(|host| attaches(host)), attaches(site));
            }
            prop_assert!(narrowed.is_none() || !listeners.is_empty());
            let web = &names(&config, Kind::Cluster)[0];
            prop_assert_eq!(selection.uses_service(web), whole.clusters.get(web).is_some());
        }
    }
}
