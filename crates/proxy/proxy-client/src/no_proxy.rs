//! The hosts that are called without the forward proxy, in the syntax of `NO_PROXY`.

use std::net::IpAddr;

use ipnet::IpNet;

/// A list of hosts, which always includes loopback. Names are not resolved to match an address.
#[derive(Debug, Default)]
pub struct NoProxy(Vec<Entry>);

#[derive(Debug)]
struct Entry {
    hosts: Hosts,
    port: Option<u16>,
}

#[derive(Debug)]
enum Hosts {
    All,
    Network(IpNet),
    /// A name and its subdomains.
    Domain(String),
}

impl NoProxy {
    /// Parses entries that commas or white space separate. Also returns the invalid ones.
    pub fn parse(list: &str) -> (Self, Vec<&str>) {
        let (mut entries, mut invalid) = (Vec::new(), Vec::new());
        for text in list.split(',').flat_map(str::split_whitespace) {
            match Entry::parse(text) {
                Some(entry) => entries.push(entry),
                None => invalid.push(text),
            }
        }
        (Self(entries), invalid)
    }

    /// An IPv6 `host` has no brackets.
    pub(crate) fn matches(&self, host: &str, port: u16) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        let address = host.parse::<IpAddr>().ok().map(|ip| ip.to_canonical());
        let is_within = |domain: &str| {
            let rest = host.strip_suffix(domain).filter(|_| address.is_none());
            rest.is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
        };
        let mut entries = self
            .0
            .iter()
            .filter(|it| it.port.is_none_or(|it| it == port));
        is_within("localhost")
            || address.is_some_and(|ip| ip.is_loopback() || ip.is_unspecified())
            || entries.any(|entry| match &entry.hosts {
                Hosts::All => true,
                Hosts::Network(network) => address.is_some_and(|ip| network.contains(&ip)),
                Hosts::Domain(domain) => is_within(domain),
            })
    }
}

impl Entry {
    fn parse(text: &str) -> Option<Self> {
        if let Some(hosts) = Hosts::parse(text) {
            return Some(Self { hosts, port: None });
        }
        let (hosts, port) = text.rsplit_once(':')?;
        Some(Self {
            hosts: Hosts::parse(hosts)?,
            port: Some(port.parse().ok()?),
        })
    }
}

impl Hosts {
    fn parse(text: &str) -> Option<Self> {
        if text == "*" {
            return Some(Self::All);
        }
        let address = text.trim_matches(['[', ']']).parse::<IpAddr>();
        if let Ok(network) = address.map(IpNet::from).or_else(|_| text.parse::<IpNet>()) {
            return Some(Self::Network(network));
        }
        let name = text.strip_prefix("*.").unwrap_or(text).trim_matches('.');
        let is_valid = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        (!name.is_empty() && name.bytes().all(is_valid))
            .then(|| Self::Domain(name.to_ascii_lowercase()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_domains_networks_and_ports() {
        for (list, exempt, proxied) in [
            (
                "",
                "localhost a.localhost. 127.1.2.3 ::1 ::ffff:127.0.0.1",
                "a.test",
            ),
            ("*", "a.test 10.0.0.1", ""),
            ("A.test", "a.test x.y.A.TEST.", "aa.test a.test.org"),
            (
                " .a.test, *.b.test c,",
                "a.test x.a.test x.b.test c",
                "test",
            ),
            ("a.test:443,b.test:80", "a.test", "b.test"),
            (
                "10.0.0.0/8,192.0.2.1,2.2",
                "10.9.9.9 192.0.2.1",
                "192.0.2.2",
            ),
            (
                "fd00::1,[fd00::2]:443,fd01::/16",
                "fd00::1 fd00::2 fd01::9",
                "fd00::3",
            ),
        ] {
            let (parsed, invalid) = NoProxy::parse(list);
            assert!(invalid.is_empty(), "{invalid:?}");
            let matches = |host| parsed.matches(host, 443);
            assert!(exempt.split_whitespace().all(matches), "{list}");
            assert!(!proxied.split_whitespace().any(matches), "{list}");
        }
        assert_eq!(
            NoProxy::parse("10.*,a,b:c,::/200").1,
            ["10.*", "b:c", "::/200"]
        );
    }
}
