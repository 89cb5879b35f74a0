//! DNS names that resolve to endpoints.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use super::ValueError;

const SERVICE: &str = "srv:";
/// The limits of RFC 1035, 2.3.4, in text form.
const NAME_BYTES_MAX: usize = 253;
const LABEL_BYTES_MAX: usize = 63;

/// A DNS name to resolve, in lower case. Without a trailing dot, the node's search list may
/// complete it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum DnsName {
    /// The addresses of a host (A and AAAA), each with this port: `host:port`.
    Host {
        /// The host name.
        name: Arc<str>,
        /// The port.
        port: u16,
    },
    /// The hosts and ports of a service (SRV): `srv:_service._tcp.domain`.
    Service(Arc<str>),
}

impl DnsName {
    /// The name for certificate verification and the `Host` header. For a service it is the queried
    /// domain, not the SRV target, because a forged response could name any host that the attacker
    /// has a certificate for (RFC 6125, 6.2.1).
    pub fn hostname(&self) -> &str {
        let name = match self {
            Self::Host { name, .. } => name,
            Self::Service(name) => name.splitn(3, '.').nth(2).unwrap_or(name),
        };
        name.trim_end_matches('.')
    }
}

/// Whether `text` is a valid DNS name. A numeric last label would make it an IP address.
pub(crate) fn is_name(text: &str) -> bool {
    let text = text.strip_suffix('.').unwrap_or(text);
    let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    let is_label =
        |label: &str| (1..=LABEL_BYTES_MAX).contains(&label.len()) && label.bytes().all(is_valid);
    let mut last = text.rsplit('.').next().unwrap_or_default().bytes();
    text.len() <= NAME_BYTES_MAX
        && text.split('.').all(is_label)
        && last.any(|byte| !byte.is_ascii_digit())
}

fn is_service(text: &str) -> bool {
    let labels: Vec<&str> = text.trim_end_matches('.').split('.').collect();
    let marked = |label: &&&str| label.len() > 1 && label.starts_with('_');
    is_name(text) && labels.len() > 2 && labels.iter().take(2).filter(marked).count() == 2
}

impl FromStr for DnsName {
    type Err = ValueError;

    fn from_str(text: &str) -> Result<Self, ValueError> {
        if let Some(name) = text.strip_prefix(SERVICE) {
            return match is_service(name) {
                true => Ok(Self::Service(name.to_ascii_lowercase().into())),
                false => Err(ValueError(format!(
                    "{text:?} is not an SRV name; write srv:_http._tcp.shop.internal"
                ))),
            };
        }
        let (name, port) = text.rsplit_once(':').unwrap_or((text, ""));
        let digits = port.bytes().all(|byte| byte.is_ascii_digit());
        match port.parse() {
            Ok(port) if port > 0 && digits && is_name(name) => Ok(Self::Host {
                name: name.to_ascii_lowercase().into(),
                port,
            }),
            _ => Err(ValueError(format!(
                "{text:?} is not a host and port; write api.internal:8000"
            ))),
        }
    }
}

impl fmt::Display for DnsName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Host { name, port } => write!(f, "{name}:{port}"),
            Self::Service(name) => write!(f, "{SERVICE}{name}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn accepts_only_valid_dns_names() {
        for (good, hostname) in [
            ("api.internal:8000", "api.internal"),
            ("api.internal.:8000", "api.internal"),
            ("redis:6379", "redis"),
            ("web_1.4you:80", "web_1.4you"),
            ("srv:_http._tcp.shop.internal", "shop.internal"),
            ("srv:_grpc._tcp.consul.", "consul"),
        ] {
            let name: DnsName = good.parse().unwrap();
            assert_eq!(name.to_string(), good);
            assert_eq!(name.hostname(), hostname);
        }
        assert_eq!(
            "API.Internal:80".parse::<DnsName>().unwrap().to_string(),
            "api.internal:80"
        );
        let long = format!("{}:80", ["a".repeat(63).as_str(); 4].join("."));
        let label = format!("{}:80", "a".repeat(64));
        for bad in [
            "api",
            "api:",
            "api:0",
            "api:+80",
            "api:65536",
            ":80",
            ".:80",
            "a..b:80",
            "a b:80",
            "a/b:80",
            "*.a:80",
            "10.0.0.300:80",
            "::1:80",
            "é:80",
            &long,
            &label,
            "srv:",
            "srv:shop.internal",
            "srv:_http.shop.internal",
            "srv:_http._tcp",
            "srv:_._tcp.a",
            "srv:_http._tcp.a:80",
        ] {
            assert!(bad.parse::<DnsName>().is_err(), "{bad}");
        }
    }
}
