//! The JSON Schema of all kinds, for completion and checking in editors.
//!
//! It is derived from the spec types and their doc comments.

use schemars::{JsonSchema, SchemaGenerator};
use serde_json::{Map, Value, json};

use crate::kind::Kind;
use crate::kind::resource::{Metadata, SCHEMA};

/// The text of [`json_schema`], which a test keeps current. The code that derives it is five times as
/// large, so the product uses only this.
pub static JSON_SCHEMA: &str = include_str!("../../../../../config-examples/skein.schema.json");

/// Derives the JSON Schema (draft 2020-12) of one document.
pub fn json_schema() -> Value {
    let mut generator = SchemaGenerator::default();
    let kinds: Vec<Value> = Kind::ALL
        .into_iter()
        .map(|kind| kind_schema(kind, &mut generator))
        .collect();
    json!({
        "$schema": "https://json-schema.org/draft/2020-12/schema",
        "title": "A Skein resource",
        "oneOf": kinds,
        "$defs": generator.take_definitions(true),
    })
}

fn kind_schema(kind: Kind, generator: &mut SchemaGenerator) -> Value {
    let mut schema = Value::from(kind.spec_schema(generator));
    let common = Value::from(Metadata::json_schema(generator));
    let mut properties = Map::new();
    properties.insert(
        "schema".into(),
        json!({ "const": SCHEMA, "description": "The schema version." }),
    );
    properties.insert(
        "kind".into(),
        json!({ "const": kind.as_str(), "description": "The resource kind." }),
    );
    for part in [&common, &schema] {
        if let Some(Value::Object(fields)) = part.get("properties") {
            properties.extend(fields.clone());
        }
    }
    let mut required = vec![json!("kind")];
    for part in [&common, &schema] {
        if let Some(Value::Array(names)) = part.get("required") {
            let names = names
                .iter()
                .filter(|name| !kind.is_singleton() || **name != "name");
            required.extend(names.cloned());
        }
    }
    schema["title"] = json!(kind.as_str());
    schema["properties"] = Value::Object(properties);
    schema["required"] = Value::Array(required);
    schema
}
