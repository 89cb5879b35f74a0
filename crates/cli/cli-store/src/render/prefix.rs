//! The keys of a prefix as a template value: flat text, or a document. Both have the keys of the
//! document that HTTP serves.

use bytes::Bytes;
use cli_base::error::CommandError;
use cli_base::output::escape;
use key_document::Encoding;
use minijinja::Value;
use store_api::mvccpb::KeyValue;

/// Whether the prefix's encoding decides if `kv` belongs to it, as for a candidate of an election.
pub(super) fn depends_on_encoding(kv: &KeyValue) -> bool {
    is_included(kv, Encoding::Text) != is_included(kv, Encoding::Json)
}

/// A map from the names below `prefix` to their text. `kvs` are in key order.
pub(super) fn flat(
    prefix: &str,
    kvs: &[KeyValue],
    json_prefixes: &[Bytes],
) -> Result<Value, CommandError> {
    let included = kvs
        .iter()
        .filter(|kv| is_included(kv, encoding(json_prefixes, &kv.key)));
    let named = included.filter_map(|kv| Some((str::from_utf8(name(prefix, kv)).ok()?, kv)));
    let named = Vec::from_iter(named);
    // Consul and other tools create an empty `db/` or `db` for the keys below it.
    let is_folder = |name: &str| {
        let below = format!("{name}/");
        let next = named.get(named.partition_point(|(other, _)| *other < below.as_str()));
        name.is_empty()
            || name.ends_with('/')
            || next.is_some_and(|(other, _)| other.starts_with(&below))
    };
    let mut pairs = Vec::new();
    for &(name, kv) in &named {
        if !(kv.value.is_empty() && is_folder(name)) {
            pairs.push((Value::from(name), text(kv)?));
        }
    }
    Ok(Value::from_pairs(pairs))
}

/// The nested document of `prefix`.
pub(super) fn document(
    prefix: &str,
    kvs: &[KeyValue],
    json_prefixes: &[Bytes],
) -> Result<Value, CommandError> {
    let included = kvs
        .iter()
        .filter(|kv| is_included(kv, encoding(json_prefixes, &kv.key)));
    let keys = included.map(|kv| (name(prefix, kv), &kv.value[..]));
    let encoding_of = |name: &str| encoding(json_prefixes, [prefix, name].concat().as_bytes());
    let json = key_document::render_mixed(keys, &encoding_of).map_err(|error| {
        let key = format!("{prefix}{}", error.key());
        CommandError::failed(format!("`{}`: {error}", escape::line(key.as_bytes())))
    })?;
    super::json::parse(&json).map_err(|error| {
        CommandError::failed(format!("failed to read the document `{prefix}`: {error}"))
    })
}

/// The value of `kv` as a string.
pub(super) fn text(kv: &KeyValue) -> Result<Value, CommandError> {
    str::from_utf8(&kv.value).map(Value::from).map_err(|_| {
        CommandError::failed(format!(
            "the value of `{}` is not UTF-8 text; for binary values, use `skein watch`",
            escape::line(&kv.key)
        ))
    })
}

fn encoding(json_prefixes: &[Bytes], key: &[u8]) -> Encoding {
    if json_prefixes.iter().any(|it| key.starts_with(it)) {
        Encoding::Json
    } else {
        Encoding::Text
    }
}

fn is_included(kv: &KeyValue, encoding: Encoding) -> bool {
    encoding.includes(&kv.key, &kv.value, kv.lease)
}

fn name<'a>(prefix: &str, kv: &'a KeyValue) -> &'a [u8] {
    kv.key.get(prefix.len()..).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn add_leaves(path: &str, value: &serde_json::Value, leaves: &mut BTreeMap<String, String>) {
        for (name, child) in value.as_object().unwrap() {
            match child.as_str() {
                Some(text) => drop(leaves.insert(format!("{path}{name}"), text.to_owned())),
                None => add_leaves(&format!("{path}{name}/"), child, leaves),
            }
        }
    }

    #[test]
    fn each_key_of_a_document_has_its_own_encoding() {
        let kvs = ["app/flags/new", "app/motd"].map(|key| KeyValue {
            key: key.into(),
            value: "false".into(),
            ..KeyValue::default()
        });
        let found = document("app/", &kvs, &["app/flags/".into()]).unwrap();
        let expected = serde_json::json!({ "flags": { "new": false }, "motd": "false" });
        assert_eq!(serde_json::to_value(found).unwrap(), expected);
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn the_flat_keys_are_the_leaves_of_the_document(
            keys in prop::collection::btree_map(
                "((a|a-|1a)/){0,2}(a|a-|1a|)",
                (prop::sample::select(&["", "", "v", "m1 pid 7"][..]), any::<bool>()),
                0..6,
            ),
        ) {
            let kvs = Vec::from_iter(keys.into_iter().map(|(name, (value, is_leased))| KeyValue {
                key: format!("app/{name}").into(),
                value: value.into(),
                lease: if is_leased { 0x1a } else { 0 },
                ..KeyValue::default()
            }));
            let found = serde_json::to_value(flat("app/", &kvs, &[]).unwrap()).unwrap();
            if let Ok(document) = document("app/", &kvs, &[]) {
                let mut leaves = BTreeMap::new();
                add_leaves("", &serde_json::to_value(document).unwrap(), &mut leaves);
                prop_assert_eq!(found, serde_json::to_value(leaves).unwrap());
            }
        }
    }
}
