//! The values of a Settings as they are written: text, references to Secrets, templates and schemas.

use std::borrow::Cow;
use std::fmt;
use std::sync::Arc;

use proxy_syntax::decode::any_value;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value as Json, json};

use super::template::{SettingTemplate, TemplatePart};
use crate::value::name::Name;
use crate::value::secret::SecretValueRef;

/// The usual mistake is a JSON or YAML file that is not quoted.
const INVALID_MAP: &str = "this map is not a valid reference to a Secret; write `{ secret: NAME, \
     key: KEY }`, `{ template: TEXT }` or `{ from_file: PATH }`, or put text in quotes or in a \
     block after `|`";
const UNREAD_FILE: &str = "`from_file` must stand alone, in a manifest for `skein apply`; write \
     `{ from_file: PATH }` or `{ template: { from_file: PATH } }` there";

/// The value of a variable, or the content of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum SettingSpec {
    /// The text itself.
    Text(Arc<str>),
    /// A value of a Secret.
    Secret(SecretValueRef),
    /// Text that contains values of Secrets.
    Template {
        /// The text, with its references.
        template: SettingTemplate,
    },
}

impl SettingSpec {
    pub(super) fn text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => Some(text),
            Self::Secret(_) | Self::Template { .. } => None,
        }
    }

    pub(super) fn secrets(&self) -> Vec<&SecretValueRef> {
        match self {
            Self::Text(_) => Vec::new(),
            Self::Secret(secret) => vec![secret],
            Self::Template { template } => {
                let secrets = template.parts.iter().filter_map(|part| match part {
                    TemplatePart::Text(_) => None,
                    TemplatePart::Secret(secret, _) => Some(secret),
                });
                secrets.collect()
            }
        }
    }
}

impl<'de> Deserialize<'de> for SettingSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct TextOrSecret;

        impl<'de> Visitor<'de> for TextOrSecret {
            type Value = SettingSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("text or `{ secret: NAME, key: KEY }`")
            }

            fn visit_str<E>(self, text: &str) -> Result<SettingSpec, E> {
                Ok(SettingSpec::Text(text.into()))
            }

            fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<SettingSpec, A::Error> {
                let invalid = |_: A::Error| A::Error::custom(INVALID_MAP);
                let (mut secret, mut key, mut template) = (None, None, None);
                while let Some(field) = input.next_key::<String>()? {
                    match field.as_str() {
                        "secret" => secret = Some(input.next_value::<Name>().map_err(invalid)?),
                        "key" => key = Some(input.next_value::<String>().map_err(invalid)?),
                        "template" => {
                            template = Some(input.next_value::<String>().map_err(invalid)?)
                        }
                        "from_file" => return Err(A::Error::custom(UNREAD_FILE)),
                        _ => return Err(A::Error::custom(INVALID_MAP)),
                    }
                }
                match (secret, key, template) {
                    (Some(secret), Some(key), None) => {
                        Ok(SettingSpec::Secret(SecretValueRef { secret, key }))
                    }
                    (None, None, Some(text)) => Ok(SettingSpec::Template {
                        template: text.parse::<SettingTemplate>().map_err(A::Error::custom)?,
                    }),
                    _ => Err(A::Error::custom(INVALID_MAP)),
                }
            }
        }

        input.deserialize_any(TextOrSecret)
    }
}

impl JsonSchema for SettingSpec {
    fn schema_name() -> Cow<'static, str> {
        "SettingSpec".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let only = |field: &str, value: Json| {
            json!({
                "type": "object", "required": [field], "maxProperties": 1,
                "additionalProperties": value,
            })
        };
        let file = only("from_file", json!({ "type": "string" }));
        let text = generator.subschema_for::<SettingTemplate>();
        let template = only("template", json!({ "anyOf": [text, file] }));
        json_schema!({
            "description": "Text, a value of a Secret in the same namespace, or `{ template: TEXT }`, \
                which requires version 0.4 on all nodes. In place of either text, \
                `{ from_file: PATH }` names a file in or below the manifest's directory.",
            "anyOf": [
                { "type": ["string", "number", "boolean"] },
                generator.subschema_for::<SecretValueRef>(),
                file,
                template,
            ],
        })
    }
}

/// A JSON Schema, or a string that holds one as JSON or YAML.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct FileSchema(pub(crate) Json);

impl<'de> Deserialize<'de> for FileSchema {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let mut schema = any_value(input)?.unwrap_or_default();
        normalize_numbers(&mut schema);
        Ok(Self(schema))
    }
}

/// A stored `1.0` is read as `1`, and must still equal what was applied.
fn normalize_numbers(value: &mut Json) {
    match value {
        Json::Array(items) => items.iter_mut().for_each(normalize_numbers),
        Json::Object(fields) => fields.values_mut().for_each(normalize_numbers),
        Json::Number(number) if number.is_f64() => {
            if let Some(stored) = number.as_f64().and_then(|it| it.to_string().parse().ok()) {
                *number = stored;
            }
        }
        _ => {}
    }
}

impl JsonSchema for FileSchema {
    fn schema_name() -> Cow<'static, str> {
        "FileSchema".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "A JSON Schema, written in place or as JSON or YAML text. The draft is \
                2020-12 unless `$schema` names 4, 6, 7 or 2019-09. A `$ref` must stay inside the \
                schema, and patterns have no look-around or back-references.",
            "type": ["object", "string", "boolean"],
        })
    }
}
