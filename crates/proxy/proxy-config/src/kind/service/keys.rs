//! The keys in the store that a Service may use.

use std::borrow::Cow;
use std::fmt;

use model::{RESERVED_PREFIX, SERVICE_KEYS_PREFIX, is_application_key};
use proxy_syntax::decode::BOOLEAN_OR_MAP;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::validation::Validator;
use crate::value::is_default;
use crate::value::name::ResourceName;

/// The prefix is part of every URL, and of the command's environment.
const PREFIX_BYTES_MAX: usize = 512;

/// A Service's `keys`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum KeysSpec {
    /// Whether it has the prefix that follows from its name.
    Own(bool),
    /// A prefix that config chooses.
    Declared(KeysPrefixSpec),
}

/// A prefix of keys that a Service may use. To set or widen it, you need the same permission on
/// that prefix.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct KeysPrefixSpec {
    /// The prefix. It ends in `/`, and covers none of Skein's own keys.
    #[schemars(extend("x-since" = "0.7"))]
    pub prefix: String,
    /// What the service may do with the keys.
    ///
    /// Default: `read`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(extend("x-since" = "0.7"))]
    pub access: KeysAccess,
}

/// What a Service may do with its keys.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum KeysAccess {
    /// Read and watch them.
    #[default]
    #[schemars(extend("x-since" = "0.7"))]
    Read,
    /// Also write, delete and lock them.
    #[schemars(extend("x-since" = "0.7"))]
    ReadWrite,
}

/// Where a Service's keys are, and what its config lets it do with them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeysHome {
    /// Ends in `/`.
    pub prefix: String,
    /// Whether it may also write.
    pub is_writable: bool,
}

impl KeysHome {
    /// The home of a Service with `keys: true`.
    pub fn own(service: &ResourceName) -> Self {
        let ResourceName { namespace, name } = service;
        Self {
            prefix: format!("{SERVICE_KEYS_PREFIX}{namespace}/{name}/"),
            is_writable: true,
        }
    }

    /// Whether this allows everything that `other` does.
    pub fn covers(&self, other: &Self) -> bool {
        other.prefix.starts_with(&self.prefix) && (self.is_writable || !other.is_writable)
    }
}

impl Default for KeysSpec {
    fn default() -> Self {
        Self::Own(false)
    }
}

impl KeysSpec {
    /// Whether the Service has any keys.
    pub fn is_enabled(&self) -> bool {
        *self != Self::Own(false)
    }

    /// The prefix that config chooses, if it does.
    pub fn declared(&self) -> Option<KeysHome> {
        let Self::Declared(KeysPrefixSpec { prefix, access }) = self else {
            return None;
        };
        Some(KeysHome {
            prefix: prefix.clone(),
            is_writable: *access == KeysAccess::ReadWrite,
        })
    }

    pub(super) fn home(&self, service: &ResourceName) -> Option<KeysHome> {
        let own = || self.is_enabled().then(|| KeysHome::own(service));
        self.declared().or_else(own)
    }

    pub(super) fn validate(&self, at: Validator<'_>) {
        let Self::Declared(KeysPrefixSpec { prefix, access: _ }) = self else {
            return;
        };
        let at = at.field("prefix");
        at.reject_if(
            !prefix.ends_with('/'),
            "the prefix must end in `/`, because `shop` would also cover `shopping`; write one \
             such as `shop/`",
        );
        at.reject_if(
            prefix.ends_with('/')
                && (RESERVED_PREFIX.starts_with(prefix) || !is_application_key(prefix.as_bytes())),
            format_args!(
                "the prefix covers Skein's own keys; use one outside {RESERVED_PREFIX}, or within \
                 {SERVICE_KEYS_PREFIX}"
            ),
        );
        at.reject_if(
            prefix.len() > PREFIX_BYTES_MAX || prefix.contains(char::is_control),
            format_args!(
                "the prefix is too long or has a control character; use up to {PREFIX_BYTES_MAX} \
                 bytes of printable text"
            ),
        );
    }
}

impl<'de> Deserialize<'de> for KeysSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct BooleanOrMap;

        impl<'de> Visitor<'de> for BooleanOrMap {
            type Value = KeysSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("true, false or a map with prefix and access")
            }

            fn visit_bool<E: Error>(self, is_enabled: bool) -> Result<KeysSpec, E> {
                Ok(KeysSpec::Own(is_enabled))
            }

            fn visit_newtype_struct<D: Deserializer<'de>>(
                self,
                input: D,
            ) -> Result<KeysSpec, D::Error> {
                input.deserialize_any(self)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<KeysSpec, A::Error> {
                Deserialize::deserialize(MapAccessDeserializer::new(input)).map(KeysSpec::Declared)
            }
        }

        input.deserialize_newtype_struct(BOOLEAN_OR_MAP, BooleanOrMap)
    }
}

impl JsonSchema for KeysSpec {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "KeysSpec".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut declared = generator.subschema_for::<KeysPrefixSpec>();
        declared.insert("type".to_owned(), "object".into());
        json_schema!({ "anyOf": [generator.subschema_for::<bool>(), declared] })
    }
}
