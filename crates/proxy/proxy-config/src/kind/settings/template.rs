//! Text with references to the values of Secrets, such as `postgres://shop:${db.password|url}@db`.
//!
//! A reference has a dot, which the variables of nginx and of shells cannot have, so those are
//! ordinary text.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use crate::value::secret::{SecretValueRef, is_valid_key, trim_value};
use crate::value::{ValueError, text_form};

/// All but the unreserved characters of RFC 3986, section 2.3.
const URL_ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// A template as it was written, and its parts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SettingTemplate {
    pub(super) text: Arc<str>,
    pub(super) parts: Vec<TemplatePart<SecretValueRef>>,
}

/// A part of a template. `S` is a reference to a value, or the sealed value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TemplatePart<S> {
    /// The text itself.
    Text(Arc<str>),
    /// A value of a Secret.
    Secret(S, Encoding),
}

/// How a value is written into a template.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Encoding {
    /// As it is.
    Plain,
    /// Percent-encoded, for any part of a URL.
    Url,
}

impl Encoding {
    /// The bytes that replace a reference to `value`.
    pub fn encode(self, value: &[u8]) -> Vec<u8> {
        let value = trim_value(value);
        match self {
            Self::Plain => value.to_vec(),
            Self::Url => percent_encode(value, URL_ESCAPED).to_string().into_bytes(),
        }
    }

    /// The most bytes that a sealed value of `len` bytes can take.
    pub(super) fn max_len(self, len: usize) -> usize {
        match self {
            Self::Plain => len,
            Self::Url => 3 * len,
        }
    }
}

impl FromStr for SettingTemplate {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        let mut pieces = text.split("${");
        let mut literal = pieces.next().unwrap_or_default().to_owned();
        let mut parts = Vec::new();
        for piece in pieces {
            let Some((secret, encoding, rest)) = reference(piece) else {
                literal.extend(["${", piece]);
                continue;
            };
            // Only in front of a reference does `$$` stand for `$`.
            let extra_dollars = literal.len() - literal.trim_end_matches('$').len();
            literal.truncate(literal.len() - extra_dollars.div_ceil(2));
            if !extra_dollars.is_multiple_of(2) {
                literal.extend(["${", piece]);
                continue;
            }
            let encoding = match encoding {
                None => Encoding::Plain,
                Some("url") => Encoding::Url,
                Some(_) => {
                    let SecretValueRef { secret, key } = secret;
                    return Err(ValueError(format!(
                        "the reference to `{secret}.{key}` has an unknown encoding; write `|url` \
                         or none, or double the `$` if this is not a reference"
                    )));
                }
            };
            let before = std::mem::replace(&mut literal, rest.to_owned());
            parts.push(TemplatePart::Text(before.into()));
            parts.push(TemplatePart::Secret(secret, encoding));
        }
        parts.push(TemplatePart::Text(literal.into()));
        Ok(Self {
            text: text.into(),
            parts,
        })
    }
}

/// Splits what follows a `${` into a reference, its encoding and the remaining text.
fn reference(text: &str) -> Option<(SecretValueRef, Option<&str>, &str)> {
    let (inside, rest) = text.split_once('}')?;
    let mut words = inside.splitn(2, '|').map(str::trim);
    let path = words.next()?;
    // Names and keys may both have dots, so a name that has one ends with a slash.
    let dotted = path.split_once('/').filter(|(name, _)| name.contains('.'));
    let (name, key) = dotted.or_else(|| path.split_once('.'))?;
    let secret = SecretValueRef {
        secret: name.parse().ok()?,
        key: key.to_owned(),
    };
    is_valid_key(key).then(|| (secret, words.next(), rest))
}

impl fmt::Display for SettingTemplate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

text_form!(
    SettingTemplate,
    "Text in which `${SECRET.KEY}` stands for a value of a Secret, and `${SECRET.KEY|url}` for its \
     percent-encoded form. Write `$${SECRET.KEY}` for a literal `${SECRET.KEY}`. \
     All other text stays as it is.",
    "^"
);
