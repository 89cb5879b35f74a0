//! What `jwt`, `basic_auth` and `api_key` share: where a request carries its credentials, and the
//! headers that tell the upstream who the client is.

use std::fmt;
use std::marker::PhantomData;
use std::str::FromStr;

use schemars::JsonSchema;
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer, StrDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::policy::hash::CookieName;
use crate::policy::headers::reject_reserved_header;
use crate::validation::{Validator, exactly_one};
use crate::value::ValueError;
use crate::value::http::HeaderName;

/// The maximum length of a `from` list.
const SOURCES_MAX: usize = 8;
/// The maximum length of a user name or the name of an API key.
const NAME_BYTES_MAX: usize = 256;
const BEARER: &str = "Bearer ";

/// A place for credentials in a request: exactly one of `header`, `query` and `cookie`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, expecting = "a map with header, query or cookie")]
pub struct CredentialSourceSpec {
    /// A header.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub header: Option<HeaderName>,
    /// The text before the credentials in `header`, in any case.
    ///
    /// Default: `"Bearer "` for `authorization`, and none for other headers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix: Option<String>,
    /// A query parameter.
    ///
    /// Default: none.
    #[serde(
        default,
        alias = "query_parameter",
        skip_serializing_if = "Option::is_none"
    )]
    pub query: Option<String>,
    /// A cookie.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cookie: Option<CookieName>,
}

impl CredentialSourceSpec {
    pub(super) fn validate_all(specs: &[Self], at: Validator<'_>) {
        at.max_entries(specs.len(), SOURCES_MAX, "remove some");
        for (index, spec) in specs.iter().enumerate() {
            spec.validate(at.item(index));
        }
    }

    /// An empty list stands for `default`. `None` only for a spec that does not pass validation.
    pub(super) fn compile_all(specs: &[Self], default: Source) -> Option<Box<[Source]>> {
        match specs {
            [] => Some([default].into()),
            _ => specs.iter().map(Self::compile).collect(),
        }
    }

    fn validate(&self, at: Validator<'_>) {
        let Self {
            header,
            prefix,
            query,
            cookie,
        } = self;
        at.reject_if(
            !exactly_one(&[header.is_some(), query.is_some(), cookie.is_some()]),
            "an entry needs exactly one place; set `header: name`, `query: name` or `cookie: name`",
        );
        match header {
            Some(name) if name.as_str() == "cookie" => {
                at.field("header")
                    .reject("this header holds all cookies; use `cookie: name`");
            }
            Some(name) => reject_reserved_header(name, at.field("header")),
            None => at
                .field("prefix")
                .reject_if(prefix.is_some(), "applies only to a header; remove it"),
        }
        at.field("prefix").reject_if(
            prefix
                .as_ref()
                .is_some_and(|text| text.starts_with(' ') || !is_printable(text)),
            "no header starts with this text; use visible ASCII characters, such as \"Token \"",
        );
        let is_allowed = |byte: u8| byte.is_ascii_graphic() && !b"?&=#%+".contains(&byte);
        at.field("query").reject_if(
            query
                .as_ref()
                .is_some_and(|name| name.is_empty() || !name.bytes().all(is_allowed)),
            "invalid parameter name; use letters, digits and `_`, such as access_token",
        );
    }

    fn compile(&self) -> Option<Source> {
        let Self {
            header,
            prefix,
            query,
            cookie,
        } = self;
        if let Some(header) = header {
            let name = header.to_http()?;
            let default = if name == http::header::AUTHORIZATION {
                BEARER
            } else {
                ""
            };
            let prefix = prefix.as_deref().unwrap_or(default).into();
            return Some(Source::Header { name, prefix });
        }
        let query = query.as_deref().map(|name| Source::Query(name.into()));
        query.or_else(|| Some(Source::Cookie(cookie.as_ref()?.as_str().into())))
    }
}

/// How a filter finds credentials, and what it does with them.
#[derive(Debug, PartialEq, Eq)]
pub struct CredentialPolicy {
    /// Where to look, in order.
    pub sources: Box<[Source]>,
    /// Whether a request without credentials passes.
    pub is_optional: bool,
    /// Whether the upstream receives the verified credentials.
    pub forwards: bool,
    /// The headers that the filter sets, and a client therefore cannot.
    pub trusted_headers: Box<[http::HeaderName]>,
}

impl fmt::Display for CredentialPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let sources: Vec<_> = self.sources.iter().map(Source::to_string).collect();
        write!(f, "from {}", sources.join(" or "))?;
        if self.is_optional {
            f.write_str(", optional")?;
        }
        if self.forwards {
            f.write_str(", forwarded")?;
        }
        if !self.trusted_headers.is_empty() {
            let names: Vec<_> = self
                .trusted_headers
                .iter()
                .map(http::HeaderName::as_str)
                .collect();
            write!(f, ", sets {}", names.join(" and "))?;
        }
        Ok(())
    }
}

/// The compiled form of [`CredentialSourceSpec`].
#[derive(Debug, PartialEq, Eq)]
pub enum Source {
    /// The rest of a header that starts with a prefix.
    Header {
        /// The header's name.
        name: http::HeaderName,
        /// Matched in any case; may be empty.
        prefix: Box<str>,
    },
    /// The named query parameter.
    Query(Box<str>),
    /// The named cookie.
    Cookie(Box<str>),
}

impl Source {
    /// `Authorization: Bearer` (RFC 6750, 2.1).
    pub fn bearer() -> Self {
        Self::Header {
            name: http::header::AUTHORIZATION,
            prefix: BEARER.into(),
        }
    }
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Header { name, prefix } if prefix.is_empty() => write!(f, "header {name}"),
            Self::Header { name, prefix } => write!(f, "header {name} ({})", prefix.trim_end()),
            Self::Query(name) => write!(f, "query parameter {name}"),
            Self::Cookie(name) => write!(f, "cookie {name}"),
        }
    }
}

/// Checks a header that a filter sets for the upstream.
pub(super) fn validate_trusted_header(name: &HeaderName, at: Validator<'_>) {
    reject_reserved_header(name, at);
    at.reject_if(
        matches!(
            name.as_str(),
            "authorization" | "cookie" | "x-forwarded-client-cert"
        ),
        format_args!("`{name}` carries credentials; use another header, such as x-user"),
    );
}

/// Checks the names of users or API keys. They are not quoted, in case a credential was put there.
pub(super) fn validate_names<'a>(mut names: impl Iterator<Item = &'a String>, at: Validator<'_>) {
    at.reject_if(
        names.any(|name| {
            !(1..=NAME_BYTES_MAX).contains(&name.len())
                || name.contains(|c: char| c == ':' || c.is_control())
        }),
        format_args!(
            "a name is invalid; use 1 to {NAME_BYTES_MAX} bytes, without `:` or control characters"
        ),
    );
}

pub(super) fn is_printable(text: &str) -> bool {
    text.bytes().all(|byte| matches!(byte, b' '..=b'~'))
}

/// Reads a hash. The decoder's own errors quote the value, which may be a plaintext credential.
pub(super) fn parse_unquoted<'de, T, D>(input: D) -> Result<T, D::Error>
where
    T: FromStr<Err = ValueError>,
    D: Deserializer<'de>,
{
    let text = String::deserialize(input).unwrap_or_default();
    text.trim().parse().map_err(Error::custom)
}

/// Reads a list, or a single item in its place.
pub(super) fn one_or_more<'de, T, D>(input: D) -> Result<Vec<T>, D::Error>
where
    T: Deserialize<'de>,
    D: Deserializer<'de>,
{
    struct OneOrMore<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for OneOrMore<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
            f.write_str("a list")
        }

        fn visit_str<E: Error>(self, text: &str) -> Result<Vec<T>, E> {
            T::deserialize(StrDeserializer::new(text)).map(|item| vec![item])
        }

        fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<Vec<T>, A::Error> {
            T::deserialize(MapAccessDeserializer::new(input)).map(|item| vec![item])
        }

        fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<Vec<T>, A::Error> {
            let items = Vec::deserialize(SeqAccessDeserializer::new(input))?;
            // Read as absent, an empty `audiences` would accept every audience.
            match items.is_empty() {
                true => Err(Error::custom(
                    "the list is empty; add a value, or remove the field",
                )),
                false => Ok(items),
            }
        }
    }

    input.deserialize_any(OneOrMore(PhantomData))
}

#[cfg(test)]
mod tests;
