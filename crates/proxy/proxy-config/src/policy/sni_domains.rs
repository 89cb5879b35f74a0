//! Binding a TLS connection to the hosts of its server name (RFC 9110, 7.4).

use std::cmp::Reverse;

use crate::validation::Validator;
use crate::value::host::{Authority, Domain, normalize_host};

/// The list is searched linearly, for a request whose host is not the server name.
const DOMAINS_MAX: usize = 1024;

/// A listener's `sni_domains`, the most specific first.
#[derive(Debug, PartialEq, Eq)]
pub struct SniDomains(Box<[Domain]>);

impl SniDomains {
    /// `None` if there are no entries.
    pub(crate) fn new(entries: &[Authority]) -> Option<Self> {
        let mut domains: Box<[_]> = entries.iter().map(|it| it.domain.clone()).collect();
        domains.sort_by_key(|domain| match domain {
            Domain::Exact(_) => (0, Reverse(0)),
            Domain::Suffix(suffix) => (1, Reverse(suffix.len())),
            Domain::Prefix(start) => (2, Reverse(start.len())),
            Domain::Any => (3, Reverse(0)),
        });
        (!domains.is_empty()).then_some(Self(domains))
    }

    pub(crate) fn validate(entries: &[Authority], has_tls: bool, at: Validator<'_>) {
        at.reject_if(
            !entries.is_empty() && !has_tls,
            "only TLS connections have a server name; add `tls`, or remove the field",
        );
        at.max_entries(entries.len(), DOMAINS_MAX, "use wildcards");
        at.unique(entries);
        for (index, entry) in entries.iter().enumerate() {
            at.item(index)
                .reject_if(entry.port.is_some(), "a server name has no port; remove it");
        }
    }

    /// The entries.
    pub fn domains(&self) -> &[Domain] {
        &self.0
    }

    /// Whether a request for `host` belongs on another connection than one with this server name.
    pub fn is_misdirected(&self, server_name: Option<&str>, host: &str) -> bool {
        let [name, host] = [server_name.unwrap_or_default(), host]
            .map(|text| normalize_host(text).unwrap_or_default());
        let entry = |text: &str| self.0.iter().position(|domain| domain.matches(text));
        name != host && entry(&host).is_some_and(|own| entry(&name) != Some(own))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_and_the_server_name_must_select_the_same_entry() {
        let entries = ["*", "*.w.test", "*.deep.w.test", "own.w.test", "a.test"];
        let entries = entries.map(|it| it.parse::<Authority>().unwrap());
        let all = [&entries[..], &entries[1..]].map(|it| SniDomains::new(it).unwrap());
        // With `*`, and without it.
        for (name, host, expected) in [
            (Some("a.test"), "A.test.:8443", [false, false]),
            (Some("x.w.test"), "y.w.test", [false, false]),
            (Some("x.test"), "y.test", [false, false]),
            (None, "y.test", [false, false]),
            (Some("a.test"), "y.test", [true, false]),
            (Some("x.test"), "A.test.:8443", [true, true]),
            (None, "a.test", [true, true]),
            (Some("x.w.test"), "own.w.test", [true, true]),
            (Some("own.w.test"), "x.w.test", [true, true]),
            (Some("x.w.test"), "x.deep.w.test", [true, true]),
        ] {
            let found = all.each_ref().map(|it| it.is_misdirected(name, host));
            assert_eq!(found, expected, "{name:?} {host}");
        }
    }
}
