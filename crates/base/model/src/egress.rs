//! The entries of a Service's `egress` list: the outside hosts that its workloads may reach.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::RangeInclusive;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::address::Host;

const ALL_PORTS: RangeInclusive<u16> = 1..=u16::MAX;

/// `HOSTS`, `HOSTS:PORT` or `HOSTS:FIRST-LAST`, for both TCP and UDP.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct EgressRule {
    hosts: EgressHosts,
    ports: RangeInclusive<u16>,
}

/// The hosts of an [`EgressRule`]. Names are in lower case, without a final dot.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum EgressHosts {
    /// `*`.
    Any,
    /// `api.example.com`.
    Name(Box<str>),
    /// `*.example.com`: the names below this domain, at any depth.
    Subdomains(Box<str>),
    /// The first address of a network, and the length of its prefix.
    Network(IpAddr, u8),
}

/// An invalid [`EgressRule`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid egress entry {text:?}: {reason}")]
pub struct ParseEgressError {
    text: String,
    reason: &'static str,
}

impl EgressRule {
    /// The permitted hosts.
    pub fn hosts(&self) -> &EgressHosts {
        &self.hosts
    }

    /// The permitted ports.
    pub fn ports(&self) -> &RangeInclusive<u16> {
        &self.ports
    }
}

impl EgressHosts {
    /// Whether `address` is included, whatever its name.
    pub fn contains(&self, address: IpAddr) -> bool {
        match self {
            Self::Any => true,
            Self::Network(first, prefix) => first_address(address, *prefix) == *first,
            Self::Name(_) | Self::Subdomains(_) => false,
        }
    }

    /// Whether this is a name or a domain that matches `name`, which is in lower case and has no
    /// final dot.
    pub fn matches(&self, name: &str) -> bool {
        match self {
            Self::Name(own) => **own == *name,
            Self::Subdomains(domain) => {
                let rest = name.strip_suffix(&**domain);
                // An escaped dot is part of a label.
                rest.is_some_and(|rest| rest.ends_with('.') && !rest.ends_with("\\."))
            }
            Self::Any | Self::Network(..) => false,
        }
    }
}

fn address_bits(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}

fn first_address(address: IpAddr, prefix: u8) -> IpAddr {
    match address {
        IpAddr::V4(ip) => {
            let host = u32::MAX.unbounded_shr(prefix.into());
            Ipv4Addr::from_bits(ip.to_bits() & !host).into()
        }
        IpAddr::V6(ip) => {
            let host = u128::MAX.unbounded_shr(prefix.into());
            Ipv6Addr::from_bits(ip.to_bits() & !host).into()
        }
    }
}

fn parse_rule(text: &str) -> Result<EgressRule, &'static str> {
    if text.contains("://") {
        return Err("write a host and a port instead of a URL, such as api.example.com:443");
    }
    let has_port = |(hosts, _): &(&str, &str)| hosts.ends_with(']') || !hosts.contains(':');
    let (hosts, ports) = match text.rsplit_once(':').filter(has_port) {
        Some((hosts, ports)) => (hosts, parse_ports(ports)),
        None => (text, Some(ALL_PORTS)),
    };
    let bracketed = hosts.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
    Ok(EgressRule {
        hosts: parse_hosts(bracketed.unwrap_or(hosts))?,
        ports: ports.ok_or("expected a port from 1 to 65535, or a range such as 8000-8099")?,
    })
}

fn parse_ports(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some(first..=last)
}

fn parse_hosts(text: &str) -> Result<EgressHosts, &'static str> {
    const EXPECTED: &str = "expected a host, a wildcard or a network, with an optional port, such \
                            as api.example.com:443, *.example.com, 10.0.0.0/8 or [fd00::/8]:443";
    if text == "*" {
        return Ok(EgressHosts::Any);
    }
    if let Some((address, prefix)) = text.split_once('/') {
        let address = address.parse().map_err(|_| EXPECTED)?;
        return network(address, prefix.parse().map_err(|_| EXPECTED)?);
    }
    let domain = text.strip_prefix("*.");
    match domain.unwrap_or(text).parse() {
        Ok(Host::Ip(address)) if domain.is_none() => network(address, address_bits(address)),
        Ok(Host::Name(name)) => match name.trim_end_matches('.') {
            name if name.rsplit('.').next() == Some("skein") => {
                Err("egress lists outside hosts; an Authorization restricts calls to a Service")
            }
            name if domain.is_some() => Ok(EgressHosts::Subdomains(name.into())),
            name => Ok(EgressHosts::Name(name.into())),
        },
        _ => Err(EXPECTED),
    }
}

fn network(address: IpAddr, prefix: u8) -> Result<EgressHosts, &'static str> {
    if prefix > address_bits(address) {
        Err("the prefix is longer than the address")
    } else if address.to_canonical() != address {
        Err("write an IPv4 address without ::ffff:")
    } else if first_address(address, prefix) != address {
        Err("write the network's first address, or one address without a prefix length")
    } else {
        Ok(EgressHosts::Network(address, prefix))
    }
}

impl FromStr for EgressRule {
    type Err = ParseEgressError;

    fn from_str(text: &str) -> Result<Self, ParseEgressError> {
        parse_rule(text).map_err(|reason| ParseEgressError {
            text: text.to_owned(),
            reason,
        })
    }
}

impl fmt::Display for EgressHosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("*"),
            Self::Name(name) => f.write_str(name),
            Self::Subdomains(domain) => write!(f, "*.{domain}"),
            Self::Network(first, prefix) if *prefix == address_bits(*first) => first.fmt(f),
            Self::Network(first, prefix) => write!(f, "{first}/{prefix}"),
        }
    }
}

impl fmt::Display for EgressRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (hosts, first, last) = (&self.hosts, self.ports.start(), self.ports.end());
        match hosts {
            _ if self.ports == ALL_PORTS => return hosts.fmt(f),
            EgressHosts::Network(IpAddr::V6(_), _) => write!(f, "[{hosts}]:{first}")?,
            _ => write!(f, "{hosts}:{first}")?,
        }
        if first != last {
            write!(f, "-{last}")?;
        }
        Ok(())
    }
}

impl Serialize for EgressRule {
    fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        out.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for EgressRule {
    fn deserialize<D: serde::Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        let text = String::deserialize(input)?;
        text.parse().map_err(serde::de::Error::custom)
    }
}

#[cfg(feature = "schemars")]
impl schemars::JsonSchema for EgressRule {
    fn inline_schema() -> bool {
        true
    }

    fn schema_name() -> std::borrow::Cow<'static, str> {
        "EgressRule".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        String::json_schema(generator)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rule(text: &str) -> EgressRule {
        text.parse().unwrap()
    }

    #[test]
    fn entries_round_trip() {
        let entries = "* *:443 db a.test:1-2 *.a.test 10.0.0.1 10.0.0.0/8:53 0.0.0.0/0 fd00::1 \
                       fd00::/8 [fd00::1]:443 [::/0]:80-90";
        for text in entries.split(' ') {
            assert_eq!(rule(text).to_string(), text);
        }
        assert_eq!(rule("A.Test.:80"), rule("a.test:80-80"));
        assert_eq!(rule("[fd00::1]"), rule("fd00::1/128"));
    }

    #[test]
    fn malformed_entries_are_rejected() {
        let entries = "|:80|a:|a:0|a:65536|a:2-1|a b|a\n|a;b|*a.test|a.*.test|*.|*.10.0.0.1|a/8|\
                       10.0.0.1/8|10.0.0.0/33|10.1|fd00::/8:443|::ffff:10.0.0.1|https://a|a.skein";
        for text in entries.split('|') {
            assert!(text.parse::<EgressRule>().is_err(), "{text}");
        }
    }

    #[test]
    fn a_wildcard_matches_whole_labels_below_its_domain() {
        let hosts = rule("*.a.test").hosts;
        assert!(hosts.matches("x.a.test") && hosts.matches("x.y.a.test"));
        for name in ["a.test", "xa.test", "x\\.a.test", "x.a.test.b"] {
            assert!(!hosts.matches(name), "{name}");
        }
    }

    #[test]
    fn a_network_contains_only_addresses_of_its_family() {
        let contains = |text, address: &str| rule(text).hosts.contains(address.parse().unwrap());
        assert!(contains("10.0.0.0/9", "10.127.255.255") && !contains("10.0.0.0/9", "10.128.0.0"));
        assert!(contains("::/0", "fd00::1") && !contains("::/0", "10.0.0.1"));
        assert!(contains("*", "fd00::1") && !contains("0.0.0.0/0", "fd00::1"));
    }
}
