//! Fields that take any value. With no type to decode into, a scalar's spelling decides its type.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;

use crate::tree::{Node, Style, Value};

/// The name of the newtype struct through which [`any_value`] asks for a node as JSON text.
pub(super) const ANY_VALUE: &str = "$any_value";

/// Deserializes any value. Use it with `deserialize_with`: on its own, `serde_json::Value` would
/// get every scalar of a document as a string.
pub fn any_value<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Json>, D::Error> {
    struct Visitor;

    impl<'de> serde::de::Visitor<'de> for Visitor {
        type Value = Json;

        fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.write_str("any value")
        }

        fn visit_str<E: serde::de::Error>(self, json: &str) -> Result<Json, E> {
            serde_json::from_str(json).map_err(E::custom)
        }

        fn visit_newtype_struct<D: Deserializer<'de>>(self, input: D) -> Result<Json, D::Error> {
            Json::deserialize(input)
        }
    }

    match input.deserialize_newtype_struct(ANY_VALUE, Visitor)? {
        Json::Null => Err(D::Error::custom(
            "expected a value, found nothing; set a value or remove the field",
        )),
        value => Ok(Some(value)),
    }
}

/// A string or a number as text, for a field that takes a name or an id. A JSON number is never
/// read as a `String`.
pub struct TextOrNumber(pub String);

impl<'de> Deserialize<'de> for TextOrNumber {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        match any_value(input)? {
            Some(Json::String(text)) => Ok(Self(text)),
            Some(Json::Number(number)) => Ok(Self(number.to_string())),
            _ => Err(D::Error::custom(
                "expected a name or a number; write one, in quotes if necessary",
            )),
        }
    }
}

/// An unquoted scalar is a number only if JSON would read it as one, so `007` stays a string.
pub(super) fn to_json(node: &Node) -> Json {
    match &node.value {
        _ if node.is_null() => Json::Null,
        Value::List(items) => items.iter().map(to_json).collect(),
        Value::Map(entries) => entries
            .iter()
            .map(|entry| (&*entry.key, to_json(&entry.node)))
            .collect(),
        Value::Scalar(text, Style::Quoted) => Json::from(&**text),
        Value::Scalar(text, _) => match &**text {
            "true" | "True" | "TRUE" => Json::Bool(true),
            "false" | "False" | "FALSE" => Json::Bool(false),
            text => text.parse().map_or_else(|_| text.into(), Json::Number),
        },
    }
}
