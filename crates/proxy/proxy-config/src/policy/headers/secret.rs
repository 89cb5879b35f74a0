//! Header values that come from a Secret. They are compiled sealed, and the proxy opens each once.

use std::borrow::Cow;
use std::fmt;
use std::marker::PhantomData;
use std::sync::{Arc, OnceLock};

use http::HeaderValue;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{MapAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::policy::tls::SecretLookup;
use crate::validation::Validator;
use crate::value::name::Name;
use crate::value::secret::{SecretValueSource, trim_value};

const PREFIX_BYTES_MAX: usize = 256;

/// A header value as text, or from a Secret.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum OrSecret<T> {
    /// The value is in the config.
    Text(T),
    /// The value is in a Secret.
    Secret(HeaderSecretSpec),
}

/// The value of a request header, from a Secret in the same namespace. A byte order mark and one
/// final line ending are dropped. The rest must be one line of visible ASCII, of at most 8 KiB.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct HeaderSecretSpec {
    /// The name of the Secret.
    pub secret: Name,
    /// The key in its `values`.
    pub key: String,
    /// Text before the value, without variables.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub prefix: String,
}

impl<T> OrSecret<T> {
    pub(crate) fn secret(&self) -> Option<&HeaderSecretSpec> {
        match self {
            Self::Text(_) => None,
            Self::Secret(secret) => Some(secret),
        }
    }
}

impl<'de, T: Deserialize<'de>> Deserialize<'de> for OrSecret<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct TextOrMap<T>(PhantomData<T>);

        impl<'de, T: Deserialize<'de>> Visitor<'de> for TextOrMap<T> {
            type Value = OrSecret<T>;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("text")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<Self::Value, E> {
                T::deserialize(StrDeserializer::new(text)).map(OrSecret::Text)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Self::Value, A::Error> {
                HeaderSecretSpec::deserialize(MapAccessDeserializer::new(input))
                    .map(OrSecret::Secret)
            }
        }

        input.deserialize_any(TextOrMap(PhantomData))
    }
}

impl<T: JsonSchema> JsonSchema for OrSecret<T> {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        format!("{}OrSecret", T::schema_name()).into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut secret = generator.subschema_for::<HeaderSecretSpec>();
        secret.insert("type".to_owned(), "object".into());
        json_schema!({ "anyOf": [generator.subschema_for::<T>(), secret] })
    }
}

impl HeaderSecretSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self {
            secret: _,
            key: _,
            prefix,
        } = self;
        let is_visible = prefix.bytes().all(|byte| matches!(byte, b' '..=b'~'));
        at.field("prefix").reject_if(
            !is_visible || prefix.starts_with(' ') || prefix.len() > PREFIX_BYTES_MAX,
            format_args!(
                "invalid prefix; use up to {PREFIX_BYTES_MAX} visible ASCII characters, without a \
                 leading space"
            ),
        );
    }

    pub(crate) fn compile(&self, secrets: &dyn SecretLookup) -> Option<Arc<SecretHeader>> {
        let Self {
            secret,
            key,
            prefix,
        } = self;
        Some(Arc::new(SecretHeader {
            source: secrets.value(secret, key)?,
            prefix: prefix.clone(),
            opened: OnceLock::new(),
        }))
    }
}

/// A header value from a Secret. `Display` names the Secret, and `Debug` hides the value.
#[derive(Debug, PartialEq, Eq)]
pub struct SecretHeader {
    /// The value as it is stored.
    pub source: SecretValueSource,
    prefix: String,
    /// Marked as sensitive.
    opened: OnceLock<HeaderValue>,
}

impl SecretHeader {
    /// The header's value, once it has been opened.
    pub fn value(&self) -> Option<&HeaderValue> {
        self.opened.get()
    }

    /// Supplies the plain value of `source`, which linking has found to be valid in a header.
    pub fn set_plain(&self, plain: &[u8]) {
        let text = [self.prefix.as_bytes(), trim_value(plain)].concat();
        if let Ok(mut value) = HeaderValue::from_bytes(&text) {
            value.set_sensitive(true);
            self.opened.get_or_init(|| value);
        }
    }

    /// Takes the value of `other` if that is open and differs only in its encryption. Returns
    /// whether it did.
    pub fn inherit(&self, other: &Self) -> bool {
        let value = other.value().filter(|_| self.is_same_as(other));
        value.is_some_and(|value| self.opened.get_or_init(|| value.clone()) == value)
    }

    pub(super) fn is_same_as(&self, other: &Self) -> bool {
        let (own, theirs) = (&self.source, &other.source);
        (&self.prefix, &own.name, &own.key) == (&other.prefix, &theirs.name, &theirs.key)
            && own.value.is_same_as(&theirs.value)
    }
}

impl fmt::Display for SecretHeader {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SecretValueSource { name, key, .. } = &self.source;
        write!(f, "{}<{key} of Secret/{name}>", self.prefix)
    }
}
