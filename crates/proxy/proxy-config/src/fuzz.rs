//! The fuzz targets of this crate, run from `fuzz/`.
//!
//! Each target asserts properties that must hold for any input. Not compiled into the product.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use model::ConfigRevision;

use crate::inspect::explain::explain;
use crate::inspect::explain::live::EndpointHealth;
use crate::inspect::explain::request::ExplainRequest;
use crate::inspect::graph::graph;
use crate::kind::Kind;
use crate::kind::authorization::pattern::CallerPattern;
use crate::kind::settings::template::SettingTemplate;
use crate::kind::virtual_host::router::VirtualHost;
use crate::matching::RequestView;
use crate::matching::conditions::{Conditions, PathCondition};
use crate::matching::headers::TextHeaders;
use crate::matching::value::ValueCondition;
use crate::pipeline::compile::{CompiledConfig, compile, validate_config};
use crate::pipeline::diff::diff;
use crate::pipeline::parse::lenient::parse_put;
use crate::pipeline::parse::{parse_documents, parse_value};
use crate::pipeline::set::{Change, ConfigSet};
use crate::policy::access_log::format::{LogFormat, Segment, Template};
use crate::policy::access_log::operator::Operator;
use crate::policy::access_log::path::LogPath;
use crate::policy::error_pages::template::{Format, PageTemplate};
use crate::policy::hash::CookieName;
use crate::policy::headers::template::HeaderTemplate;
use crate::policy::rewrite::substitution::{SearchPattern, TemplateText};
use crate::registration::{Registry, check_registration};
use crate::syntax::env_file::parse_env_file;
use crate::value::address::Address;
use crate::value::bind::Bind;
use crate::value::host::{Authority, normalize_host};
use crate::value::http::{
    GrpcName, HeaderName, HeaderText, HealthCheckPath, HostPort, Method, PathText, UpgradeName,
};
use crate::value::name::{Name, Reference};
use crate::value::network::Network;
use crate::value::path::{EscapedSlashes, normalize_path};
use crate::value::pattern::{PathTemplate, Pattern};
use crate::value::pem::{CertificatePem, PrivateKey};
use crate::value::secret::SecretValue;
use crate::value::selector::TargetNode;
use crate::value::server_name::ServerName;
use crate::value::tls::{AlpnName, FilePath, SubjectName};
use crate::value::units::{Size, Time};

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("config_yaml", yaml),
    ("config_json", json),
    ("config_words", values),
    ("log_format", log_format),
    ("routes", routes),
    ("env_file", env_file),
    ("hosts_and_paths", hosts_and_paths),
    ("response_rewrite", crate::policy::rewrite::response::fuzz),
    ("registration", registration),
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

/// Every scalar type survives a round trip through its text form.
fn values(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    round_trip::<Time>(text);
    round_trip::<Size>(text);
    round_trip::<Name>(text);
    round_trip::<Reference>(text);
    round_trip::<CallerPattern>(text);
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
    round_trip::<SettingTemplate>(text);
    if let Ok(template) = PageTemplate::parse(text, Format::Json) {
        template.render(text.as_bytes(), &|_, out| out.extend(text.bytes()));
    }
    if let Ok(value) = text.parse::<SecretValue>() {
        let json = serde_json::to_string(&value).expect("a value has a JSON form");
        assert_eq!(serde_json::from_str::<SecretValue>(&json).ok(), Some(value));
    }
    round_trip::<TemplateText>(text);
    round_trip::<SearchPattern>(text);
    round_trip::<CertificatePem>(text);
    // A private key has no `Display`.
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

/// A log format survives a round trip, and neither its text nor a time in it has a line break.
fn log_format(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else {
        return;
    };
    round_trip::<LogPath>(text);
    round_trip::<LogFormat>(text);
    let mut line = String::new();
    for segment in round_trip::<Template>(text)
        .iter()
        .flat_map(Template::segments)
    {
        match segment {
            Segment::Text(text) => line.push_str(text),
            Segment::Value {
                operator: Operator::StartTime(format),
                ..
            } => format.write(std::time::Duration::new(1 << 31, 999_999_999), &mut line),
            Segment::Value { .. } => {}
        }
    }
    assert!(!line.contains(['\n', '\r']), "{line:?}");
}

/// Normalization is idempotent.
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

/// Admission and the registry agree on whether a registration is valid. The first line is the end
/// of the key.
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

/// The line endings of a `.env` file change neither its values nor its errors.
fn env_file(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes).replace('\r', "");
    assert_eq!(
        parse_env_file(&text),
        parse_env_file(&text.replace('\n', "\r\n"))
    );
}

#[test]
fn replays_the_fuzz_corpus() {
    testkit::replay_seeds(TARGETS);
}
