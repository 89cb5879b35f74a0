//! A Unix user, by name or by id.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use proxy_syntax::decode::TextOrNumber;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::value::ValueError;

/// The limit of `useradd`.
const NAME_BYTES_MAX: usize = 32;

/// A Unix user. Each node resolves a name in its own user database.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum UnixUser {
    /// A user name.
    Name(Arc<str>),
    /// A uid.
    Id(u32),
}

impl FromStr for UnixUser {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.@$".contains(&byte);
        let is_word =
            text.len() <= NAME_BYTES_MAX && text.bytes().all(is_allowed) && !text.starts_with('-');
        let user = match text.bytes().all(|byte| byte.is_ascii_digit()) {
            // The kernel uses the highest value for "no user".
            true => text.parse().ok().filter(|id| *id < u32::MAX).map(Self::Id),
            false => is_word.then(|| Self::Name(text.into())),
        };
        user.ok_or_else(|| {
            ValueError(format!(
                "{text:?} is not a Unix user; write a user name such as www-data, or a uid"
            ))
        })
    }
}

impl fmt::Display for UnixUser {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => f.write_str(name),
            Self::Id(id) => id.fmt(f),
        }
    }
}

impl Serialize for UnixUser {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for UnixUser {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        TextOrNumber::deserialize(input)?
            .0
            .parse()
            .map_err(D::Error::custom)
    }
}

impl JsonSchema for UnixUser {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "UnixUser".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "The name or uid of a Unix user.",
            "type": ["string", "integer"],
        })
    }
}
