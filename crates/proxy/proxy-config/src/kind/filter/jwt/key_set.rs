//! A JSON Web Key Set (RFC 7517, 5), from the config or from a key server.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::{Error, IgnoredAny, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::key::{Jwk, KeyError, PublicKey};
use crate::value::ValueError;

/// The maximum number of keys to try for one token, which matters if no `kid` selects one.
pub const CANDIDATE_KEYS_MAX: usize = 8;
/// The maximum number of usable keys in a set.
const KEYS_MAX: usize = 1024;
/// The most skipped keys that a message names, and the most characters of each `kid`.
const SKIPPED_LISTED_MAX: usize = 8;
const ID_CHARS_MAX: usize = 64;
const NOT_A_SET: &str = "not a key set; use a JSON Web Key Set, such as {\"keys\": [...]}";

/// The usable keys of a set; at least one. It serializes as a set of only these keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct KeySet {
    keys: Vec<PublicKey>,
}

impl KeySet {
    /// Parses the response of a key server. Invalid keys are skipped, so that one of them cannot
    /// lock out the tokens of the others.
    ///
    /// # Errors
    /// The input is not a key set, or has no usable key.
    pub fn from_fetched(json: &[u8]) -> Result<(Self, SkippedKeys), ValueError> {
        let (mut keys, mut skipped) = (Vec::new(), SkippedKeys::default());
        for (index, written) in json_keys(json)?.iter().enumerate() {
            let key = Jwk::deserialize(written).map_err(|_| KeyError::Malformed);
            match key.and_then(|key| key.to_key()) {
                Ok(key) => keys.push(key),
                Err(error) => skipped.add(index, written["kid"].as_str(), &error),
            }
        }
        Ok((Self::new(keys, &skipped)?, skipped))
    }

    /// The keys.
    pub fn keys(&self) -> &[PublicKey] {
        &self.keys
    }

    /// In the config, an invalid key is an error.
    fn from_inline(written: &[Jwk]) -> Result<Self, ValueError> {
        let (mut keys, mut skipped) = (Vec::new(), SkippedKeys::default());
        for (index, key) in written.iter().enumerate() {
            match key.to_key() {
                Ok(key) => keys.push(key),
                Err(error @ KeyError::OtherPurpose(_)) => skipped.add(index, None, &error),
                Err(error) => return Err(ValueError(format!("keys[{index}] {error}"))),
            }
        }
        Self::new(keys, &skipped)
    }

    pub(super) fn new(keys: Vec<PublicKey>, skipped: &SkippedKeys) -> Result<Self, ValueError> {
        match keys.len() {
            0 if !skipped.is_empty() => {
                Err(ValueError(format!("the set has no usable key; {skipped}")))
            }
            0 => Err(ValueError(
                "the set has no usable key; it needs a public RSA, P-256, P-384, P-521 or Ed25519 \
                 key for signatures"
                    .into(),
            )),
            1..=KEYS_MAX => Ok(Self { keys }),
            _ => Err(ValueError(format!(
                "the set has more than {KEYS_MAX} keys; remove some"
            ))),
        }
    }
}

/// The keys of a set that are not used. `Display` gives the reasons.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SkippedKeys {
    reasons: Vec<String>,
    unlisted: usize,
}

impl SkippedKeys {
    /// Whether every key is used.
    pub fn is_empty(&self) -> bool {
        self.reasons.is_empty()
    }

    fn add(&mut self, index: usize, id: Option<&str>, error: &KeyError) {
        if self.reasons.len() == SKIPPED_LISTED_MAX {
            self.unlisted += 1;
            return;
        }
        let id = id.map(|id| id.escape_debug().take(ID_CHARS_MAX).collect::<String>());
        let id = id.map(|id| format!(" (kid `{id}`)")).unwrap_or_default();
        self.reasons.push(format!("keys[{index}]{id} {error}"));
    }
}

impl fmt::Display for SkippedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reasons.join("; "))?;
        match self.unlisted {
            0 => Ok(()),
            count => write!(f, "; and {count} more"),
        }
    }
}

/// The list of keys in a set. Errors quote nothing, because the input may be a private key.
fn json_keys(json: &[u8]) -> Result<Vec<Value>, ValueError> {
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    let mut set: Value = serde_json::from_slice(json)
        .map_err(|error| ValueError(format!("invalid JSON: {error}; use a JSON Web Key Set")))?;
    match set.get_mut("keys").map(Value::take) {
        Some(Value::Array(keys)) => Ok(keys),
        _ if set.get("jwks_uri").is_some() => Err(ValueError(
            "this is an OpenID discovery document; use the URL in its `jwks_uri`, or `discover: true`".into(),
        )),
        _ => Err(ValueError(NOT_A_SET.into())),
    }
}

/// Parses an inline set.
impl FromStr for KeySet {
    type Err = ValueError;

    fn from_str(json: &str) -> Result<Self, ValueError> {
        if json.trim_start().starts_with("-----BEGIN") {
            return Err(ValueError(
                "this is PEM, not a JSON Web Key Set; move it to `pem`".into(),
            ));
        }
        let read = |(index, key): (usize, Value)| {
            Jwk::deserialize(key)
                .map_err(|_| ValueError(format!("keys[{index}] {}", KeyError::Malformed)))
        };
        let keys = json_keys(json.as_bytes())?.into_iter().enumerate();
        Self::from_inline(&keys.map(read).collect::<Result<Vec<_>, _>>()?)
    }
}

impl<'de> Deserialize<'de> for KeySet {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct TextOrMap;

        impl<'de> Visitor<'de> for TextOrMap {
            type Value = KeySet;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a JSON Web Key Set, as text or as a map with `keys`")
            }

            fn visit_str<E: Error>(self, json: &str) -> Result<KeySet, E> {
                json.parse().map_err(E::custom)
            }

            fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<KeySet, A::Error> {
                let mut keys: Option<Vec<Jwk>> = None;
                while let Some(member) = input.next_key::<String>()? {
                    if member == "keys" {
                        keys = Some(input.next_value()?);
                    } else {
                        input.next_value::<IgnoredAny>()?;
                    }
                }
                let keys = keys.ok_or_else(|| A::Error::custom(NOT_A_SET))?;
                KeySet::from_inline(&keys).map_err(Error::custom)
            }
        }

        input.deserialize_any(TextOrMap)
    }
}

impl JsonSchema for KeySet {
    fn schema_name() -> Cow<'static, str> {
        "KeySet".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "A JSON Web Key Set of public keys, as JSON text or as a map with the \
                            list `keys`. Only the keys that can verify signatures are stored.",
            "anyOf": [
                { "type": "string" },
                {
                    "type": "object",
                    "required": ["keys"],
                    "additionalProperties": { "description": "A member of the set." },
                },
            ],
        })
    }
}
