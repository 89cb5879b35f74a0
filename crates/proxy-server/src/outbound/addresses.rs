//! Assigns each service a loopback address.
//!
//! Applications cache DNS results, so an address must never move. It is a hash of the service's
//! name, which also makes it the same on most nodes, or the next free one after that. The result of
//! a collision depends on which service came first, so the assignments are saved.
//! Which addresses are open is saved too, because callers keep dialling them after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;

use proxy_config::compiled::ResourceName;
use sha1::{Digest as _, Sha1};

use super::range::ServiceRange;

/// Ends the line of an address that is open.
const OPEN_MARK: &str = " open";

/// The address of each service. No two are equal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ServiceAddresses {
    range: ServiceRange,
    by_name: BTreeMap<ResourceName, Ipv4Addr>,
    taken: BTreeSet<Ipv4Addr>,
    open: BTreeSet<ResourceName>,
}

impl ServiceAddresses {
    /// Reads the result of [`Self::to_text`]. Lines that are damaged or belong to another range are
    /// skipped, so their services get an address by hash.
    pub(crate) fn from_text(range: ServiceRange, text: &str) -> Self {
        let mut addresses = Self {
            range,
            by_name: BTreeMap::new(),
            taken: BTreeSet::new(),
            open: BTreeSet::new(),
        };
        for line in text.lines() {
            let marked = line.strip_suffix(OPEN_MARK);
            let Some((name, address)) = parse_line(marked.unwrap_or(line)) else {
                continue;
            };
            if range.assignable().contains(&address.to_bits())
                && !addresses.by_name.contains_key(&name)
                && addresses.taken.insert(address)
            {
                if marked.is_some() {
                    addresses.open.insert(name.clone());
                }
                addresses.by_name.insert(name, address);
            }
        }
        addresses
    }

    /// One line for each service: `ADDRESS NAMESPACE/NAME`, and `open` if it is.
    pub(crate) fn to_text(&self) -> String {
        let line = |(name, address): (&ResourceName, &Ipv4Addr)| {
            let mark = if self.open.contains(name) {
                OPEN_MARK
            } else {
                ""
            };
            format!("{address} {}/{}{mark}\n", name.namespace, name.name)
        };
        self.by_name.iter().map(line).collect()
    }

    /// The service's address; `None` if the range was full.
    pub(crate) fn get(&self, service: &ResourceName) -> Option<Ipv4Addr> {
        self.by_name.get(service).copied()
    }

    /// The services whose addresses callers may know.
    pub(crate) fn open(&self) -> &BTreeSet<ResourceName> {
        &self.open
    }

    /// Replaces those services. Returns whether they have changed.
    pub(crate) fn set_open(&mut self, open: BTreeSet<ResourceName>) -> bool {
        std::mem::replace(&mut self.open, open) != self.open
    }

    /// Frees the addresses of all services but these, and gives an address to those that have none.
    /// Returns whether anything changed.
    pub(crate) fn assign(&mut self, services: &BTreeSet<&ResourceName>) -> bool {
        let mut has_changed = false;
        for (_, address) in (self.by_name).extract_if(.., |name, _| !services.contains(name)) {
            self.taken.remove(&address);
            has_changed = true;
        }
        for &name in services {
            if !self.by_name.contains_key(name)
                && let Some(address) = self.free_address(name)
            {
                self.taken.insert(address);
                self.by_name.insert(name.clone(), address);
                has_changed = true;
            }
        }
        has_changed
    }

    fn free_address(&self, name: &ResourceName) -> Option<Ipv4Addr> {
        let all = self.range.assignable();
        let digest = Sha1::digest(format!("{}/{}", name.namespace, name.name));
        let hash = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        let preferred = all.start + hash % (all.end - all.start);
        let candidates = (preferred..all.end).chain(all.start..preferred);
        (candidates.map(Ipv4Addr::from_bits)).find(|address| !self.taken.contains(address))
    }
}

fn parse_line(line: &str) -> Option<(ResourceName, Ipv4Addr)> {
    let (address, name) = line.split_once(' ')?;
    let (namespace, name) = name.split_once('/')?;
    let name = ResourceName {
        namespace: namespace.into(),
        name: name.into(),
    };
    Some((name, address.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    fn range() -> ServiceRange {
        "127.255.255.0/24".parse().unwrap()
    }

    fn name(number: u32) -> ResourceName {
        ResourceName {
            namespace: "shop".into(),
            name: format!("s{number}").into(),
        }
    }

    #[test]
    fn addresses_are_distinct_and_survive_changes_and_restarts() {
        let names: Vec<_> = (0..300).map(name).collect();
        let mut rng = SmallRng::seed_from_u64(1);
        let mut before = ServiceAddresses::from_text(range(), "");
        for _ in 0..30 {
            let share = rng.random_range(0.5..1.0);
            let services = names.iter().filter(|_| rng.random_bool(share)).collect();
            let mut after = ServiceAddresses::from_text(range(), &before.to_text());
            assert_eq!(after, before);
            assert!(after.assign(&services));
            assert!(!after.assign(&services));
            for service in services.iter().filter(|it| before.get(it).is_some()) {
                assert_eq!(after.get(service), before.get(service));
            }
            let distinct: BTreeSet<_> = services.iter().filter_map(|it| after.get(it)).collect();
            assert_eq!(distinct.len(), services.len().min(253));
            assert!(distinct.iter().all(|it| (2..255).contains(&it.octets()[3])));
            before = after;
        }
    }

    #[test]
    fn skips_damaged_lines() {
        let text = "127.255.255.9 shop/s1\n127.255.255.9 shop/s2\n127.255.255.8 shop/s1\n\
                    127.255.255.1 shop/s3\n10.0.0.9 shop/s4\n127.255.255.7\nx shop/s5";
        let addresses = ServiceAddresses::from_text(range(), text);
        assert_eq!(addresses.to_text(), "127.255.255.9 shop/s1\n");
    }
}
