//! Typed scalar values: names, addresses, hosts, paths, patterns, durations, sizes and PEM.
//!
//! Each type validates its text when it is parsed, so a value is always well-formed. Whether a name
//! refers to an existing resource is checked later, by linking.

pub(crate) mod address;
pub(crate) mod bind;
pub(crate) mod cluster_ref;
pub(crate) mod dns_name;
pub(crate) mod encoding;
pub(crate) mod env_file;
pub(crate) mod host;
pub(crate) mod http;
pub(crate) mod interner;
pub(crate) mod labels;
pub(crate) mod name;
pub(crate) mod network;
pub(crate) mod path;
pub(crate) mod pattern;
pub(crate) mod pem;
pub(crate) mod percent;
pub(crate) mod secret;
pub(crate) mod selector;
pub(crate) mod server_name;
pub(crate) mod service_host;
pub(crate) mod status;
#[cfg(test)]
mod tests;
pub(crate) mod tls;
pub(crate) mod units;
pub(crate) mod url;

/// Serde and JSON Schema through `FromStr` and `Display`.
///
/// A type whose `FromStr` accepts more spellings than Skein 0.1 did passes `stored`: the test for
/// the spellings that every version reads. Only those are valid in the store, whose decoder is the
/// one that is not "human readable".
macro_rules! text_form {
    ($type:ty, $about:literal, $pattern:literal) => {
        $crate::value::text_form!($type, $about, $pattern, stored = |_| true);
    };
    ($type:ty, $about:literal, $pattern:literal, stored = $stored:expr) => {
        impl serde::Serialize for $type {
            fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.collect_str(self)
            }
        }

        impl<'de> serde::Deserialize<'de> for $type {
            fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
                let has_stored_form: fn(&str) -> bool = $stored;
                let is_lenient = input.is_human_readable();
                let text = String::deserialize(input)?;
                let value: Self = text.parse().map_err(serde::de::Error::custom)?;
                if is_lenient || has_stored_form(&text) {
                    return Ok(value);
                }
                Err(serde::de::Error::custom(format_args!(
                    "`{text}` is not in the stored form; write `{value}`"
                )))
            }
        }

        impl schemars::JsonSchema for $type {
            fn schema_name() -> std::borrow::Cow<'static, str> {
                stringify!($type).into()
            }

            fn json_schema(_: &mut schemars::SchemaGenerator) -> schemars::Schema {
                schemars::json_schema!({
                    "type": "string", "description": $about, "pattern": $pattern,
                })
            }
        }
    };
}
pub(crate) use text_form;

/// A value does not have the format of its field. The message has the form `problem; remedy`.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ValueError(pub(crate) String);

impl ValueError {
    pub(crate) fn new(text: String) -> Self {
        Self(text)
    }
}

/// For `skip_serializing_if`: the canonical form omits default values.
pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// For `default`, on counts and weights that default to 1.
pub(crate) fn default_one() -> u32 {
    1
}

/// For `skip_serializing_if`, together with [`default_one`].
pub(crate) fn is_one(number: &u32) -> bool {
    *number == 1
}
