//! The settings of the `api_key` filter.

use std::borrow::Cow;
use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::str::FromStr;

use data_encoding::HEXLOWER;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use sha2::{Digest, Sha256};

use super::FilterSettings;
use super::credentials::{
    CredentialPolicy, CredentialSourceSpec, Source, one_or_more, parse_unquoted, validate_names,
    validate_trusted_header,
};
use crate::kind::context::CompileContext;
use crate::validation::Validator;
use crate::value::http::HeaderName;
use crate::value::{ValueError, is_default};

const HASH_PREFIX: &str = "sha256:";

/// Requires an API key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ApiKeySpec {
    /// The hash of each key, by the name that identifies its client.
    #[serde(deserialize_with = "named_hashes")]
    pub keys: BTreeMap<String, KeyHash>,
    /// Where to look for the key. The first place that has one is used.
    ///
    /// Default: the header `x-api-key`.
    #[serde(
        default,
        deserialize_with = "one_or_more",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub from: Vec<CredentialSourceSpec>,
    /// A header in which the upstream receives the key's name. A client cannot set it.
    ///
    /// Default: none.
    #[serde(
        default,
        alias = "user_header",
        skip_serializing_if = "Option::is_none"
    )]
    pub name_header: Option<HeaderName>,
    /// Lets requests without a key pass. An unknown key is still rejected.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub optional: bool,
    /// Forwards the key to the upstream instead of removing it.
    ///
    /// Default: `false`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub forward: bool,
}

impl FilterSettings for ApiKeySpec {
    type Compiled = ApiKey;

    fn validate(&self, at: Validator<'_>) {
        let Self {
            keys,
            from,
            name_header,
            optional: _,
            forward: _,
        } = self;
        let at_keys = at.field("keys");
        at_keys.reject_if(
            keys.is_empty(),
            "there are no keys; create one with `skein hash api-key --generate`",
        );
        validate_names(keys.keys(), at_keys);
        let mut names = HashMap::new();
        for (name, hash) in keys {
            if let Some(other) = names.insert(hash.0, name) {
                let error = format_args!("`{other}` has the same key; give each name its own");
                at_keys.field(name).reject(error);
            }
        }
        CredentialSourceSpec::validate_all(from, at.field("from"));
        if let Some(name) = name_header {
            validate_trusted_header(name, at.field("name_header"));
        }
    }

    fn compile(&self, _: &CompileContext<'_>) -> Option<ApiKey> {
        let Self {
            keys,
            from,
            name_header,
            optional,
            forward,
        } = self;
        let default = Source::Header {
            name: http::HeaderName::from_static("x-api-key"),
            prefix: "".into(),
        };
        Some(ApiKey {
            keys: keys.clone(),
            policy: CredentialPolicy {
                sources: CredentialSourceSpec::compile_all(from, default)?,
                is_optional: *optional,
                forwards: *forward,
                trusted_headers: name_header.iter().filter_map(HeaderName::to_http).collect(),
            },
        })
    }
}

/// Reads `keys`, without quoting a key that was written in place of the map.
fn named_hashes<'de, D: Deserializer<'de>>(
    input: D,
) -> Result<BTreeMap<String, KeyHash>, D::Error> {
    struct NamedHashes;

    impl<'de> Visitor<'de> for NamedHashes {
        type Value = BTreeMap<String, KeyHash>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a map from names to the output of `skein hash api-key`")
        }

        fn visit_str<E: Error>(self, _: &str) -> Result<Self::Value, E> {
            Err(E::invalid_type(Unexpected::Other("text"), &self))
        }

        fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
            BTreeMap::deserialize(MapAccessDeserializer::new(input))
        }
    }

    input.deserialize_any(NamedHashes)
}

/// The compiled form of [`ApiKeySpec`].
#[derive(Debug, PartialEq, Eq)]
pub struct ApiKey {
    /// The keys by name. No two are equal.
    pub keys: BTreeMap<String, KeyHash>,
    /// Its trusted header, if it has one, receives the key's name.
    pub policy: CredentialPolicy,
}

impl ApiKey {
    /// The headers that the filter sets.
    pub fn trusted_headers(&self) -> &[http::HeaderName] {
        &self.policy.trusted_headers
    }
}

impl fmt::Display for ApiKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let plural = if self.keys.len() == 1 { "" } else { "s" };
        write!(f, "{} key{plural}, {}", self.keys.len(), self.policy)
    }
}

/// The SHA-256 digest of an API key, written as `sha256:HEX`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct KeyHash([u8; 32]);

impl KeyHash {
    /// Hashes a key.
    pub fn of(key: &[u8]) -> Self {
        Self(Sha256::digest(key).into())
    }

    /// The digest.
    pub fn as_bytes(&self) -> &[u8; 32] {
        &self.0
    }

    fn from_hex(hex: &str) -> Option<Self> {
        let mut digits = hex.chars().map(|digit| digit.to_digit(16));
        let mut digest = [0; 32];
        for byte in &mut digest {
            *byte = u8::try_from(digits.next()?? * 16 + digits.next()??).ok()?;
        }
        digits.next().is_none().then_some(Self(digest))
    }
}

impl FromStr for KeyHash {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let problem = match text.strip_prefix(HASH_PREFIX).map(Self::from_hex) {
            None => "not a hash, and keys are never stored in plain text",
            Some(None) => "`sha256:` must be followed by 64 hexadecimal digits",
            Some(Some(hash)) if hash == Self::of(b"") => "this is the hash of an empty key",
            Some(Some(hash)) => return Ok(hash),
        };
        Err(ValueError(format!(
            "{problem}; use the output of `skein hash api-key`"
        )))
    }
}

impl fmt::Display for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{HASH_PREFIX}{}", HEXLOWER.encode(&self.0))
    }
}

impl fmt::Debug for KeyHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("KeyHash").finish_non_exhaustive()
    }
}

impl Serialize for KeyHash {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for KeyHash {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parse_unquoted(input)
    }
}

impl JsonSchema for KeyHash {
    fn schema_name() -> Cow<'static, str> {
        "KeyHash".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "description": "The hash of an API key as `sha256:HEX`, from `skein hash api-key`.",
            "pattern": "^sha256:[0-9a-fA-F]{64}$",
        })
    }
}
