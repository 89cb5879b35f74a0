//! The ports of a Service, and how other resources refer to them.
//!
//! The plain numbers in `ports` together are one port without a name.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use proxy_syntax::decode::{PORT_OR_MAP, TextOrNumber};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};

use crate::kind::cluster::Cluster;
use crate::kind::cluster::instance::ServiceProtocol;
use crate::kind::cluster::offer::PortSelector;
use crate::validation::Validator;
use crate::value::service_host::is_dns_label;
use crate::value::{ValueError, text_form};

const DEFAULT_PORT: u16 = 80;
/// Each port is a listening socket on every node.
const PORTS_MAX: usize = 16;

/// An entry of a Service's `ports`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum PortSpec {
    /// A number of the unnamed port.
    Number(u16),
    /// A port of its own.
    Named(NamedPortSpec),
}

/// A port with its own target and protocol.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct NamedPortSpec {
    /// The name that routes, rules and `skein run --port NAME=NUMBER` use.
    pub name: PortName,
    /// The number that callers dial.
    pub port: u16,
    /// The number that an instance listens on, unless it offers the port by name. An instance that
    /// offers neither gets no calls for this port.
    ///
    /// Default: the value of `port`. The default port falls back to the instance's first port.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub target: Option<u16>,
    /// What the instances speak on it.
    ///
    /// Default: the Service's `protocol`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub protocol: Option<ServiceProtocolSpec>,
}

/// What the instances of a Service speak.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
pub enum ServiceProtocolSpec {
    /// HTTP/1.1.
    #[default]
    Http,
    /// HTTP/2 with prior knowledge (h2c).
    Http2,
    /// The same as `http2`.
    Grpc,
    /// Any TCP protocol. Routes, and rules on methods and paths, do not apply.
    Tcp,
}

impl ServiceProtocolSpec {
    /// The protocol, without the synonym.
    pub fn compile(self) -> ServiceProtocol {
        match self {
            Self::Http => ServiceProtocol::Http,
            Self::Http2 | Self::Grpc => ServiceProtocol::Http2,
            Self::Tcp => ServiceProtocol::Tcp,
        }
    }
}

/// The name of a port. It starts with a letter, which tells it from a number.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PortName(pub(crate) Arc<str>);

/// A port of a Service, by name or by the number that callers dial.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(untagged)]
pub enum PortRef {
    /// By number.
    Number(u16),
    /// By name.
    Name(PortName),
}

/// A compiled port of a Service. It is displayed as `admin=9000/http`, or as `80,8080/http`.
#[derive(Debug)]
pub struct ServicePort {
    /// `None` for the plain numbers.
    pub name: Option<Arc<str>>,
    /// The numbers that callers dial. A named port has one.
    pub numbers: Box<[u16]>,
    /// What the instances speak on it.
    pub protocol: ServiceProtocol,
    /// Its host in the router of service calls.
    pub host: Arc<str>,
    /// Which port of an instance it leads to.
    pub selector: PortSelector,
    /// The registered instances that offer it, reached through their nodes' service ports.
    pub outbound: Arc<Cluster>,
    /// Those of this node, by their real addresses.
    pub local: Arc<Cluster>,
}

/// The port of a call, as a reference to it is matched.
#[derive(Debug, Clone, Copy, Default)]
pub struct CallPort<'a> {
    /// Its name.
    pub name: Option<&'a str>,
    /// All numbers that lead to it.
    pub numbers: &'a [u16],
}

/// A port with its defaults filled in.
pub struct DeclaredPort {
    pub(super) numbers: Box<[u16]>,
    pub(super) protocol: ServiceProtocol,
    pub(super) selector: PortSelector,
}

impl PortSpec {
    /// The number that callers dial.
    pub fn number(&self) -> u16 {
        match self {
            Self::Number(number) => *number,
            Self::Named(named) => named.port,
        }
    }

    pub(crate) fn named(&self) -> Option<&NamedPortSpec> {
        match self {
            Self::Number(_) => None,
            Self::Named(named) => Some(named),
        }
    }

    pub(super) fn validate_all(all: &[Self], at: Validator<'_>) {
        at.max_entries(all.len(), PORTS_MAX, "remove some");
        at.unique(all.iter().map(Self::number));
        for (index, port) in all.iter().enumerate() {
            let at = at.item(index);
            at.in_range(Some(port.number()), 1..=u16::MAX);
            if let Some(NamedPortSpec {
                name,
                port: _,
                target,
                protocol: _,
            }) = port.named()
            {
                at.field("target").in_range(*target, 1..=u16::MAX);
                if all[..index]
                    .iter()
                    .filter_map(Self::named)
                    .any(|it| it.name == *name)
                {
                    at.field("name").reject_duplicate(name);
                }
            }
        }
    }

    /// At least one port, starting with the default one.
    pub(super) fn declare(all: &[Self], protocol: ServiceProtocolSpec) -> Vec<DeclaredPort> {
        let plain = all
            .iter()
            .filter(|it| it.named().is_none())
            .map(Self::number);
        let numbers: Box<[u16]> = plain
            .chain(all.is_empty().then_some(DEFAULT_PORT))
            .collect();
        let mut ports = Vec::new();
        if !numbers.is_empty() {
            let selector = PortSelector {
                name: None,
                target: None,
                takes_first: true,
            };
            ports.push(DeclaredPort {
                numbers,
                protocol: protocol.compile(),
                selector,
            });
        }
        for named in all.iter().filter_map(Self::named) {
            ports.push(DeclaredPort {
                numbers: [named.port].into(),
                protocol: named.protocol.unwrap_or(protocol).compile(),
                selector: PortSelector {
                    name: Some(named.name.0.clone()),
                    target: named.target.or(Some(named.port)),
                    takes_first: ports.is_empty() && named.target.is_none(),
                },
            });
        }
        ports
    }
}

impl<'de> Deserialize<'de> for PortSpec {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        struct NumberOrMap;

        impl<'de> Visitor<'de> for NumberOrMap {
            type Value = PortSpec;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a port number or a map with name, port, target and protocol")
            }

            fn visit_u64<E: Error>(self, number: u64) -> Result<PortSpec, E> {
                u16::try_from(number)
                    .map(PortSpec::Number)
                    .map_err(E::custom)
            }

            fn visit_newtype_struct<D: Deserializer<'de>>(
                self,
                input: D,
            ) -> Result<PortSpec, D::Error> {
                input.deserialize_any(self)
            }

            fn visit_map<A: MapAccess<'de>>(self, input: A) -> Result<PortSpec, A::Error> {
                NamedPortSpec::deserialize(MapAccessDeserializer::new(input)).map(PortSpec::Named)
            }
        }

        input.deserialize_newtype_struct(PORT_OR_MAP, NumberOrMap)
    }
}

impl JsonSchema for PortSpec {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "PortSpec".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let mut named = generator.subschema_for::<NamedPortSpec>();
        named.insert("type".to_owned(), "object".into());
        json_schema!({ "anyOf": [generator.subschema_for::<u16>(), named] })
    }
}

impl FromStr for PortName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if is_dns_label(text) && text.starts_with(|first: char| first.is_ascii_lowercase()) {
            return Ok(Self(text.into()));
        }
        Err(ValueError(format!(
            "{text:?} is not a port name; use lower-case letters, digits and `-`, starting with a \
             letter"
        )))
    }
}

impl fmt::Display for PortName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

text_form!(
    PortName,
    "The name of a port of a Service.",
    "^[a-z]([a-z0-9-]*[a-z0-9])?$"
);

impl PortRef {
    /// Whether this refers to `port`.
    pub fn matches(&self, port: CallPort<'_>) -> bool {
        match self {
            Self::Number(number) => port.numbers.contains(number),
            Self::Name(name) => port.name == Some(&*name.0),
        }
    }
}

impl FromStr for PortRef {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        match text.parse() {
            Ok(number @ 1..) => Ok(Self::Number(number)),
            _ => text.parse().map(Self::Name).map_err(|_| {
                ValueError(format!(
                    "{text:?} is not a port; write its name, or a number from 1 to 65535"
                ))
            }),
        }
    }
}

impl fmt::Display for PortRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => number.fmt(f),
            Self::Name(name) => name.fmt(f),
        }
    }
}

impl<'de> Deserialize<'de> for PortRef {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let TextOrNumber(text) = TextOrNumber::deserialize(input)?;
        text.parse().map_err(D::Error::custom)
    }
}

impl JsonSchema for PortRef {
    fn schema_name() -> Cow<'static, str> {
        "PortRef".into()
    }

    fn json_schema(_: &mut SchemaGenerator) -> Schema {
        json_schema!({
            "description": "A port of a Service, by name or by the number that callers dial.",
            "type": ["string", "integer"],
        })
    }
}

impl DeclaredPort {
    /// The port as a policy sees it.
    pub fn as_called(&self) -> CallPort<'_> {
        CallPort {
            name: self.selector.name.as_deref(),
            numbers: &self.numbers,
        }
    }

    /// Whether it carries TCP connections instead of HTTP requests.
    pub fn is_tcp(&self) -> bool {
        self.protocol == ServiceProtocol::Tcp
    }
}

impl ServicePort {
    /// The port as the policy sees it.
    pub fn as_called(&self) -> CallPort<'_> {
        CallPort {
            name: self.name.as_deref(),
            numbers: &self.numbers,
        }
    }

    /// Its number, if it has a name.
    pub fn named_number(&self) -> Option<u16> {
        self.name.as_ref().map(|_| self.numbers[0])
    }
}

impl fmt::Display for ServicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(name) = &self.name {
            write!(f, "{name}=")?;
        }
        let numbers = Vec::from_iter(self.numbers.iter().map(u16::to_string));
        write!(f, "{}/{}", numbers.join(","), self.protocol.as_str())
    }
}
