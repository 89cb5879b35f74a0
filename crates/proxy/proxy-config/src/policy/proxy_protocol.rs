//! PROXY protocol settings: accepting the header on listeners, and sending it to clusters.

use std::fmt;
use std::net::IpAddr;

use proxy_syntax::decode::Keyword;
use schemars::JsonSchema;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::validation::Validator;
use crate::value::network::Network;

/// The list is searched linearly for each connection.
const SOURCES_MAX: usize = 256;

/// How a listener accepts PROXY protocol headers.
#[derive(Debug, Clone, PartialEq, Eq, JsonSchema)]
#[schemars(untagged)]
pub enum ProxyProtocolSpec {
    /// The mode, with all sources trusted.
    Mode(ProxyProtocol),
    /// The mode and the trusted sources.
    Fields(ProxyProtocolFields),
}

/// The long form of `proxy_protocol`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct ProxyProtocolFields {
    /// Whether the header is required.
    pub mode: ProxyProtocol,
    /// The sources whose headers are trusted. With `required`, connections from other sources are
    /// rejected. With `optional`, they are treated as direct connections, and anything that looks
    /// like a header is ordinary data.
    ///
    /// Default: all sources.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trusted_sources: Option<Vec<Network>>,
}

impl Serialize for ProxyProtocolSpec {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self {
            Self::Mode(mode) => mode.serialize(out),
            Self::Fields(fields) => fields.serialize(out),
        }
    }
}

impl<'de> Deserialize<'de> for ProxyProtocolSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct ShortOrLong {
            is_lenient: bool,
        }

        impl<'de> Visitor<'de> for ShortOrLong {
            type Value = ProxyProtocolSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("`required`, `optional`, or a map with mode and trusted_sources")
            }

            fn visit_str<E: Error>(self, text: &str) -> Result<ProxyProtocolSpec, E> {
                let word = Keyword::<E>::new(text, self.is_lenient);
                ProxyProtocol::deserialize(word).map(ProxyProtocolSpec::Mode)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<ProxyProtocolSpec, A::Error> {
                let fields = ProxyProtocolFields::deserialize(MapAccessDeserializer::new(input))?;
                // Canonicalize to the short form where possible.
                Ok(match fields.trusted_sources {
                    None => ProxyProtocolSpec::Mode(fields.mode),
                    Some(_) => ProxyProtocolSpec::Fields(fields),
                })
            }
        }

        let is_lenient = input.is_human_readable();
        input.deserialize_any(ShortOrLong { is_lenient })
    }
}

impl ProxyProtocolSpec {
    pub(crate) fn validate(&self, at: Validator<'_>) {
        let Self::Fields(ProxyProtocolFields {
            mode: _,
            trusted_sources: Some(sources),
        }) = self
        else {
            return;
        };
        let at = at.field("trusted_sources");
        at.reject_if(
            sources.is_empty(),
            "the list is empty; add a source, or remove the field to trust all",
        );
        at.max_entries(sources.len(), SOURCES_MAX, "use larger ranges");
        at.unique(sources);
    }

    /// The policy, from the short or the long form.
    pub fn compile(&self) -> ProxyProtocolPolicy {
        match self {
            Self::Mode(mode) => ProxyProtocolPolicy {
                mode: *mode,
                trusted: None,
            },
            Self::Fields(ProxyProtocolFields {
                mode,
                trusted_sources,
            }) => ProxyProtocolPolicy {
                mode: *mode,
                trusted: trusted_sources.as_deref().map(Into::into),
            },
        }
    }
}

/// Whether downstream connections must start with a PROXY protocol header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProxyProtocol {
    /// Connections without a header are rejected.
    Required,
    /// The header is optional. Without `trusted_sources`, any client can claim any address.
    Optional,
}

/// How a listener accepts PROXY protocol headers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProxyProtocolPolicy {
    /// Whether the header is required.
    pub mode: ProxyProtocol,
    /// The sources whose headers are trusted; `None` trusts all.
    pub trusted: Option<Box<[Network]>>,
}

impl ProxyProtocolPolicy {
    /// Whether a header from this address is trusted.
    pub fn trusts(&self, address: IpAddr) -> bool {
        let trusted = self.trusted.as_ref();
        trusted.is_none_or(|all| all.iter().any(|network| network.contains(address)))
    }
}

/// A version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ProxyProtocolVersion {
    /// The text format.
    V1,
    /// The binary format.
    V2,
}

impl ProxyProtocolVersion {
    /// The keyword in the config.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::V1 => "v1",
            Self::V2 => "v2",
        }
    }
}
