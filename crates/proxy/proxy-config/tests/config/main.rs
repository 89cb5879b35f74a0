//! The pipeline from text to what a node runs, through the public interface.

// Clippy exempts only `#[test]` functions, not their helpers.
#![allow(clippy::unwrap_used)]

mod access;
mod addresses;
mod authorization;
mod balancing;
mod boundary;
mod client_limits;
mod compiling;
mod connections;
mod databases;
mod dns_endpoints;
mod error_pages;
mod examples;
mod explaining;
mod exposures;
mod files;
mod filters;
mod headers;
mod host_overrides;
mod http_options;
mod key_policy;
mod letter_case;
mod linking;
mod managed_certificates;
mod merging;
mod mirroring;
mod outliers;
mod passthrough;
mod plain_text;
mod redirect_urls;
mod reference;
mod retrying;
mod rewriting;
mod rollout_policy;
mod schemas;
mod secret_values;
mod services;
mod settings;
mod subsets;
mod tls;
mod tracing;
mod udp;
mod upgrades;
mod versions;

use std::collections::BTreeMap;

use proxy_config::compiled::{ResourceName, TargetNode};
use proxy_config::{Compiled, ConfigSet, Kind, ResourceId, compile, parse_documents};
use proxy_syntax::Diagnostic;

/// The set of all documents of a well-formed text.
fn set(text: &str) -> ConfigSet {
    parse_documents("in.yaml", text)
        .unwrap()
        .into_iter()
        .collect()
}

/// `set` with the documents of `text` applied.
fn with(set: &ConfigSet, text: &str) -> ConfigSet {
    let mut set = set.clone();
    for resource in parse_documents("in.yaml", text).unwrap() {
        set.insert(resource);
    }
    set
}

fn without(set: &ConfigSet, kind: Kind, name: &str) -> ConfigSet {
    let mut set = set.clone();
    assert!(
        set.remove(&ResourceId {
            kind,
            name: named(name)
        }),
        "{kind}/{name} was there"
    );
    set
}

fn named(name: &str) -> ResourceName {
    ResourceName {
        namespace: "default".into(),
        name: name.into(),
    }
}

/// A node with labels written as `k=v`.
fn node(name: &str, labels: &[&str]) -> TargetNode {
    let pair = |label: &&str| {
        let (key, value) = label.split_once('=').unwrap();
        (key.to_owned(), value.to_owned())
    };
    TargetNode {
        node: name.parse().unwrap(),
        labels: labels.iter().map(pair).collect::<BTreeMap<_, _>>(),
        proxy_ip: "127.0.0.11".parse().unwrap(),
    }
}

/// The set compiled for a node without labels.
fn compiled(set: &ConfigSet) -> Compiled {
    compile(set, &node("n1", &[]), None, model::ConfigRevision(1))
}

/// The first target cluster of a request's route.
fn routed(compiled: &Compiled, host: &str, path: &str) -> Option<String> {
    let listener = compiled
        .config
        .listeners
        .values()
        .find(|l| l.router().is_some())?;
    let request = proxy_config::RequestView {
        host,
        path,
        query: "",
        method: "GET",
        headers: &proxy_config::TextHeaders::default(),
        client: None,
    };
    let found = listener.router()?.route(&[], &request)?;
    Some(
        found
            .route
            .action
            .split()?
            .choose(0)
            .cluster
            .name
            .to_string(),
    )
}

fn texts(errors: &[Diagnostic]) -> Vec<String> {
    errors.iter().map(ToString::to_string).collect()
}

/// One http listener, one virtual host, two clusters.
const BASE: &str = "
{kind: Listener, name: web, bind: ':80', protocol: http}
---
{kind: VirtualHost, name: shop, domains: [shop.test], routes: [{match: {path_prefix: /a}, to: a}, {to: b}]}
---
{kind: Cluster, name: a, endpoints: [10.0.0.1:80]}
---
{kind: Cluster, name: b, endpoints: [10.0.0.2:80]}
";
