//! The fuzz targets of this crate, run from `fuzz/`.
//!
//! Each target asserts properties that must hold for any input. Not compiled into the product.

use std::fmt::{Debug, Display};
use std::str::FromStr;

use crate::kind::authorization::pattern::CallerPattern;
use crate::kind::settings::template::SettingTemplate;
use crate::pipeline::set::Change;
use crate::policy::access_log::format::{LogFormat, Segment, Template};
use crate::policy::access_log::operator::Operator;
use crate::policy::access_log::path::LogPath;
use crate::policy::error_pages::template::{Format, PageTemplate};
use crate::policy::hash::CookieName;
use crate::policy::headers::template::HeaderTemplate;
use crate::policy::rewrite::substitution::TemplateText;
use crate::registration::{Registry, check_registration};
use crate::value::address::Address;
use crate::value::bind::Bind;
use crate::value::env_file::parse_env_file;
use crate::value::host::{Authority, normalize_host};
use crate::value::http::{
    GrpcName, HeaderName, HeaderText, HealthCheckPath, HostPort, Method, PathText, UpgradeName,
};
use crate::value::name::{Name, Reference};
use crate::value::network::Network;
use crate::value::path::{EscapedSlashes, normalize_path};
use crate::value::pattern::{PathTemplate, Pattern, SearchPattern};
use crate::value::pem::{CertificatePem, PrivateKey};
use crate::value::secret::SecretValue;
use crate::value::server_name::ServerName;
use crate::value::tls::{AlpnName, FilePath, SubjectName};
use crate::value::units::{Size, Time};

type Feed = fn(&[u8]);

/// The targets by name.
pub const TARGETS: &[(&str, Feed)] = &[
    ("config_words", values),
    ("log_format", log_format),
    ("env_file", env_file),
    ("hosts_and_paths", hosts_and_paths),
    ("response_rewrite", crate::policy::rewrite::response::fuzz),
    ("registration", registration),
];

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
