//! The fuzz targets of this crate, run from `fuzz/`.
//!
//! Each target asserts properties that must hold for any input. Not compiled into the product.

use model::ConfigRevision;
use proxy_config::compiled::{CompiledConfig, TargetNode};
use proxy_config::{
    Authority, Conditions, ConfigSet, Kind, PathCondition, RequestView, TextHeaders,
    ValueCondition, VirtualHost, compile, diff, parse_documents, parse_put, parse_value,
    validate_config,
};

use crate::explain::{EndpointHealth, ExplainRequest, explain};
use crate::graph::graph;

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("config_yaml", yaml),
    ("config_json", json),
    ("routes", routes),
];

/// Any config that parses survives a round trip, compiles, and can be explained and graphed.
fn yaml(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let resources = match parse_documents("in.yaml", text) {
        Ok(resources) => resources,
        Err(errors) => {
            assert!(!errors.is_empty(), "rejected without a diagnostic");
            return;
        }
    };
    for resource in &resources {
        let json = resource.canonical_json();
        let again = parse_value(&resource.key(), &json).expect("canonical JSON");
        assert_eq!(json, again.canonical_json());
        let again = parse_documents("out.yaml", &resource.to_yaml()).expect("canonical YAML");
        assert_eq!(json, again[0].canonical_json());
    }
    check_compiles(&resources.into_iter().collect());
}

/// Arbitrary stored values and puts, under a key of each kind.
fn json(bytes: &[u8]) {
    for kind in Kind::ALL {
        let key = format!("/skein/config/default/{kind}/a");
        if let Ok(resource) = parse_value(&key, bytes) {
            assert_eq!(resource.key(), key);
            check_compiles(&std::iter::once(resource).collect());
        }
        if let Ok(resource) = parse_put(&key, bytes) {
            let stored = parse_value(&key, &resource.canonical_json());
            assert_eq!(stored.expect("canonical JSON"), resource);
        }
    }
}

fn node() -> TargetNode {
    TargetNode {
        node: "n1".parse().expect("a name"),
        labels: Default::default(),
        proxy_ip: [127, 0, 0, 1].into(),
    }
}

fn check_compiles(set: &ConfigSet) {
    let node = node();
    let compiled = compile(set, &node, None, ConfigRevision(1));
    let warnings = validate_config(set).map(|it| it.warnings());
    assert_eq!(warnings.is_ok(), compiled.rejected.is_empty());
    let again = compile(set, &node, Some(&compiled), ConfigRevision(2));
    let changes = diff(&compiled.config, &again.config);
    assert!(changes.open.is_empty() && changes.close.is_empty());
    graph(&compiled.config);
    explain_every_route(&compiled.config);
}

/// An arbitrary request against an arbitrary config. The input is a line with method, host and
/// path, then headers, an empty line and the config. Every virtual host is searched, whatever its
/// domains.
fn routes(bytes: &[u8]) {
    let Some((head, config)) = std::str::from_utf8(bytes)
        .ok()
        .and_then(|text| text.split_once("\n\n"))
    else {
        return;
    };
    let Ok(resources) = parse_documents("in.yaml", config) else {
        return;
    };
    let compiled = compile(
        &resources.into_iter().collect(),
        &node(),
        None,
        ConfigRevision(1),
    );
    let mut lines = head.lines();
    let mut words = lines.next().unwrap_or_default().splitn(3, ' ');
    let mut word = || words.next().unwrap_or_default().to_owned();
    let request = ExplainRequest {
        listener: None,
        client_ip: None,
        port: None,
        method: word(),
        host: word(),
        path: word(),
        headers: lines
            .filter_map(|line| line.split_once(':'))
            .map(|(name, value)| (name.to_ascii_lowercase(), value.trim().to_owned()))
            .collect(),
        udp: false,
        https: false,
        plain: false,
    };
    for listener in compiled.config.listeners.values() {
        let hosts = listener
            .router()
            .into_iter()
            .flat_map(|router| router.virtual_hosts());
        hosts.for_each(|host| check_index_matches_scan(host, &request));
    }
    let _ = explain(&compiled.config, &request, &|_, _| {
        EndpointHealth::default()
    })
    .to_string();
}

/// Explains, on every listener, a request built to match each of its routes.
fn explain_every_route(config: &CompiledConfig) {
    for (name, listener) in &config.listeners {
        let hosts = listener
            .router()
            .into_iter()
            .flat_map(|router| router.virtual_hosts());
        for virtual_host in hosts {
            for (wanted, _) in virtual_host.routes() {
                let request = simplest_request(name.to_string(), virtual_host.domains(), wanted);
                check_index_matches_scan(virtual_host, &request);
                let _ = explain(config, &request, &|_, _| EndpointHealth::default()).to_string();
            }
        }
    }
}

fn check_index_matches_scan(virtual_host: &VirtualHost, explained: &ExplainRequest) {
    let (path, query) = explained
        .path
        .split_once('?')
        .unwrap_or((&explained.path, ""));
    let headers: TextHeaders = explained.headers.iter().cloned().collect();
    let request = RequestView {
        host: &explained.host,
        path,
        query,
        method: &explained.method,
        headers: &headers,
        client: explained.client_ip,
    };
    let mut routes = virtual_host.routes();
    let linear = routes.position(|(conditions, _)| conditions.check(&request).is_ok());
    let found = virtual_host.route(&request).map(|route| route.index);
    assert_eq!(found, linear, "{explained:?}");
}

/// A request that satisfies the route's literal conditions.
fn simplest_request(
    listener: String,
    domains: &[Authority],
    wanted: &Conditions,
) -> ExplainRequest {
    let text = |value: &ValueCondition| match value {
        ValueCondition::Exact(text)
        | ValueCondition::Prefix(text)
        | ValueCondition::Suffix(text)
        | ValueCondition::Contains(text) => text.to_string(),
        ValueCondition::Present | ValueCondition::Regex(_) => "1".to_owned(),
    };
    let path = match &wanted.path {
        PathCondition::Exact(path) | PathCondition::Prefix(path) => path.to_string(),
        _ => "/a/b".to_owned(),
    };
    let query = wanted.query.iter();
    let query: Vec<_> = query
        .map(|condition| format!("{}={}", condition.name, text(&condition.value)))
        .collect();
    let headers = wanted.headers.iter();
    ExplainRequest {
        listener: Some(listener),
        client_ip: wanted
            .client_ips
            .as_ref()
            .and_then(|it| Some(it.networks().first()?.first_address())),
        port: None,
        host: domains
            .first()
            .map_or_else(String::new, |domain| domain.to_string().replace('*', "a")),
        path: format!("{path}?{}", query.join("&")),
        method: wanted
            .methods
            .first()
            .map_or_else(|| "GET".to_owned(), ToString::to_string),
        headers: headers
            .map(|condition| (condition.name.to_string(), text(&condition.value)))
            .collect(),
        udp: false,
        https: false,
        plain: false,
    }
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
