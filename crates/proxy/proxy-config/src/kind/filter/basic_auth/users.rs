//! The users of `basic_auth`, written as a map or in the htpasswd format.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use super::password_hash::PasswordHash;
use crate::value::ValueError;

const LINE_REMEDY: &str = "write a name, `:` and the output of `skein hash password`";

/// The password hash of each user. The stored form is the map.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Users(pub BTreeMap<String, PasswordHash>);

/// Parses an htpasswd file. Errors quote no part of it, since any part may be a password.
impl FromStr for Users {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let mut users = BTreeMap::new();
        let lines = text.trim_start_matches('\u{feff}').lines().map(str::trim);
        for (number, line) in (1_usize..).zip(lines) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let error = |text: &str| ValueError(format!("line {number}: {text}"));
            // nginx allows a comment as a third field.
            let mut fields = line.split(':').map(str::trim);
            let (Some(name), Some(hash)) = (fields.next(), fields.next()) else {
                return Err(error(&format!("the hash is missing; {LINE_REMEDY}")));
            };
            let hash = hash.parse().map_err(|ValueError(text)| error(&text))?;
            if users.insert(name.to_owned(), hash).is_some() {
                return Err(error("the user is given twice; keep one of the lines"));
            }
        }
        Ok(Self(users))
    }
}

impl<'de> Deserialize<'de> for Users {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct MapOrLines;

        impl<'de> Visitor<'de> for MapOrLines {
            type Value = Users;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a map from user names to password hashes, or htpasswd text")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Users, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Users, A::Error> {
                let not_a_line =
                    |_| A::Error::custom(format!("an item is not text; {LINE_REMEDY}"));
                let mut lines = Vec::<String>::new();
                while let Some(line) = input.next_element().map_err(not_a_line)? {
                    lines.push(line);
                }
                self.visit_str(&lines.join("\n"))
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Users, A::Error> {
                BTreeMap::deserialize(MapAccessDeserializer::new(input)).map(Users)
            }
        }

        input.deserialize_any(MapOrLines)
    }
}

impl JsonSchema for Users {
    fn schema_name() -> Cow<'static, str> {
        "Users".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let hash = generator.subschema_for::<PasswordHash>();
        json_schema!({
            "description": "A map from user names to password hashes, or the `name:hash` lines of \
                            an htpasswd file, as one text or as a list.",
            "anyOf": [
                { "type": "object", "additionalProperties": hash },
                { "type": "string" },
                { "type": "array", "items": { "type": "string" } },
            ],
        })
    }
}
