//! What must hold for whatever text is given for a config: targets of `fuzz/`.
//!
//! Owns these claims; a claim that does not hold panics. Not part of the product.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use model::ConfigRevision;

use crate::compiled::{CompiledConfig, TargetNode};
use crate::resource::CookieName;
use crate::*;

type Feed = fn(&[u8]);

/// By name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("config_yaml", yaml),
    ("config_json", json),
    ("config_words", values),
    ("routes", routes),
    ("hosts_and_paths", hosts_and_paths),
    ("registration", registration),
];

/// What can be read is written so that it says the same again, compiles with whatever is beside it,
/// and can be explained and drawn.
fn yaml(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    let resources = match parse_documents("in.yaml", text) {
        Ok(resources) => resources,
        Err(errors) => {
            assert!(!errors.is_empty(), "refused for no reason");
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

/// What the store could hold, or a client could put, under the keys of each kind.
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
    assert_eq!(validate_config(set).is_ok(), compiled.rejected.is_empty());
    let again = compile(set, &node, Some(&compiled), ConfigRevision(2));
    let changes = diff(&compiled.config, &again.config);
    assert!(changes.open.is_empty() && changes.close.is_empty());
    graph(&compiled.config);
    explain_every_route(&compiled.config);
}

/// Any request to any config: its first line is a method, a host and a path, then come headers, an empty
/// line, and the config. Each virtual host is asked, whatever its domains are.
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

/// Asks every listener for what its own routes want.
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

fn check_index_matches_scan(virtual_host: &VirtualHost, ask: &ExplainRequest) {
    let (path, query) = ask.path.split_once('?').unwrap_or((&ask.path, ""));
    let headers: HeaderList = ask.headers.iter().cloned().collect();
    let request = RequestView {
        host: &ask.host,
        path,
        query,
        method: &ask.method,
        headers: &headers,
    };
    let mut routes = virtual_host.routes();
    let linear = routes.position(|(conditions, _)| conditions.check(&request).is_ok());
    let found = virtual_host.route(&request).map(|route| route.index);
    assert_eq!(found, linear, "{ask:?}");
}

/// A request that has what a route names, as far as that is plain.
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

/// Every word of a config, read as each of its kinds, says the same when it is written again.
fn values(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    round_trip::<Time>(text);
    round_trip::<Size>(text);
    round_trip::<Name>(text);
    round_trip::<Reference>(text);
    round_trip::<Bind>(text);
    round_trip::<PathText>(text);
    round_trip::<HealthCheckPath>(text);
    round_trip::<Method>(text);
    round_trip::<HeaderName>(text);
    round_trip::<HeaderText>(text);
    round_trip::<GrpcName>(text);
    round_trip::<Authority>(text);
    round_trip::<ServerName>(text);
    round_trip::<Network>(text);
    round_trip::<Address>(text);
    round_trip::<HostPort>(text);
    round_trip::<UpgradeName>(text);
    round_trip::<FilePath>(text);
    round_trip::<SubjectName>(text);
    round_trip::<AlpnName>(text);
    round_trip::<CookieName>(text);
    round_trip::<HeaderTemplate>(text);
    round_trip::<TemplateText>(text);
    round_trip::<SearchPattern>(text);
    round_trip::<CertificatePem>(text);
    // It is never written.
    let _ = text.parse::<PrivateKey>();
    if let Some(pattern) = round_trip::<Pattern>(text) {
        pattern.matches("/a/b");
    }
    if let Some(template) = round_trip::<PathTemplate>(text) {
        template.matches("/a/b");
    }
}

fn round_trip<T: FromStr<Err: Display> + Display + Debug + PartialEq>(text: &str) -> Option<T> {
    let word: T = text.parse().ok()?;
    match word.to_string().parse::<T>() {
        Ok(same) => assert_eq!(word, same),
        Err(error) => panic!("{word:?} is written as `{word}`: {error}"),
    }
    Some(word)
}

/// What is in its normal form stays as it is.
fn hosts_and_paths(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    if let Ok(host) = normalize_host(text) {
        assert_eq!(normalize_host(&host).as_ref(), Ok(&host));
    }
    for escaped in [
        EscapedSlashes::Refuse,
        EscapedSlashes::Keep,
        EscapedSlashes::Decode,
    ] {
        if let Ok(path) = normalize_path(text, escaped) {
            assert_eq!(normalize_path(&path, escaped).as_ref(), Ok(&path));
        }
    }
}

/// Admission and every node judge a registration alike. The first line is the end of its key.
fn registration(bytes: &[u8]) {
    let end = bytes.iter().position(|byte| *byte == b'\n');
    let (key, value) = bytes.split_at(end.unwrap_or(bytes.len()));
    let key = [b"/skein/endpoints/", key].concat();
    let mut registry = Registry::default();
    registry.apply(Change {
        key: &key,
        value: Some(value),
        mod_revision: 1,
    });
    let error = check_registration(&key, value);
    assert_eq!(error.is_some(), registry.error(&key).is_some());
    registry.apply(Change {
        key: &key,
        value: None,
        mod_revision: 2,
    });
    assert!(registry.is_empty() && registry.errors().next().is_none());
}

#[cfg(test)]
#[path = "../../../fuzz/replay.rs"]
mod replay;

#[test]
fn what_was_found_stays_mended() {
    replay::replay(TARGETS);
}
