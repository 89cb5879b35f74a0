//! Password hashes in the formats of htpasswd files.

use std::borrow::Cow;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use base64::Engine;
use base64::alphabet::BCRYPT;
use base64::engine::general_purpose::{GeneralPurpose, NO_PAD, STANDARD};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::kind::filter::credentials::parse_unquoted;
use crate::value::ValueError;

/// The accepted costs. Each step doubles the time, and any client can make a node spend it.
pub const BCRYPT_COSTS: RangeInclusive<u32> = 4..=14;

const BCRYPT_PREFIXES: [&str; 3] = ["$2a$", "$2b$", "$2y$"];
const BCRYPT_BASE64: GeneralPurpose = GeneralPurpose::new(&BCRYPT, NO_PAD);
const SHA1_PREFIX: &str = "{SHA}";
/// The start of hashes that htpasswd and crypt(3) also write.
const UNSUPPORTED_PREFIXES: [&str; 7] = ["$apr1$", "$1$", "$5$", "$6$", "$y$", "$argon2", "{SSHA}"];

/// The hash of a password.
#[derive(Clone, PartialEq, Eq)]
pub enum PasswordHash {
    /// A bcrypt hash in its text form.
    Bcrypt(Box<str>),
    /// An unsalted SHA-1 digest, the only format that Envoy reads.
    Sha1([u8; 20]),
}

impl FromStr for PasswordHash {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let error = |problem: &str| {
            ValueError(format!(
                "{problem}; use the output of `skein hash password`"
            ))
        };
        if let Some(encoded) = text.strip_prefix(SHA1_PREFIX) {
            let digest = STANDARD.decode(encoded).unwrap_or_default().try_into();
            return digest
                .map(Self::Sha1)
                .map_err(|_| error("the SHA-1 hash is malformed"));
        }
        if let Some(rest) = BCRYPT_PREFIXES
            .iter()
            .find_map(|prefix| text.strip_prefix(prefix))
        {
            let (min, max) = BCRYPT_COSTS.into_inner();
            return match bcrypt_cost(rest) {
                Some(cost) if BCRYPT_COSTS.contains(&cost) => Ok(Self::Bcrypt(text.into())),
                Some(cost) => Err(error(&format!(
                    "bcrypt cost {cost} is not from {min} to {max}"
                ))),
                None => Err(error("the bcrypt hash is malformed")),
            };
        }
        Err(error(
            match UNSUPPORTED_PREFIXES
                .iter()
                .any(|prefix| text.starts_with(prefix))
            {
                true => "only bcrypt and {SHA} hashes are supported",
                false => "not a hash, and passwords are never stored in plain text",
            },
        ))
    }
}

/// The cost of a well-formed bcrypt hash without its version: two digits, `$`, salt and digest.
fn bcrypt_cost(text: &str) -> Option<u32> {
    let (cost, rest) = text.split_once('$')?;
    let (salt, digest) = rest.split_at_checked(22)?;
    let has_length = |part, length| {
        BCRYPT_BASE64
            .decode(part)
            .is_ok_and(|it| it.len() == length)
    };
    let is_cost = cost.len() == 2 && cost.bytes().all(|byte| byte.is_ascii_digit());
    cost.parse()
        .ok()
        .filter(|_| is_cost && has_length(salt, 16) && has_length(digest, 23))
}

impl fmt::Display for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Bcrypt(text) => f.write_str(text),
            Self::Sha1(digest) => write!(f, "{SHA1_PREFIX}{}", STANDARD.encode(digest)),
        }
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("PasswordHash").finish_non_exhaustive()
    }
}

impl Serialize for PasswordHash {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PasswordHash {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parse_unquoted(input)
    }
}

impl JsonSchema for PasswordHash {
    fn schema_name() -> Cow<'static, str> {
        "PasswordHash".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "type": "string",
            "description": "A bcrypt hash, from `skein hash password`, or a `{SHA}` hash.",
            "pattern": "^(\\$2[aby]\\$|\\{SHA\\})",
        })
    }
}
