//! A document that `kv apply` accepts comes back with the same structure and values. Any other is
//! refused, with the name of the field.
//!
//! The tables give each spelling its meaning, so the expectation shares no code with the product.

use std::collections::BTreeMap;

use key_document::Encoding;
use proptest::collection::vec;
use proptest::sample::select;
use proptest::test_runner::RngSeed;
use serde_json::{Value, json};

use super::*;

/// Scalars without quotes, and their JSON. Those without any have two meanings, or none in JSON.
const SCALARS: &[(&str, Option<&str>)] = &[
    ("", Some("null")),
    ("~", Some("null")),
    ("null", Some("null")),
    ("Null", Some("null")),
    ("NULL", Some("null")),
    ("true", Some("true")),
    ("False", Some("false")),
    ("TRUE", Some("true")),
    ("0", Some("0")),
    ("-12", Some("-12")),
    ("+7", Some("7")),
    (".5", Some("0.5")),
    ("-.5e+3", Some("-0.5e+3")),
    ("5.", Some("5.0")),
    ("1.10", Some("1.10")),
    ("1e3", Some("1e3")),
    ("0x1F", Some("31")),
    ("0o17", Some("15")),
    ("18446744073709551615", Some("18446744073709551615")),
    (
        "123456789012345678901234567890",
        Some("123456789012345678901234567890"),
    ),
    ("db1.internal", Some(r#""db1.internal""#)),
    ("1.2.3", Some(r#""1.2.3""#)),
    ("10s", Some(r#""10s""#)),
    ("0x", Some(r#""0x""#)),
    ("1e", Some(r#""1e""#)),
    (".", Some(r#"".""#)),
    ("n", Some(r#""n""#)),
    ("None", Some(r#""None""#)),
    ("2026-03-01", Some(r#""2026-03-01""#)),
    ("https://a.example/", Some(r#""https://a.example/""#)),
    ("yes", None),
    ("No", None),
    ("ON", None),
    ("off", None),
    ("0644", None),
    ("1_000", None),
    ("-0x1F", None),
    ("0xFFFFFFFFFFFFFFFFF", None),
    ("1e999", None),
    ("-.inf", None),
    (".nan", None),
];
const NAMES: &[&str] = &[
    "a", "b", "a-b", "db.host", "on", "null", "007", "é \"", "<<",
];
const ODD_NAMES: &[&str] = &[
    "",
    "/",
    "a/b",
    "src/",
    "/api/**",
    "https://a.example",
    "text/html",
];

#[derive(Debug, Clone)]
enum Node {
    Plain(&'static str, Option<&'static str>),
    String(String),
    List(Vec<Self>),
    Map(Vec<(&'static str, Self)>),
}

fn entries(values: impl Strategy<Value = Node>) -> impl Strategy<Value = Node> {
    let name = prop_oneof![9 => select(NAMES), 1 => select(ODD_NAMES)];
    (vec((name, values), 0..4), prop::bool::weighted(0.05)).prop_map(|(entries, may_repeat)| {
        if may_repeat {
            return Node::Map(entries);
        }
        Node::Map(BTreeMap::from_iter(entries).into_iter().rev().collect())
    })
}

fn documents() -> impl Strategy<Value = Node> {
    let leaf = prop_oneof![
        select(SCALARS).prop_map(|(text, json)| Node::Plain(text, json)),
        "[\\x00-~é😀]{0,6}|null|true|no|~|4|1\\.10|\\[\\]".prop_map(Node::String),
    ];
    let value = leaf.prop_recursive(4, 16, 3, |inner| {
        prop_oneof![1 => vec(inner.clone(), 0..4).prop_map(Node::List), 3 => entries(inner)]
    });
    // Some are deeper than keys may be nested.
    let depth = prop_oneof![9 => Just(0), 1 => 28..36];
    (entries(value), depth)
        .prop_map(|(map, depth)| (0..depth).fold(map, |inner, _| Node::Map(vec![("n", inner)])))
}

impl Node {
    /// As block YAML. With `has_anchors`, a value that was written before becomes an alias.
    fn yaml(&self, indent: usize, has_anchors: bool, seen: &mut Vec<String>) -> String {
        let identity = format!("{self:?}");
        if has_anchors && let Some(index) = seen.iter().position(|it| *it == identity) {
            return format!("*a{index}");
        }
        let anchor = has_anchors.then(|| format!("&a{} ", seen.len()));
        seen.push(identity);
        let mut line = |label: &str, node: &Self| {
            let value = node.yaml(indent + 2, has_anchors, seen);
            format!("\n{:indent$}{label} {value}", "")
        };
        let content: String = match self {
            Self::Plain(text, _) => (*text).to_owned(),
            Self::String(text) => json!(text).to_string(),
            Self::List(items) if items.is_empty() => "[]".to_owned(),
            Self::Map(entries) if entries.is_empty() => "{}".to_owned(),
            Self::List(items) => items.iter().map(|it| line("-", it)).collect(),
            Self::Map(entries) => (entries.iter())
                .map(|(name, it)| line(&format!("{}:", json!(name)), it))
                .collect(),
        };
        anchor.unwrap_or_default() + &content
    }

    /// What its author means. Adds the fields whose meaning is in doubt to `refused`.
    fn json(&self, path: &str, refused: &mut Vec<String>) -> Value {
        match self {
            Self::Plain(_, Some(json)) => serde_json::from_str(json).unwrap(),
            Self::Plain(text, None) => {
                refused.push(path.to_owned());
                json!(text)
            }
            Self::String(text) => json!(text),
            Self::List(items) => (items.iter().enumerate())
                .map(|(index, it)| it.json(&format!("{path}[{index}]"), refused))
                .collect(),
            Self::Map(entries) => (entries.iter())
                .map(|(name, it)| (*name, it.json(&format!("{path}/{name}"), refused)))
                .collect(),
        }
    }

    /// The same in a text prefix, with each list still as a list.
    fn text(&self, path: &str, depth: usize, refused: &mut Vec<String>) -> Value {
        let (value, is_refused) = match self {
            Self::Plain(text, Some(json)) => (json!(text), json.starts_with(['n', 't', 'f'])),
            Self::Plain(text, None) => (json!(text), text.starts_with(char::is_alphabetic)),
            Self::Map(entries) if depth > 0 && (entries.is_empty() || depth == 32) => {
                (Value::Null, true)
            }
            Self::Map(entries) => {
                let entries = entries.iter().map(|(name, node)| {
                    let path = format!("{path}/{name}");
                    if ODD_NAMES.contains(name) {
                        refused.push(path);
                        return (*name, Value::Null);
                    }
                    (*name, node.text(&path, depth + 1, refused))
                });
                (entries.collect(), false)
            }
            _ => (self.json(path, refused), false),
        };
        refused.extend(is_refused.then(|| path.to_owned()));
        value
    }

    fn has_duplicates(&self) -> bool {
        match self {
            Self::List(items) => items.iter().any(Self::has_duplicates),
            Self::Map(entries) => entries.iter().enumerate().any(|(index, (name, node))| {
                node.has_duplicates() || entries[..index].iter().any(|(other, _)| other == name)
            }),
            _ => false,
        }
    }

    /// What a program should read, and the fields that must be refused instead.
    fn expected(&self, encoding: Encoding) -> (Value, Vec<String>) {
        let (Self::Map(entries), mut refused) = (self, Vec::new()) else {
            panic!("a document is a map");
        };
        if encoding == Encoding::Text {
            return (self.text("p", 0, &mut refused), refused);
        }
        for (name, node) in entries {
            if ODD_NAMES.contains(name) {
                refused.push(format!("p/{name}"));
            } else {
                node.json(&format!("p/{name}"), &mut refused);
            }
        }
        (self.json("p", &mut Vec::new()), refused)
    }
}

/// Parses the text in each place where `expected` has a list.
fn with_lists(read: Value, expected: &Value) -> Value {
    match read {
        Value::String(text) if expected.is_array() => serde_json::from_str(&text).unwrap(),
        Value::Object(map) => (map.into_iter())
            .map(|(name, it)| (name.clone(), with_lists(it, &expected[name])))
            .collect(),
        other => other,
    }
}

fn check(document: &Node, has_anchors: bool, encoding: Encoding) {
    let text = document.yaml(0, has_anchors, &mut Vec::new());
    let (expected, refused) = document.expected(encoding);
    let result = parse_as(&text, encoding.into()).map_err(|error| printed(&error));
    if document.has_duplicates() {
        return assert!(result.unwrap_err().contains("` is given twice"), "{text}");
    }
    if !refused.is_empty() {
        let error = result.expect_err(&text);
        for name in refused.iter().take(20) {
            let name = format!("\n`{}` ", escape::line(name.as_bytes()));
            assert!(error.contains(&name), "{text}\n{name}\n{error}");
        }
        return;
    }
    let values = result.expect(&text);
    // HTTP and templates use `render`, and `follow` uses `parse`.
    let rendered = key_document::render(relative(&values), encoding).unwrap();
    let read = serde_json::from_str(&rendered).unwrap();
    assert_eq!(with_lists(read, &expected), expected, "{text}");
    if encoding == Encoding::Json {
        let followed: Value = key_document::parse(relative(&values), encoding).unwrap();
        assert_eq!(followed, expected, "{text}");
    }
}

#[test]
fn every_spelling_has_its_meaning_and_keeps_its_digits() {
    for (text, json) in SCALARS {
        let values = parse_as(&format!("a: {text}"), Json).ok();
        let expected = json.map(|it| Values::from([("p/a".into(), it.into())]));
        assert_eq!(values, expected, "{text}");
        check(
            &Node::Map(vec![("a", Node::Plain(text, *json))]),
            false,
            Encoding::Text,
        );
    }
}

#[test]
fn a_merge_key_inherits_fields() {
    let text = "base: &base { a: 1, b: 1 }\nprod: { <<: *base, b: 2 }";
    let expected = r#"{"base":{"a":1,"b":1},"prod":{"a":1,"b":2}}"#;
    assert_eq!(document(&[("a.yaml", text)]), expected);
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::with_cases(2000)
    })]

    #[test]
    fn a_document_comes_back_or_is_refused_by_name(document in documents(), has_anchors: bool) {
        check(&document, has_anchors, Encoding::Text);
        check(&document, has_anchors, Encoding::Json);
    }
}
