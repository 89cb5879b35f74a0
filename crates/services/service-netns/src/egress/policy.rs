//! Decides which outside addresses a workload may reach. Does no I/O.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use model::{EgressHosts, EgressRule};

use crate::addresses::is_link_local;

/// The most remembered pairs of an address and a name. At the limit a quarter is forgotten: first
/// the names that no entry matches, and then those that were resolved longest ago.
const LEARNED_MAX: usize = 8192;

/// The `egress` list, and the names that the workload has resolved. Those outlast their TTL,
/// because many applications resolve a name only once.
#[derive(Debug, Default)]
pub(super) struct Policy {
    /// `None` until the node has sent the list.
    rules: Option<Vec<EgressRule>>,
    /// With the number of the latest lookup.
    learned: BTreeMap<(IpAddr, String), u64>,
    lookups: u64,
    /// Increases when what is permitted may have changed.
    version: u64,
}

impl Policy {
    pub(super) fn rules(&self) -> Option<&[EgressRule]> {
        self.rules.as_deref()
    }

    pub(super) fn version(&self) -> u64 {
        self.version
    }

    /// Returns whether they differ from the previous ones.
    pub(super) fn set_rules(&mut self, rules: Vec<EgressRule>) -> bool {
        let is_new = self.rules.as_ref() != Some(&rules);
        self.rules = Some(rules);
        self.version += u64::from(is_new);
        is_new
    }

    /// A name never opens a link-local address, where clouds serve the machine's credentials.
    pub(super) fn learn(&mut self, name: &str, address: IpAddr) {
        let address = address.to_canonical();
        if is_link_local(address) {
            return;
        }
        self.lookups += 1;
        let earlier = self.learned.insert((address, name.into()), self.lookups);
        self.version += u64::from(earlier.is_none() && self.is_listed(name));
        if self.learned.len() > LEARNED_MAX {
            let mut pairs = Vec::from_iter(std::mem::take(&mut self.learned));
            pairs.sort_by_cached_key(|((_, name), lookup)| (self.is_listed(name), *lookup));
            self.learned.extend(pairs.drain(LEARNED_MAX / 4..));
        }
    }

    fn is_listed(&self, name: &str) -> bool {
        self.rules
            .iter()
            .flatten()
            .any(|it| it.hosts().matches(name))
    }

    pub(super) fn permits(&self, destination: SocketAddr) -> bool {
        let (ip, port) = (destination.ip(), destination.port());
        let on_port = self
            .rules
            .iter()
            .flatten()
            .filter(|it| it.ports().contains(&port));
        let mut hosts = on_port.map(EgressRule::hosts);
        hosts.any(|it| it.contains(ip) || self.names_of(ip).any(|name| it.matches(name)))
    }

    pub(super) fn names_of(&self, address: IpAddr) -> impl Iterator<Item = &str> {
        let pairs = self.learned.range((address, String::new())..);
        pairs.map_while(move |((ip, name), _)| (*ip == address).then_some(name.as_str()))
    }

    pub(super) fn addresses_of(&self, hosts: &EgressHosts) -> impl Iterator<Item = IpAddr> {
        self.learned
            .keys()
            .filter(|(_, name)| hosts.matches(name))
            .map(|(ip, _)| *ip)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(policy: &mut Policy, entries: &[&str]) {
        policy.set_rules(entries.iter().map(|it| it.parse().unwrap()).collect());
    }

    fn permits(policy: &Policy, destination: &str) -> bool {
        policy.permits(destination.parse().unwrap())
    }

    #[test]
    fn a_name_permits_its_addresses_on_its_ports_while_it_is_listed() {
        let mut policy = Policy::default();
        policy.learn("x.a.test", [192, 0, 2, 1].into());
        policy.learn("x.a.test", [169, 254, 0, 1].into());
        policy.learn("b.test", [192, 0, 2, 2].into());
        assert!(!permits(&policy, "192.0.2.1:443"), "the list is unknown");
        set(&mut policy, &["*.a.test:443", "10.0.0.0/8:80"]);
        assert!(permits(&policy, "192.0.2.1:443") && permits(&policy, "10.1.1.1:80"));
        for denied in [
            "192.0.2.1:80",
            "192.0.2.2:443",
            "192.0.2.0:443",
            "169.254.0.1:443",
        ] {
            assert!(!permits(&policy, denied), "{denied}");
        }
        set(&mut policy, &[]);
        assert!(!permits(&policy, "192.0.2.1:443"));
    }

    #[test]
    fn other_lookups_do_not_displace_a_listed_name() {
        let mut policy = Policy::default();
        set(&mut policy, &["a.test"]);
        policy.learn("a.test", [192, 0, 2, 1].into());
        let version = policy.version();
        for number in 0..2 * LEARNED_MAX {
            policy.learn(&format!("{number}.test"), [192, 0, 2, 2].into());
        }
        assert!(policy.learned.len() <= LEARNED_MAX && permits(&policy, "192.0.2.1:1"));
        assert_eq!(policy.version(), version);
    }
}
