//! The fields of a JSON access log: standard ones by name, and custom ones made of operators.

use std::borrow::Cow;
use std::collections::HashSet;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::format::Template;
use super::one_or_many::one_or_many;
use super::operator::StandardField;
use crate::validation::Validator;

const FIELDS_MAX: usize = 128;
const NAME_BYTES_MAX: usize = 128;

/// The value of `fields`. It is stored as a list, which keeps its order in any JSON tool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct LogFields(Vec<JsonField>);

/// A field of a JSON line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum JsonField {
    /// Omitted if it has no value.
    Standard(StandardField),
    /// A name and a template. A single operator keeps its type, and is `null` without a value.
    Custom(Box<str>, Template),
}

impl JsonField {
    pub(super) fn all_standard() -> Box<[Self]> {
        StandardField::in_standard_line()
            .map(Self::Standard)
            .collect()
    }

    pub(super) fn template(&self) -> Option<&Template> {
        match self {
            Self::Standard(_) => None,
            Self::Custom(_, template) => Some(template),
        }
    }

    fn name(&self) -> &str {
        match self {
            Self::Standard(field) => field.name(),
            Self::Custom(name, _) => name,
        }
    }
}

impl LogFields {
    pub(super) fn validate(&self, at: Validator<'_>) {
        at.reject_if(
            self.0.is_empty(),
            "there are no fields; add one, or remove `fields` to log the standard ones",
        );
        at.max_entries(self.0.len(), FIELDS_MAX, "log fewer fields");
        let mut seen = HashSet::new();
        for name in self.0.iter().map(JsonField::name) {
            at.reject_if(
                !(1..=NAME_BYTES_MAX).contains(&name.len()),
                format_args!("a field name is empty or too long; use 1 to {NAME_BYTES_MAX} bytes"),
            );
            if !seen.insert(name) {
                at.reject_duplicate(name);
            }
        }
    }

    pub(super) fn compile(&self) -> Box<[JsonField]> {
        self.0.clone().into()
    }
}

impl Serialize for JsonField {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Standard(field) => out.serialize_str(field.name()),
            Self::Custom(name, template) => out.collect_map([(name, template.to_string())]),
        }
    }
}

impl<'de> Deserialize<'de> for LogFields {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let items: Vec<Item> = one_or_many(input)?;
        Ok(Self(items.into_iter().flat_map(|item| item.0).collect()))
    }
}

/// The name of a standard field, or a map of custom fields.
#[derive(Default)]
struct Item(Vec<JsonField>);

impl<'de> Deserialize<'de> for Item {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(Self::default())
    }
}

impl<'de> Visitor<'de> for Item {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the name of a standard field, or a map of names to operators")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<Self, E> {
        let field = text.parse().map_err(E::custom)?;
        Ok(Self(vec![JsonField::Standard(field)]))
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut input: A) -> Result<Self, A::Error> {
        while let Some((name, template)) = input.next_entry::<String, Template>()? {
            self.0.push(JsonField::Custom(name.into(), template));
        }
        Ok(self)
    }
}

impl<'de> Deserialize<'de> for Template {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        Self::from_str(&String::deserialize(input)?).map_err(D::Error::custom)
    }
}

impl JsonSchema for LogFields {
    fn schema_name() -> Cow<'static, str> {
        "LogFields".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        let names: Vec<_> = StandardField::ALL.iter().map(|it| it.name()).collect();
        let standard = json_schema!({ "type": "string", "enum": names });
        let custom =
            json_schema!({ "type": "object", "additionalProperties": { "type": "string" } });
        json_schema!({
            "description": "A map of names to operators, like Envoy's `json_format`, or a list of \
                 such maps and the names of standard fields.",
            "anyOf": [custom, { "type": "array", "items": { "anyOf": [standard, custom] } }],
        })
    }
}
