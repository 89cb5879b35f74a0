//! The values of Secrets, and references to them. No error and no `Debug` output quotes a value.
//!
//! A value is encrypted like a private key, as base64 text. Its sealed form adds a public label,
//! `fingerprint:length:shape`, with which config is compared and validated without a data key.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::prelude::{BASE64_STANDARD, Engine};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ValueError;
use super::name::{Name, ResourceName};
use super::pem::{PrivateKey, REDACTED, SEALED};

/// The total size of a Secret's values. Their sealed form must fit into one resource.
pub const SECRET_BYTES_MAX: usize = 512 << 10;
/// What [`is_valid_key`] accepts, as the remedy of an error.
pub const KEY_REMEDY: &str = "use 1 to 128 letters, digits, `-`, `_` or `.`";

/// How every redacted value begins.
const REDACTED_PREFIX: &str = "(not shown";
const MALFORMED: &str = "the sealed value is malformed; copy all of it, or write a value that \
     starts with `sealed:` as `{ base64: TEXT }`";
const LEFT_OUT: &str = "the value was left out of this output; take the Secret from `skein config \
     get`, or provide the value";
const NOT_BASE64: &str = "this is not valid base64; use the standard alphabet, with padding";
const NOT_A_VALUE: &str = "expected a map from keys to values; write each as `key: \"text\"`, with \
     the quotes, or as `key: { base64: TEXT }`";

/// Whether `key` can name a value of a Secret.
pub fn is_valid_key(key: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    (1..=128).contains(&key.len()) && key.bytes().all(is_allowed)
}

/// A value as a header or a variable uses it: without the byte order mark and the final line ending
/// that editors and `echo` add to a file.
pub fn trim_value(value: &[u8]) -> &[u8] {
    let value = value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value);
    let line = value.strip_suffix(b"\r\n");
    line.or_else(|| value.strip_suffix(b"\n")).unwrap_or(value)
}

/// Replaces a decoder's error in `values`, which may quote its input, with one that does not.
pub(crate) fn redact_error(text: &str) -> &'static str {
    let mut own = [MALFORMED, LEFT_OUT, NOT_BASE64].into_iter();
    own.find(|own| *own == text).unwrap_or(NOT_A_VALUE)
}

/// What a value can be used as, after [`trim_value`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// A header, a variable or a file.
    Line,
    /// A variable or a file.
    Text,
    /// Only a file, because it has a NUL byte.
    Binary,
}

impl Shape {
    fn of(value: &[u8]) -> Self {
        let value = trim_value(value);
        let is_visible = value.iter().all(|byte| matches!(byte, b'\t' | b' '..=b'~'));
        if is_visible && !value.is_empty() && value.trim_ascii() == value {
            Self::Line
        } else if value.contains(&0) {
            Self::Binary
        } else {
            Self::Text
        }
    }

    fn as_str(self) -> &'static str {
        match self {
            Self::Line => "line",
            Self::Text => "text",
            Self::Binary => "binary",
        }
    }
}

/// The public part of a sealed value.
#[derive(Clone, PartialEq, Eq)]
struct Label {
    fingerprint: Arc<str>,
    len: usize,
    shape: Shape,
}

impl Label {
    /// The name that the ciphertext is bound to. No Secret has it, because it contains `/`.
    fn sealing_name(&self, secret: &ResourceName, key: &str) -> ResourceName {
        ResourceName {
            namespace: secret.namespace.clone(),
            name: format!("{}/{key}/{self}", secret.name).into(),
        }
    }
}

impl fmt::Display for Label {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{}:{}:{}",
            self.fingerprint,
            self.len,
            self.shape.as_str()
        )
    }
}

/// One value of a Secret: any bytes as the user provides them, or sealed as the store holds them.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretValue(Form);

#[derive(Clone, PartialEq, Eq)]
enum Form {
    Plain(Arc<[u8]>),
    Sealed(PrivateKey, Label),
    /// A value exists, but is not shown.
    Redacted(Option<Label>),
}

impl SecretValue {
    /// A value that is not sealed yet.
    pub fn new(bytes: &[u8]) -> Self {
        Self(Form::Plain(bytes.into()))
    }

    /// The bytes, unless the value is sealed.
    pub fn plain(&self) -> Option<&[u8]> {
        match &self.0 {
            Form::Plain(bytes) => Some(bytes),
            Form::Sealed(..) | Form::Redacted(_) => None,
        }
    }

    /// A random tag that changes with the value, but not with its encryption. It is empty until the
    /// value is sealed.
    pub fn fingerprint(&self) -> &str {
        self.label().map_or("", |label| &label.fingerprint)
    }

    /// Whether both are known to hold the same bytes, without opening either.
    pub fn is_same_as(&self, other: &Self) -> bool {
        self.label() == other.label() && self.plain() == other.plain()
    }

    /// The sealed form, with a random `fingerprint`. Returns `None` if `encrypt` does.
    pub fn seal(
        &self,
        secret: &ResourceName,
        key: &str,
        fingerprint: u64,
        encrypt: impl FnOnce(&ResourceName, &str) -> Option<PrivateKey>,
    ) -> Option<Self> {
        let Some(bytes) = self.plain() else {
            return Some(self.clone());
        };
        let label = Label {
            fingerprint: format!("{fingerprint:016x}").into(),
            len: bytes.len(),
            shape: Shape::of(bytes),
        };
        let name = label.sealing_name(secret, key);
        let ciphertext = encrypt(&name, &BASE64_STANDARD.encode(bytes))?;
        Some(Self(Form::Sealed(ciphertext, label)))
    }

    /// The ciphertext and the name that it is bound to, if the value is sealed.
    pub(crate) fn ciphertext_mut(
        &mut self,
        secret: &ResourceName,
        key: &str,
    ) -> Option<(ResourceName, &mut PrivateKey)> {
        match &mut self.0 {
            Form::Sealed(ciphertext, label) => Some((label.sealing_name(secret, key), ciphertext)),
            Form::Plain(_) | Form::Redacted(_) => None,
        }
    }

    /// The value for display: only its fingerprint, if it has one.
    #[must_use]
    pub fn redacted(&self) -> Self {
        Self(Form::Redacted(self.label().cloned()))
    }

    pub(crate) fn len(&self) -> usize {
        let sealed = self.label().map_or(0, |label| label.len);
        self.plain().map_or(sealed, <[u8]>::len)
    }

    pub(crate) fn shape(&self) -> Shape {
        let sealed = self.label().map_or(Shape::Binary, |label| label.shape);
        self.plain().map_or(sealed, Shape::of)
    }

    fn label(&self) -> Option<&Label> {
        match &self.0 {
            Form::Plain(_) => None,
            Form::Sealed(_, label) => Some(label),
            Form::Redacted(label) => label.as_ref(),
        }
    }

    fn parse_sealed(text: &str) -> Option<Self> {
        let mut parts = text.trim_end().rsplitn(4, ':');
        let (shape, len, fingerprint) = (parts.next()?, parts.next()?, parts.next()?);
        let mut shapes = [Shape::Line, Shape::Text, Shape::Binary].into_iter();
        let label = Label {
            fingerprint: format!("{:016x}", u64::from_str_radix(fingerprint, 16).ok()?).into(),
            len: len.parse().ok().filter(|len| *len <= SECRET_BYTES_MAX)?,
            shape: shapes.find(|known| known.as_str() == shape)?,
        };
        Some(Self(Form::Sealed(parts.next()?.parse().ok()?, label)))
    }
}

impl fmt::Debug for SecretValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretValue({})", self.fingerprint())
    }
}

impl FromStr for SecretValue {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if text.starts_with(SEALED) {
            Self::parse_sealed(text).ok_or_else(|| ValueError(MALFORMED.into()))
        } else if text.starts_with(REDACTED_PREFIX) {
            Err(ValueError(LEFT_OUT.into()))
        } else {
            Ok(Self::new(text.as_bytes()))
        }
    }
}

/// The long form of a value.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Encoded {
    base64: String,
}

impl Serialize for SecretValue {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &self.0 {
            // Other text could be read as another form, or grow when it is escaped.
            Form::Plain(bytes) => match str::from_utf8(bytes) {
                Ok(word) if is_valid_key(word) => out.serialize_str(word),
                _ => Encoded {
                    base64: BASE64_STANDARD.encode(bytes),
                }
                .serialize(out),
            },
            Form::Sealed(ciphertext, label) => {
                let (key_id, base64) = ciphertext.sealed().unwrap_or_default();
                out.collect_str(&format_args!("{SEALED}{key_id}:{base64}:{label}"))
            }
            Form::Redacted(None) => out.serialize_str(REDACTED),
            Form::Redacted(Some(Label { fingerprint, .. })) => {
                out.collect_str(&format_args!("{REDACTED_PREFIX}, version {fingerprint})"))
            }
        }
    }
}

impl<'de> Deserialize<'de> for SecretValue {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct TextOrEncoded;

        impl<'de> Visitor<'de> for TextOrEncoded {
            type Value = SecretValue;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("text or `{ base64: TEXT }`")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<SecretValue, E> {
                text.parse().map_err(E::custom)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<SecretValue, A::Error> {
                let mut text = Encoded::deserialize(MapAccessDeserializer::new(input))?.base64;
                text.retain(|c| !c.is_ascii_whitespace());
                let bytes = BASE64_STANDARD.decode(text);
                Ok(SecretValue::new(
                    &bytes.map_err(|_| A::Error::custom(NOT_BASE64))?,
                ))
            }
        }

        input.deserialize_any(TextOrEncoded)
    }
}

impl JsonSchema for SecretValue {
    fn schema_name() -> Cow<'static, str> {
        "SecretValue".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "Text, any bytes as `{ base64: TEXT }`, or a value in its sealed form.",
            "anyOf": [
                { "type": "string" },
                {
                    "type": "object", "required": ["base64"], "maxProperties": 1,
                    "additionalProperties": { "type": "string" },
                },
            ],
        })
    }
}

/// A value of a Secret in the same namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct SecretValueRef {
    /// The name of the Secret.
    pub secret: Name,
    /// The key in its `values`.
    pub key: String,
}

/// A value of a Secret, as compiled config holds it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SecretValueSource {
    /// The Secret.
    pub name: ResourceName,
    /// The key in its `values`.
    pub key: String,
    /// The value, which is sealed if it comes from the store.
    pub value: SecretValue,
}

impl SecretValueSource {
    /// The size of the plain value, in bytes.
    pub fn len(&self) -> usize {
        self.value.len()
    }

    /// Whether the plain value is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// See [`SecretValue::fingerprint`].
    pub fn fingerprint(&self) -> &str {
        self.value.fingerprint()
    }

    /// The plain value. `decrypt` undoes the `encrypt` of [`SecretValue::seal`].
    ///
    /// # Errors
    /// `decrypt` returns `None`.
    pub fn open(
        &self,
        decrypt: impl FnOnce(&ResourceName, &PrivateKey) -> Option<Arc<str>>,
    ) -> Result<Vec<u8>, ValueError> {
        let Self { name, key, value } = self;
        let opened = match &value.0 {
            Form::Plain(bytes) => Some(bytes.to_vec()),
            Form::Sealed(ciphertext, label) => decrypt(&label.sealing_name(name, key), ciphertext)
                .and_then(|text| BASE64_STANDARD.decode(&*text).ok()),
            Form::Redacted(_) => None,
        };
        opened.ok_or_else(|| {
            ValueError(format!(
                "Secret/{name}: values.{key}: it was sealed under a data key that this node does \
                 not have, or for another Secret or key; a sealed value is bound to its namespace, \
                 name and key, so apply the Secret again with the plain value"
            ))
        })
    }
}
