//! A key-value pair in the output of `get` and `watch`, with the JSON fields in docs/reference/cli-json.md.

use serde::Serialize;
use store_api::mvccpb::KeyValue;

use crate::output::escape;

/// A key with its value and its revisions.
#[derive(Debug, Serialize)]
pub struct KeyValueReport {
    key: Option<String>,
    key_base64: String,
    #[serde(flatten)]
    value: Option<Value>,
    create_revision: i64,
    mod_revision: i64,
    version: i64,
    lease: Option<String>,
    #[serde(skip)]
    bytes: KeyValue,
}

#[derive(Debug, Serialize)]
struct Value {
    value: Option<String>,
    value_base64: String,
}

impl KeyValueReport {
    /// A key-value pair with its value.
    pub fn new(kv: &KeyValue) -> Self {
        let value = Value {
            value: escape::text(&kv.value),
            value_base64: escape::base64(&kv.value),
        };
        Self {
            value: Some(value),
            ..Self::without_value(kv)
        }
    }

    /// A key whose value was not requested or was deleted.
    pub fn without_value(kv: &KeyValue) -> Self {
        Self {
            key: escape::text(&kv.key),
            key_base64: escape::base64(&kv.key),
            value: None,
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            // A string, because most JSON parsers lose the low bits of an i64.
            lease: (kv.lease != 0).then(|| format!("{:016x}", kv.lease)),
            bytes: kv.clone(),
        }
    }

    /// The key, escaped to one line.
    pub fn key_line(&self) -> String {
        escape::line(&self.bytes.key)
    }

    /// The value, escaped to one line.
    pub fn value_line(&self) -> String {
        escape::line(&self.bytes.value)
    }

    /// The value, keeping its line breaks if it is text.
    pub fn value_block(&self) -> String {
        escape::block(&self.bytes.value)
    }
}
