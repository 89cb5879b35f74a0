//! Turns the selection of filter chains by SNI into the selection of virtual hosts by domain.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::field::Field;
use crate::finding::Impact::Routing;

/// The domains that the virtual hosts of one listener have taken.
pub(super) struct Claims<'c> {
    /// The server names of all chains.
    server_names: Vec<&'c str>,
    taken: BTreeSet<String>,
}

impl<'c> Claims<'c> {
    pub(super) fn new(server_names: impl Iterator<Item = &'c String>) -> Self {
        Self {
            server_names: server_names.map(String::as_str).collect(),
            taken: BTreeSet::new(),
        }
    }

    /// Limits `hosts` to what a client reaches whose SNI is its Host and selects the chain with
    /// `names`. Hosts that are left without a domain are removed.
    pub(super) fn narrow(&mut self, names: &[String], hosts: &mut Vec<(Field<'_>, Value)>) {
        let mut candidates = Vec::new();
        for (position, (_, host)) in hosts.iter_mut().enumerate() {
            let domains = std::mem::replace(&mut host["domains"], json!([]));
            let domains = domains
                .as_array()
                .into_iter()
                .flatten()
                .filter_map(Value::as_str);
            candidates.extend(domains.map(|domain| (position, domain.to_ascii_lowercase())));
        }
        // Where two domains narrow to the same name, the more specific one had its requests.
        candidates.sort_by_key(|(_, domain)| std::cmp::Reverse(specificity(domain)));
        for (position, domain) in candidates {
            let (origin, host) = &mut hosts[position];
            let narrowed = self.narrowed(names, &domain);
            if narrowed.is_empty() {
                let consequence = format!(
                    "{domain:?} is not served, because clients reach it only by sending another \
                     server name; add it to the chain's `server_names`"
                );
                origin.differs(Routing, &consequence);
            }
            let new = narrowed
                .into_iter()
                .filter(|it| self.taken.insert(it.clone()));
            if let Some(domains) = host["domains"].as_array_mut() {
                domains.extend(new.map(Value::from));
            }
        }
        hosts.retain(|(_, host)| host["domains"] != json!([]));
    }

    /// The parts of `domain` that belong to the chain with `names`.
    fn narrowed(&self, names: &[String], domain: &str) -> Vec<String> {
        let (host, port) = match domain.rfind(':').filter(|_| !domain.ends_with(']')) {
            Some(colon) => domain.split_at(colon),
            None => (domain, ""),
        };
        let covering = self.server_names.iter().filter(|name| covers(name, host));
        let selected = covering.max_by_key(|name| specificity(name));
        let is_ours = selected.map_or(names.is_empty(), |it| names.iter().any(|name| name == it));
        let within = names
            .iter()
            .filter(|name| *name != host && covers(host, name));
        let mut parts: Vec<_> = within.map(|name| format!("{name}{port}")).collect();
        parts.extend(is_ours.then(|| domain.to_owned()));
        parts
    }

    /// Takes and returns those of `names` that no host has.
    pub(super) fn claim_rest(&mut self, names: &[String]) -> Vec<String> {
        let rest = names
            .iter()
            .filter(|name| self.taken.insert((*name).clone()));
        rest.cloned().collect()
    }
}

/// Orders patterns by precedence: exact, then `*.x`, then `x.*`, then `*`; longer before shorter.
fn specificity(pattern: &str) -> (bool, bool, usize) {
    (
        !pattern.contains('*'),
        pattern.starts_with("*."),
        pattern.len(),
    )
}

/// Whether every host that `inner` matches is also matched by `outer`.
fn covers(outer: &str, inner: &str) -> bool {
    match (outer.strip_prefix('*'), outer.strip_suffix('*')) {
        (Some(suffix), _) => inner.ends_with(suffix),
        (None, Some(prefix)) => inner.starts_with(prefix),
        (None, None) => outer == inner,
    }
}
