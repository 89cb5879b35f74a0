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
/// The accepted rounds of SHA-crypt. The most take about as long as the highest bcrypt cost.
const SHA_CRYPT_ROUNDS: RangeInclusive<u32> = 1000..=1_000_000;
/// The start of other hashes that crypt(3) and nginx read.
const UNSUPPORTED_PREFIXES: [&str; 3] = ["$y$", "$argon2", "{SSHA}"];
const DES_CRYPT_CHARS: usize = 13;

/// The hash of a password.
#[derive(Clone, PartialEq, Eq)]
pub enum PasswordHash {
    /// A bcrypt hash in its text form.
    Bcrypt(Box<str>),
    /// An unsalted SHA-1 digest, the only format that Envoy reads.
    Sha1([u8; 20]),
    /// An MD5-crypt hash in its text form: `$apr1$`, the default of htpasswd, or `$1$`.
    Md5Crypt(Box<str>),
    /// A SHA-crypt hash in its text form: `$5$` or `$6$`.
    ShaCrypt(Box<str>),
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
        let parsed = match text.split('$').collect::<Vec<_>>().as_slice() {
            ["", "apr1" | "1", fields @ ..] => {
                check_md5_crypt(fields).map(|()| Self::Md5Crypt(text.into()))
            }
            ["", id @ ("5" | "6"), fields @ ..] => {
                let digest_chars = if *id == "5" { 43 } else { 86 };
                check_sha_crypt(fields, digest_chars).map(|()| Self::ShaCrypt(text.into()))
            }
            _ if UNSUPPORTED_PREFIXES
                .iter()
                .any(|prefix| text.starts_with(prefix)) =>
            {
                Err("only bcrypt, SHA-crypt, MD5-crypt and {SHA} hashes are supported".into())
            }
            _ if is_crypt_base64(text, DES_CRYPT_CHARS) => {
                Err("neither plain text nor a DES hash (`htpasswd -d`) is supported".into())
            }
            _ => Err("not a hash, and passwords are never stored in plain text".into()),
        };
        parsed.map_err(|problem| error(&problem))
    }
}

fn check_md5_crypt(fields: &[&str]) -> Result<(), String> {
    let is_salt = |salt: &str| salt.len() <= 8 && salt.bytes().all(|byte| byte.is_ascii_graphic());
    match fields {
        [salt, digest] if is_salt(salt) && is_crypt_base64(digest, 22) => Ok(()),
        _ => Err("the MD5-crypt hash is malformed".into()),
    }
}

fn check_sha_crypt(fields: &[&str], digest_chars: usize) -> Result<(), String> {
    let rounds = fields.first().and_then(|it| it.strip_prefix("rounds="));
    if rounds.is_some_and(|text| !text.parse().is_ok_and(|it| SHA_CRYPT_ROUNDS.contains(&it))) {
        let (min, max) = SHA_CRYPT_ROUNDS.into_inner();
        return Err(format!("the SHA-crypt rounds are not from {min} to {max}"));
    }
    // The verifier reads no other characters.
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"./+=,-".contains(&byte);
    match &fields[usize::from(rounds.is_some())..] {
        [salt, _] if !(1..=16).contains(&salt.len()) || !salt.bytes().all(is_allowed) => {
            Err("the SHA-crypt salt is not 1 to 16 letters, digits or `./+=,-`".into())
        }
        [_, digest] if is_crypt_base64(digest, digest_chars) => Ok(()),
        _ => Err("the SHA-crypt hash is malformed".into()),
    }
}

fn is_crypt_base64(text: &str, chars: usize) -> bool {
    text.len() == chars
        && text
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"./".contains(&byte))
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
            Self::Bcrypt(text) | Self::Md5Crypt(text) | Self::ShaCrypt(text) => f.write_str(text),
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
            "description": "A bcrypt hash, from `skein hash password`, or an `$apr1$`, `$1$`, \
                            `$5$`, `$6$` or `{SHA}` hash.",
            "pattern": "^(\\$(2[aby]|apr1|[156])\\$|\\{SHA\\})",
        })
    }
}
