//! The `by` field of a rate limit: the parts of a request that select its bucket.

use std::borrow::Cow;
use std::fmt;

use proxy_syntax::decode::Keyword;
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::{MapAccessDeserializer, SeqAccessDeserializer};
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::validation::{Validator, exactly_one};
use crate::value::http::HeaderName;

/// The maximum number of parts in a key.
const PARTS_MAX: usize = 8;

/// The maximum length of a claim's name.
const CLAIM_BYTES_MAX: usize = 256;

const PART_FORMS: &str = "`client_ip`, `route`, `user`, `{ header: NAME }` or `{ claim: NAME }`";

/// One part of a request, or a list of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RateLimitKey(Vec<PartSpec>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
enum PartSpec {
    Attribute(RateLimitAttribute),
    Field(RateLimitField),
}

/// A property of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
enum RateLimitAttribute {
    /// The client's address, as trusted proxies report it. An IPv6 address counts as its /64
    /// network.
    #[serde(alias = "source_ip", alias = "remote_address")]
    ClientIp,
    /// The route that matched.
    Route,
    /// The user that an earlier filter authenticated: the name of an API key, a user of `basic_auth`,
    /// or the subject of a token or session. A request without one counts by `client_ip`.
    User,
}

/// Exactly one of `header` and `claim`. All requests that lack it share one bucket.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
struct RateLimitField {
    /// A request header. A header that is sent more than once counts as missing.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    header: Option<HeaderName>,
    /// A claim that an earlier `jwt` or `oidc` filter verified. Dots select a nested claim.
    ///
    /// Default: none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    claim: Option<String>,
}

/// One part of a compiled key.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum KeyPart {
    /// The client's address.
    ClientIp,
    /// The virtual host and the position of the route.
    Route,
    /// The authenticated user, or else the client's address.
    User,
    /// The value of this header.
    Header(http::HeaderName),
    /// The value of this claim.
    Claim(Box<str>),
}

impl fmt::Display for KeyPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::ClientIp => f.write_str("client_ip"),
            Self::Route => f.write_str("route"),
            Self::User => f.write_str("user"),
            Self::Header(name) => write!(f, "header {name}"),
            Self::Claim(name) => write!(f, "claim {name}"),
        }
    }
}

impl RateLimitKey {
    pub(super) fn validate(&self, at: Validator<'_>) {
        if let [only] = &self.0[..] {
            return only.validate(at);
        }
        at.max_entries(self.0.len(), PARTS_MAX, "remove some");
        for (index, part) in self.0.iter().enumerate() {
            part.validate(at.item(index));
        }
        at.unique(self.compile().unwrap_or_default());
    }

    /// `None` only for a key that does not pass validation.
    pub(super) fn compile(&self) -> Option<Box<[KeyPart]>> {
        self.0.iter().map(PartSpec::compile).collect()
    }
}

impl PartSpec {
    fn validate(&self, at: Validator<'_>) {
        let Self::Field(RateLimitField { header, claim }) = self else {
            return;
        };
        at.reject_if(
            !exactly_one(&[header.is_some(), claim.is_some()]),
            "needs exactly one of `header` and `claim`; to combine them, use a list such as \
             [{ header: x-tenant }, { claim: sub }]",
        );
        if let Some(name) = claim {
            at.field("claim").reject_if(
                !(1..=CLAIM_BYTES_MAX).contains(&name.len()) || name.contains(char::is_control),
                "invalid claim name; write it as it appears in the token, such as sub",
            );
        }
    }

    fn compile(&self) -> Option<KeyPart> {
        match self {
            Self::Attribute(RateLimitAttribute::ClientIp) => Some(KeyPart::ClientIp),
            Self::Attribute(RateLimitAttribute::Route) => Some(KeyPart::Route),
            Self::Attribute(RateLimitAttribute::User) => Some(KeyPart::User),
            Self::Field(RateLimitField { header, claim }) => match header {
                Some(name) => name.to_http().map(KeyPart::Header),
                None => claim.as_deref().map(|name| KeyPart::Claim(name.into())),
            },
        }
    }
}

impl Serialize for RateLimitKey {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match &self.0[..] {
            [only] => only.serialize(out),
            parts => parts.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for RateLimitKey {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let is_lenient = input.is_human_readable();
        input.deserialize_any(OneOrList(OnePart { is_lenient }))
    }
}

impl<'de> Deserialize<'de> for PartSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let is_lenient = input.is_human_readable();
        input.deserialize_any(OnePart { is_lenient })
    }
}

struct OnePart {
    is_lenient: bool,
}

impl<'de> Visitor<'de> for OnePart {
    type Value = PartSpec;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(PART_FORMS)
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<PartSpec, E> {
        let attribute = RateLimitAttribute::deserialize(Keyword::<E>::new(text, self.is_lenient));
        attribute.map(PartSpec::Attribute).map_err(|_| {
            E::custom(format_args!(
                "{text:?} is not a rate limit key; use {PART_FORMS}"
            ))
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<PartSpec, A::Error> {
        RateLimitField::deserialize(MapAccessDeserializer::new(input)).map(PartSpec::Field)
    }
}

struct OneOrList(OnePart);

impl<'de> Visitor<'de> for OneOrList {
    type Value = RateLimitKey;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PART_FORMS}, or a list of them")
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<RateLimitKey, E> {
        self.0.visit_str(text).map(|part| RateLimitKey(vec![part]))
    }

    fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<RateLimitKey, A::Error> {
        self.0.visit_map(input).map(|part| RateLimitKey(vec![part]))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, input: A) -> Result<RateLimitKey, A::Error> {
        Vec::deserialize(SeqAccessDeserializer::new(input)).map(RateLimitKey)
    }
}

impl JsonSchema for RateLimitKey {
    fn schema_name() -> Cow<'static, str> {
        "RateLimitKey".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let attribute = generator.subschema_for::<RateLimitAttribute>();
        let field = generator.subschema_for::<RateLimitField>();
        json_schema!({
            "description": "The part of a request that selects its bucket, or a list of them.",
            "anyOf": [
                attribute,
                field,
                { "type": "array", "items": { "anyOf": [attribute, field] } },
            ],
        })
    }
}
