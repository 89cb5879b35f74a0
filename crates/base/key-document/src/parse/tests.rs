//! Values as people write them, and arbitrary keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Encoding, Error};

#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
struct Shop {
    workers: u32,
    open: bool,
    code: String,
    tags: Vec<String>,
    mode: Option<Mode>,
    shards: BTreeMap<u8, Shard>,
}

#[derive(Debug, Deserialize, Serialize)]
enum Mode {
    Fast,
    Slow(u8),
}

#[derive(Debug, Deserialize, Serialize)]
struct Shard {
    at: SocketAddr,
}

fn read_as<T: DeserializeOwned>(pairs: &[(&str, &str)], encoding: Encoding) -> Result<T, Error> {
    let pairs = pairs.iter();
    crate::parse(
        pairs.map(|(key, value)| (key.as_bytes(), value.as_bytes())),
        encoding,
    )
}

fn read<T: DeserializeOwned>(pairs: &[(&str, &str)]) -> Result<T, Error> {
    read_as(pairs, Encoding::Text)
}

fn parse<T: DeserializeOwned>(keys: &BTreeMap<String, Vec<u8>>) -> Result<T, Error> {
    crate::parse(
        keys.iter().map(|(key, value)| (key.as_bytes(), &value[..])),
        Encoding::Text,
    )
}

/// Serde buffers the fields of such types, so it never asks for a string.
#[derive(Debug, PartialEq, Deserialize)]
#[serde(tag = "type")]
enum Login {
    Password { password: String },
}

/// Quotes its input, as the types of some libraries do.
#[derive(Debug, Deserialize)]
#[serde(try_from = "String")]
struct Url;

impl TryFrom<String> for Url {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        Err(format!("bad URL: {text:?}, that is `{text}`"))
    }
}

#[test]
fn json_values_keep_their_types() {
    let json = |key, value| read_as::<Shop>(&[(key, value)], Encoding::Json);
    assert_eq!(json("code", r#""db1""#).unwrap().code, "db1");
    assert_eq!(json("workers", "4\n").unwrap().workers, 4);
    assert!(json("mode", r#""Fast""#).unwrap().mode.is_some());
    for (key, value) in [
        ("code", "db1"),
        ("code", "4"),
        ("workers", r#""4""#),
        ("workers", "04"),
        ("mode", "Fast"),
        ("shards/1/at", "10.0.0.1:1"),
    ] {
        assert_eq!(json(key, value).unwrap_err().key(), key, "{value}");
    }
    let login = [("type", r#""Password""#), ("password", r#""123456""#)];
    let password = "123456".to_owned();
    assert_eq!(
        read_as(&login, Encoding::Json),
        Ok(Login::Password { password })
    );
}

#[test]
fn an_error_keeps_its_cause_without_the_value() {
    let error = read::<Login>(&[("type", "Password"), ("password", "123456")]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "invalid type: integer <value> expected a string"
    );
    let error = read::<Shard>(&[("other", "the field is at missing")]).unwrap_err();
    assert_eq!(error.to_string(), "missing field `at`");
    let error = read::<Shard>(&[("", r#"{"other": {"at": 1}}"#)]).unwrap_err();
    assert_eq!(error.to_string(), "missing field `at`");
}

#[test]
fn the_type_decides_how_a_value_is_read() {
    let shard = json!({"1": {"at": "10.0.0.1:1"}});
    for (key, value, expected) in [
        ("workers", "4", json!(4)),
        ("workers", "04\n", json!(4)),
        ("open", "true\r\n", json!(true)),
        ("code", "007", json!("007")),
        ("code", "true\n", json!("true\n")),
        ("tags", r#"["a"]"#, json!(["a"])),
        ("mode", "Fast\n", json!("Fast")),
        ("mode", "null", Value::Null),
        ("mode/Slow", "2", json!({"Slow": 2})),
        ("shards/", "", json!({})),
        ("shards/1/at", "10.0.0.1:1\n", shard.clone()),
        ("shards/1", r#"{"at": "10.0.0.1:1"}"#, shard),
    ] {
        let shop: Shop = read(&[(key, value), ("shards-old", "{")]).unwrap();
        assert_eq!(
            json!(shop)[key.split('/').next().unwrap()],
            expected,
            "{key}"
        );
    }
    assert_eq!(
        read::<Shop>(&[("", r#"{"workers": 2}"#)]).unwrap().workers,
        2
    );
}

#[test]
fn an_error_names_its_key() {
    for key in [
        "workers",
        "tags",
        "mode",
        "shards/1",
        "shards/1/at",
        "shards/x",
    ] {
        let error = read::<Shop>(&[(key, "many")]).unwrap_err();
        assert_eq!(error.key(), key);
    }
    assert!(read::<Value>(&[("a/".repeat(100_000).as_str(), "1")]).is_err());
}

proptest! {
    #[test]
    fn no_error_quotes_a_value(secret in "[QZÜ]{1,3}([ \n\"@.][QZÜ]{1,3}){0,2}|[789]{6}|[#%]{3}") {
        for encoding in [Encoding::Text, Encoding::Json] {
            for value in [secret.clone(), json!(secret).to_string(), json!([secret]).to_string()] {
                let login = [("type", &*value), ("password", &*value)];
                let errors = ["workers", "open", "tags", "mode", "shards/1", "shards/1/at"]
                    .map(|key| read_as::<Shop>(&[(key, &value)], encoding).err())
                    .into_iter()
                    .chain([
                        read_as::<Login>(&login, encoding).err(),
                        Some(read_as::<Url>(&[("", &value)], encoding).unwrap_err()),
                    ]);
                for message in errors.flatten().map(|it| it.to_string()) {
                    let is_quoted = message.contains(['Q', 'Z', 'Ü', '#', '%']);
                    prop_assert!(!is_quoted && !message.contains(&secret), "{message}");
                }
            }
        }
    }

    #[test]
    fn a_plain_map_is_exact(map in btree_map("[aé1/ -]{1,5}", "[0a\"\n]{0,4}", 0..12)) {
        let pairs = Vec::from_iter(map.iter().map(|(key, value)| (key.as_str(), value.as_str())));
        prop_assert_eq!(&read::<BTreeMap<String, String>>(&pairs).unwrap(), &map);
    }

    #[test]
    fn nested_keys_form_a_tree(
        tree in btree_map("[a1-]{1,2}", btree_map("[a1-]{1,2}", any::<i64>(), 1..4), 0..4),
    ) {
        let mut keys = BTreeMap::new();
        for (outer, map) in &tree {
            for (inner, value) in map {
                keys.insert(format!("{outer}/{inner}"), format!("{value}\n").into_bytes());
            }
        }
        prop_assert_eq!(parse::<Value>(&keys).unwrap(), json!(tree));
        prop_assert_eq!(parse::<BTreeMap<String, BTreeMap<String, i64>>>(&keys).unwrap(), tree);
    }

    #[test]
    fn no_keys_cause_a_panic(keys in btree_map("[é/-]{0,5}", vec(any::<u8>(), 0..2), 0..8)) {
        let _ = (parse::<Value>(&keys), parse::<BTreeMap<String, Option<Mode>>>(&keys));
    }
}
