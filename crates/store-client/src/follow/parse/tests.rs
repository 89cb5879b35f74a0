//! Values as people write them, and arbitrary keys.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Error, parse};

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

fn read<T: DeserializeOwned>(pairs: &[(&str, &str)]) -> Result<T, Error> {
    parse(
        &pairs
            .iter()
            .map(|it| (it.0.to_owned(), it.1.as_bytes().to_vec()))
            .collect(),
    )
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
        assert_eq!(error.key.as_deref(), Some(key));
    }
    assert!(read::<Value>(&[("a/".repeat(100_000).as_str(), "1")]).is_err());
}

proptest! {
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
