//! Follows field names through the JSON Schema's types, to find their classes.

use std::collections::BTreeMap;
use std::sync::LazyLock;

use proxy_config::{JSON_SCHEMA, Kind};
use serde_json::Value;

use super::class::{Class, Traffic};
use super::table::{self, METADATA};

pub(super) const UNKNOWN: Class = Class::Traffic(Traffic::Unknown);

static CLASSES: LazyLock<BTreeMap<String, Option<Class>>> =
    LazyLock::new(|| table::entries().collect());

/// By `Type.field`, the type of each field that has fields itself.
static TYPES: LazyLock<BTreeMap<String, String>> = LazyLock::new(|| {
    let root: Value = serde_json::from_str(JSON_SCHEMA).expect("the embedded schema is JSON");
    let fields = properties(&root).into_iter();
    let types = fields.filter_map(|(key, it)| Some((key, struct_name(&root, it)?.to_owned())));
    types.collect()
});

/// A field, or a whole resource.
#[derive(Clone, Copy)]
pub(super) struct Field {
    pub(super) class: Class,
    /// Its type, or that of its items. `None` for scalars and maps, which are compared as a whole.
    pub(super) type_name: Option<&'static str>,
}

impl Field {
    pub(super) fn root(kind: Kind) -> Self {
        let class = CLASSES.get(&format!("{kind}.kind"));
        Self {
            class: class.copied().flatten().unwrap_or(UNKNOWN),
            type_name: Some(kind.as_str()),
        }
    }

    pub(super) fn child(self, name: &str) -> Self {
        let Some(parent) = self.type_name else {
            return self;
        };
        let key = format!("{parent}.{name}");
        let mut class = CLASSES.get(&key);
        if class.is_none() && Kind::ALL.map(Kind::as_str).contains(&parent) {
            class = CLASSES.get(&format!("{METADATA}.{name}"));
        }
        Self {
            class: class.map_or(UNKNOWN, |it| it.unwrap_or(self.class)),
            type_name: TYPES.get(&key).map(String::as_str),
        }
    }

    /// The greatest class of this field and of those in its `value`.
    pub(super) fn greatest_class(self, value: &Value) -> Class {
        let inner = match value {
            Value::Array(items) => items.iter().map(|it| self.greatest_class(it)).max(),
            Value::Object(fields) => (fields.iter())
                .map(|(name, it)| self.child(name).greatest_class(it))
                .max(),
            _ => None,
        };
        inner.map_or(self.class, |it| it.max(self.class))
    }
}

/// The schema of every field, by `Type.field`.
pub(super) fn properties(root: &Value) -> BTreeMap<String, &Value> {
    let kinds = root["oneOf"].as_array().into_iter().flatten();
    let kinds = kinds.map(|it| (it["title"].as_str().unwrap_or_default(), it));
    let types = root["$defs"].as_object().into_iter().flatten();
    let mut all = BTreeMap::new();
    for (name, schema) in kinds.chain(types.map(|(name, it)| (name.as_str(), it))) {
        for form in forms(schema) {
            let fields = form["properties"].as_object().into_iter().flatten();
            all.extend(fields.map(|(field, it)| (format!("{name}.{field}"), it)));
        }
    }
    all
}

/// A schema with its alternatives and its items.
fn forms(schema: &Value) -> Vec<&Value> {
    let alternatives = ["anyOf", "oneOf"].map(|key| schema[key].as_array());
    let inner = alternatives.into_iter().flatten().flatten();
    let inner = inner.chain(schema.get("items")).flat_map(forms);
    [schema].into_iter().chain(inner).collect()
}

/// `None` for a value that may be a map, because its keys are not fields.
fn struct_name<'a>(root: &'a Value, schema: &'a Value) -> Option<&'a str> {
    let forms = forms(schema);
    if forms
        .iter()
        .any(|it| it["additionalProperties"].is_object())
    {
        return None;
    }
    forms.into_iter().find_map(|form| {
        let name = form["$ref"].as_str()?.strip_prefix("#/$defs/")?;
        let definition = &root["$defs"][name];
        match definition["properties"].is_object() {
            true => Some(name),
            false => struct_name(root, definition),
        }
    })
}
