//! The cluster in a `to` field: the name of a Cluster, or an address that stands for one.

use std::borrow::Cow;
use std::fmt;
use std::str::FromStr;

use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::ValueError;
use crate::value::address::Address;
use crate::value::dns_name::DnsName;
use crate::value::name::{Name, Reference};

/// Starts the name of an implicit cluster. No resource can have a colon in its name, but without a
/// prefix, the address `local:80` would name a cluster of the Service `80`.
const PREFIX: &str = "address:";

/// A reference to a Cluster, or a `host:port`. An address refers to the implicit cluster
/// `address:HOST:PORT` in the referrer's namespace.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ClusterRef(Reference);

impl ClusterRef {
    pub(crate) fn reference(&self) -> &Reference {
        &self.0
    }

    pub(crate) fn is_address(&self) -> bool {
        self.0.name().starts_with(PREFIX)
    }
}

/// The endpoint of the implicit cluster with this name; `None` for any other name.
pub fn implicit_endpoint(name: &str) -> Option<Address> {
    name.strip_prefix(PREFIX)?.parse().ok()
}

impl FromStr for ClusterRef {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if !text.contains(':') {
            return text.parse().map(Self);
        }
        if let Some((scheme, rest)) = text.split_once("://") {
            let remedy = url_remedy(scheme, rest);
            return Err(ValueError(format!(
                "{text:?} is a URL, not an address; {remedy}"
            )));
        }
        match text.parse::<Address>() {
            Ok(address @ (Address::Ip(_) | Address::Name(DnsName::Host { .. }))) => {
                let name = Name::generated(format!("{PREFIX}{address}").into());
                Ok(Self(Reference::local(name)))
            }
            Ok(_) => Err(ValueError(format!(
                "{text:?} is not a host and port; list it in the `endpoints` of a Cluster, and \
                 write that Cluster's name here"
            ))),
            Err(_) => Err(ValueError(format!(
                "{text:?} is not an address to connect to; write a host and port, such as \
                 `localhost:3000`, or the name of a Cluster"
            ))),
        }
    }
}

fn url_remedy(scheme: &str, rest: &str) -> String {
    // Dropping the scheme would send the traffic in plaintext.
    if matches!(
        &*scheme.to_ascii_lowercase(),
        "https" | "grpcs" | "wss" | "tls"
    ) {
        return "for TLS, add a Cluster with `endpoints: [HOST:PORT]` and `tls: {}`, and write its \
                name here"
            .to_owned();
    }
    let authority = rest.split(['/', '?', '#']).next().unwrap_or_default();
    let address = authority.parse::<Address>();
    match address.or_else(|_| format!("{authority}:80").parse::<Address>()) {
        Ok(address) => format!("write `{address}`, without a scheme or path"),
        Err(_) => "write a host and port, such as `localhost:3000`".to_owned(),
    }
}

impl fmt::Display for ClusterRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0.name().strip_prefix(PREFIX) {
            Some(address) => f.write_str(address),
            None => self.0.fmt(f),
        }
    }
}

impl Serialize for ClusterRef {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for ClusterRef {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        String::deserialize(input)?
            .parse()
            .map_err(D::Error::custom)
    }
}

impl JsonSchema for ClusterRef {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> Cow<'static, str> {
        "ClusterRef".into()
    }

    fn json_schema(generator: &mut SchemaGenerator) -> Schema {
        let name = generator.subschema_for::<Reference>();
        json_schema!({
            "anyOf": [name, { "type": "string", "pattern": "^[^/]+:[0-9]+$" }],
        })
    }
}
