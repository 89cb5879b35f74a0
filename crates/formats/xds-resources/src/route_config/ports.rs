//! Domains on a listener where some of them have a port.
//!
//! In Skein a domain without a port matches any port. Envoy does that only if it ignores all ports,
//! so as soon as one domain has a port, the others are listed with each port that is in use. What
//! Envoy then matches with the wrong virtual host is rejected there, because it would bypass the
//! filters of the right one.

use std::collections::BTreeSet;
use std::sync::Arc;

use proxy_config::{Authority, Domain, VirtualHost};
use serde_json::{Value, json};

use crate::context::{Context, Place, Refusal};
use crate::json::merged;
use crate::regex;

/// A host whose port, if it has one, is spelled as in a domain. Skein also reads `:` and `:080`.
const PLAIN_AUTHORITY: &str = r"(\[.*\]|[^:]*)(:[1-9][0-9]*)?";

/// The ports in a listener's domains. Empty if there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Ports {
    /// The domains that have a port.
    claimed: BTreeSet<String>,
    /// Their ports, and the listener's.
    known: BTreeSet<u16>,
    /// The domains that are not exact, with or without a port.
    wildcards: BTreeSet<Authority>,
}

impl Ports {
    pub(super) fn new(own: u16, hosts: &[&Arc<VirtualHost>]) -> Self {
        let mut ports = Self::default();
        let domains = || hosts.iter().flat_map(|host| host.domains());
        for authority in domains() {
            if let Some(port) = authority.port {
                ports.claimed.insert(authority.to_string());
                ports.known.extend([port, own]);
            }
        }
        if !ports.are_ignored() {
            let wildcards = domains().filter(|it| !matches!(it.domain, Domain::Exact(_)));
            ports.wildcards = wildcards.cloned().collect();
        }
        ports
    }

    pub(super) fn are_ignored(&self) -> bool {
        self.claimed.is_empty()
    }

    /// The `domains` of a `VirtualHost`.
    pub(super) fn domains(
        &self,
        host: &VirtualHost,
        at: &Place,
        cx: &mut Context<'_>,
    ) -> Vec<String> {
        let domains = host.domains().iter();
        let domains = domains.inspect(|authority| self.report(authority, host, at, cx));
        domains.flat_map(|it| self.spellings(it)).collect()
    }

    fn spellings(&self, authority: &Authority) -> Vec<String> {
        let Authority { domain, port } = authority;
        let mut spellings = vec![authority.to_string()];
        match (domain, port) {
            (Domain::Prefix(_), Some(_)) => spellings.clear(),
            (Domain::Exact(_) | Domain::Suffix(_), None) if !self.are_ignored() => {
                if matches!(domain, Domain::Exact(_)) {
                    spellings.push(format!("{domain}:*"));
                }
                let with_port = self.known.iter().map(|port| format!("{domain}:{port}"));
                spellings.extend(with_port.filter(|it| !self.claimed.contains(it)));
            }
            _ => {}
        }
        spellings
    }

    fn report(&self, authority: &Authority, host: &VirtualHost, at: &Place, cx: &mut Context<'_>) {
        let mut others = self.of_other_hosts(host);
        match (&authority.domain, authority.port) {
            (Domain::Prefix(_), Some(_)) => {
                let reason = format!("Envoy cannot match `{authority}`, which has `*` inside");
                let refusal = Refusal::new("domains", reason);
                cx.report(at.refusal(&refusal, "it does not serve that domain"));
            }
            (Domain::Prefix(_), None) => {
                if let Some(any) = others.find(|it| it.domain == Domain::Any && it.port.is_some()) {
                    let reason = format!("Envoy prefers `{any}` to `{authority}`");
                    let refusal = Refusal::new("domains", reason);
                    cx.report(at.refusal(&refusal, "it responds 404 if both match"));
                }
            }
            (Domain::Suffix(_), None) if !self.are_ignored() => {
                let consequence = "because other domains have a port, Envoy serves a wildcard only \
                                   with those ports, the listener's, or none";
                cx.differs(at.field("domains"), consequence);
            }
            _ => {}
        }
    }

    /// Lists of `HeaderMatcher`s for the requests that Envoy may wrongly give to `host`.
    pub(super) fn misdirected(&self, host: &VirtualHost) -> Vec<Vec<Value>> {
        if self.are_ignored() {
            return Vec::new();
        }
        let (broad, specific): (Vec<_>, Vec<_>) = host
            .domains()
            .iter()
            .partition(|it| matches!(it.domain, Domain::Prefix(_) | Domain::Any));
        let mut patterns = BTreeSet::new();
        for own in broad {
            patterns.extend(self.of_other_hosts(host).filter_map(|it| captured(it, own)));
        }
        let rightful = specific.into_iter().flat_map(|it| self.spellings(it));
        let rightful = rightful.map(|it| regex::escape(&it).replace(r"\*", ".+"));
        let unless_rightful = rightful.map(|pattern| authority_is_not(&pattern));
        let mut guards = vec![vec![authority_is_not(PLAIN_AUTHORITY)]];
        for pattern in patterns {
            let mut matchers = vec![authority_is(&pattern)];
            matchers.extend(unless_rightful.clone());
            guards.push(matchers);
        }
        guards
    }

    fn of_other_hosts<'a>(&'a self, host: &'a VirtualHost) -> impl Iterator<Item = &'a Authority> {
        let wildcards = self.wildcards.iter();
        wildcards.filter(|it| !host.domains().contains(it))
    }
}

/// An expression for the hosts of `domain` that Envoy may match with `broad` instead, which is `*`
/// or a prefix.
fn captured(domain: &Authority, broad: &Authority) -> Option<String> {
    let (prefix, port) = match (&domain.domain, domain.port, broad.port) {
        (Domain::Suffix(suffix), None, None) => {
            return Some(format!(".+{}:[0-9]+", regex::escape(suffix)));
        }
        (Domain::Prefix(prefix), Some(port), _) => (prefix, port),
        (Domain::Prefix(prefix), None, Some(port)) if broad.domain == Domain::Any => (prefix, port),
        _ => return None,
    };
    Some(format!("{}.+:{port}", regex::escape(prefix)))
}

fn authority_is(pattern: &str) -> Value {
    json!({"name": ":authority", "string_match": regex::matcher(&format!("(?i){pattern}"))})
}

fn authority_is_not(pattern: &str) -> Value {
    merged(authority_is(pattern), json!({"invert_match": true}))
}
